"""Support for a user-supplied optimiser in the local steps, such as AdamW for a transformer."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

MakeOptimizer = Callable[[list[nn.Parameter]], Optimizer]


class CustomOptimizer:
    """Wraps a PyTorch optimiser whose state persists between rounds.

    Parameters in other precisions are updated through float32 master copies, so small steps are not lost to rounding.
    """

    def __init__(self, make: MakeOptimizer, trained: list[Tensor]) -> None:
        self._trained = trained
        self._masters = [p if _is_float32(p) else nn.Parameter(p.detach().float()) for p in trained]
        self._optimizer = make(self._masters)  # type: ignore[arg-type]
        # The run sets the learning rate. Parameter groups with their own rate keep their ratio to the default rate.
        usual = self._optimizer.defaults.get("lr") or 1.0
        self._ratios = [group["lr"] / usual for group in self._optimizer.param_groups]

    def begin(self, weights: list[Tensor], lr: float) -> None:
        """Starts a round from the given float32 weights and learning rate."""
        with torch.no_grad():
            for master, place in zip(self._masters, weights, strict=True):
                master.copy_(place)
        for group, ratio in zip(self._optimizer.param_groups, self._ratios, strict=True):
            group["lr"] = lr * ratio

    def step(self) -> None:
        """Updates the parameters from their gradients."""
        halves = [(p, master) for p, master in zip(self._trained, self._masters, strict=True) if p is not master]
        for p, master in halves:
            master.grad = None if p.grad is None else p.grad.float()
        self._optimizer.step()
        with torch.no_grad():
            for p, master in halves:
                p.copy_(master)

    def finish(self, weights: list[Tensor]) -> None:
        """Copies the final weights of the round to `weights`."""
        with torch.no_grad():
            for place, master in zip(weights, self._masters, strict=True):
                place.copy_(master)


def _is_float32(p: Tensor) -> bool:
    return p.dtype == torch.float32
