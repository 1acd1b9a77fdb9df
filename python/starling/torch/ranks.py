"""Makes the processes of a `torch.distributed` job act as one worker.

Rank 0 starts the binary and serves its requests. It forwards each request that needs all ranks, and the other ranks
wait for the next one in between. These messages use a separate gloo group, because a worker may be idle for far longer
than the timeout of the group that the training uses.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from starling.model import Failure

# Seconds that the ranks wait for each other to reach `rounds`.
JOIN_TIMEOUT = 300.0
# The ranks of an idle worker wait without a practical limit. A rank that exits closes its sockets, which ends the wait.
IDLE_TIMEOUT = timedelta(days=3650)
# Ranks that differ in one of these flags are separate workers, which only share a launcher.
IDENTITY_FLAGS = ("name", "config", "state_dir", "coordinator")

_loop_numbers = itertools.count()


class Ranks:
    """The processes that form one worker. Without a group, this process is the only one."""

    def __init__(self, group: Any = None) -> None:
        self._group = group
        self.rank: int = 0 if group is None else dist.get_rank()
        self.size: int = 1 if group is None else dist.get_world_size()

    @classmethod
    def join(cls, flags: Mapping[str, Any]) -> Ranks:
        """Waits for the other ranks of the default process group, if there is one."""
        if world_size() == 1 or not _is_one_worker(repr([flags.get(key) for key in IDENTITY_FLAGS])):
            return cls()
        return cls(dist.new_group(backend="gloo", timeout=IDLE_TIMEOUT))

    @property
    def is_leader(self) -> bool:
        """Whether this process is connected to the binary."""
        return self.rank == 0

    def forward(self, request: str, *arguments: Any) -> None:
        """On rank 0, sends a request to the other ranks. On those ranks, does nothing."""
        if self.size > 1 and self.is_leader:
            dist.broadcast_object_list([(request, arguments)], 0, self._group)

    def receive(self) -> tuple[str, tuple[Any, ...]]:
        """Waits for the next request from rank 0."""
        message: list[Any] = [None]
        dist.broadcast_object_list(message, 0, self._group)
        request, arguments = message[0]
        return request, arguments

    def gather(self, value: Any) -> list[Any]:
        """Returns every rank's value, on all ranks."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self._group)
        return values

    def run_on_leader(self, action: Callable[[], None]) -> None:
        """Calls a function on rank 0, and raises its `Failure` on all ranks, so that none is left waiting."""
        try:
            if self.is_leader:
                action()
        except Failure as failure:
            self.gather((str(failure), failure.kind))
            raise
        if (reported := self.gather(None)[0]) is not None:
            raise Failure(*reported)

    @torch.no_grad()
    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Overwrites the tensors with those of rank 0."""
        if self.size == 1:
            return
        for tensor in tensors:
            staged = tensor.detach().cpu().contiguous()
            dist.broadcast(staged.view(-1).view(torch.uint8), 0, self._group)  # gloo lacks some element types.
            if not self.is_leader:
                tensor.copy_(staged)

    def check_replicas(self, names: Sequence[str], parameters: Sequence[Tensor]) -> None:
        """Raises an error on all ranks if their parameters differ, because only those of rank 0 are uploaded."""
        if self.size == 1:
            return
        norms = torch.tensor(self.gather([float(p.detach().float().norm()) for p in parameters]))
        differs = ~torch.isclose(norms, norms[0], rtol=1e-5, atol=1e-8, equal_nan=True)
        if differs.any():
            rank, index = differs.nonzero()[0].tolist()
            raise RuntimeError(
                f"`{names[index]}` differs between rank 0 and rank {rank} after local training, so their gradients are "
                "not synchronised; train through `DistributedDataParallel`, or give each rank its own worker `name`"
            )


def world_size() -> int:
    """Returns the number of ranks in the default process group, or 1 if there is none."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


def _is_one_worker(identity: str) -> bool:
    """Returns whether all ranks run the loop as the same worker.

    This uses the job's key-value store. A collective operation would block a script that calls `rounds` on one rank
    only and distributes the weights itself.
    """
    c10d: Any = dist.distributed_c10d
    store = c10d.PrefixStore(f"starling/{next(_loop_numbers)}", c10d._get_default_store())
    keys = [str(rank) for rank in range(world_size())]
    store.set(keys[dist.get_rank()], identity)
    deadline = time.monotonic() + JOIN_TIMEOUT
    while not store.check(keys) and time.monotonic() < deadline:
        time.sleep(0.05)
    if not store.check(keys):
        proposal = "incomplete"
    else:
        proposal = "one" if all(store.get(key).decode() == identity for key in keys) else "separate"
    outcome: str = store.compare_set("outcome", "", proposal).decode()  # The first proposal applies to all ranks.
    if outcome == "incomplete":
        print(
            f"warning: not all {len(keys)} ranks reached `rounds` within {JOIN_TIMEOUT:g} s, so rank {dist.get_rank()} "
            "is a worker by itself; run the loop on every rank, or pass `distributed=False` to `rounds`",
            file=sys.stderr,
        )
    return outcome == "one"
