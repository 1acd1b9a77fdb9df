"""Support for modules that are wrapped in `DistributedDataParallel` or sharded with `fully_shard` (FSDP2).

The federation sees the plain module, so sites with different numbers of devices can train together.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn


def unwrap(module: nn.Module) -> nn.Module:
    """Removes a data-parallel wrapper, whose `module.` prefix would be part of every tensor name."""
    inner = getattr(module, "_orig_mod", module)  # Looks through `torch.compile`.
    if isinstance(inner, nn.parallel.DistributedDataParallel):
        unwrapped: nn.Module = inner.module
        return unwrapped
    if any(type(part).__name__ == "FullyShardedDataParallel" for part in module.modules()):
        raise ValueError(
            "`FullyShardedDataParallel` is not supported, because it flattens the parameters; "
            "use `torch.distributed.fsdp.fully_shard` or `DistributedDataParallel`"
        )
    return module


def is_sharded(module: nn.Module) -> bool:
    """Returns whether the module's parameters are distributed over several ranks."""
    return any(hasattr(part, "reshard") for part in module.modules()) or any(map(_is_dtensor, module.parameters()))


class FullCopy:
    """An unsharded copy of a sharded module's tensors, in host memory. All ranks must call each method together.

    Attributes:
        module: A module with the same tensor names, which cannot be called. It shares the original's buffers. Only rank
            0 holds the frozen parameters, to compute their fingerprints.
    """

    def __init__(self, sharded: nn.Module) -> None:
        self._sharded = sharded
        # Each original parameter's owner and name, and its copy. FSDP replaces the parameter objects themselves.
        self._copies: list[tuple[nn.Module, str, nn.Parameter]] = []
        self._reshard()
        self.module = self._copy(sharded, {})

    @torch.no_grad()
    def gather(self) -> None:
        """Copies the trained parameters from the shards."""
        self._reshard()
        for owner, name, copy in self._copies:
            if copy.requires_grad:
                copy.copy_(_full(getattr(owner, name)))

    @torch.no_grad()
    def scatter(self) -> None:
        """Copies the trained parameters to the shards."""
        from torch.distributed.tensor import distribute_tensor

        self._reshard()
        for owner, name, copy in self._copies:
            if copy.requires_grad:
                p, value = getattr(owner, name), copy.detach()
                p.copy_(distribute_tensor(value, p.device_mesh, p.placements) if _is_dtensor(p) else value)

    def _reshard(self) -> None:
        """Restores the sharded parameters. After a forward pass without gradients, FSDP may hold gathered ones."""
        for part in self._sharded.modules():
            if callable(reshard := getattr(part, "reshard", None)):
                reshard()

    def _copy(self, source: nn.Module, known: dict[int, nn.Parameter]) -> nn.Module:
        source = getattr(source, "_checkpoint_wrapped_module", source)  # Activation checkpointing adds to the names.
        module = nn.Module()
        module._buffers, module._non_persistent_buffers_set = source._buffers, source._non_persistent_buffers_set
        for name, p in source.named_parameters(recurse=False, remove_duplicate=False):
            if id(p) not in known:
                full = _full(p.detach())
                if not p.requires_grad and dist.get_rank() != 0:
                    continue
                known[id(p)] = nn.Parameter(full.to("cpu", copy=True), p.requires_grad)
                self._copies.append((source, name, known[id(p)]))
            module._parameters[name] = known[id(p)]
        for name, child in source._modules.items():
            module._modules[name] = None if child is None else self._copy(child, known)
        return module


def _is_dtensor(tensor: torch.Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def _full(tensor: Any) -> torch.Tensor:
    full: torch.Tensor = tensor.full_tensor() if _is_dtensor(tensor) else tensor
    return full
