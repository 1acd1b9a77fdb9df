"""The state that a custom training loop keeps between rounds, such as its optimiser and its schedule."""

from __future__ import annotations

import io
import sys
import weakref
from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch.optim import Optimizer


class Stateful(Protocol):
    """An object that can be saved and restored like a PyTorch optimiser."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any], /) -> Any: ...


class LoopState:
    """Gives each run and each simulated client its own copy of the state of some objects."""

    def __init__(self, objects: Sequence[Stateful]) -> None:
        self._objects = list(objects)
        self._initial: bytes | None = None
        # The simulated client whose state the objects hold, and the states of the others.
        self._client: int | None = None
        self._others: dict[int, bytes] = {}
        # The first client for which each unregistered optimiser took a step.
        self._first_clients: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._has_warned = False

    def __bool__(self) -> bool:
        return bool(self._objects)

    def reset(self) -> None:
        """Starts a run, from the state that the objects had before the first run."""
        self._client, self._others = None, {}
        if self._initial is None:
            self._initial = self.serialise()
        else:
            self.restore(self._initial)

    def select(self, client: int | None, round: int = 0) -> None:
        """Switches to the state of a simulated client."""
        if client is None or client == self._client:
            return
        if self._client is None and round > 0 and self._objects:
            print(
                f"warning: the simulation continues at round {round} without the clients' local state, such as their "
                "optimisers and positions in the data, so its results may differ from those of an uninterrupted one; "
                "choose a new `out` to start again",
                file=sys.stderr,
            )
        if self._client is not None and self._initial is not None:
            self._others[self._client] = self.serialise()
            self.restore(self._others.pop(client, self._initial))
        self._client = client

    def serialise(self) -> bytes:
        """Returns the current state."""
        file = io.BytesIO()
        torch.save([part.state_dict() for part in self._objects], file)
        return file.getvalue()

    def restore(self, content: bytes) -> None:
        """Restores a result of `serialise`. It never comes from another machine, so it may contain any object."""
        for part, state in zip(self._objects, torch.load(io.BytesIO(content), weights_only=False), strict=True):
            part.load_state_dict(state)

    def check_not_shared(self, optimizer: Optimizer) -> None:
        """Warns once if an optimiser carries its state from one simulated client to another."""
        if self._client is None or self._has_warned or not any(optimizer.state.values()):
            return
        is_registered = any(part is optimizer for part in self._objects)
        if not is_registered and self._first_clients.setdefault(optimizer, self._client) != self._client:
            self._has_warned = True
            print(
                f"warning: all simulated clients share the state of one `{type(optimizer).__name__}` optimiser; "
                "pass `state=[optimizer, scheduler]` to `Own` to give each client its own",
                file=sys.stderr,
            )
