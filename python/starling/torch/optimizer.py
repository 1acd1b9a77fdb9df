"""Support for a user-supplied optimiser in the local steps, such as AdamW for a transformer."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from starling.model import Failure

MakeOptimizer = Callable[[list[nn.Parameter]], Optimizer]


class OptimizerFactory:
    """Calls the user's function, and guarantees that each optimiser starts without the state of an earlier one."""

    def __init__(self, make: MakeOptimizer) -> None:
        self._make = make
        self._last: Optimizer | None = None
        self._initial_state: dict[str, Any] = {}

    def __call__(self, parameters: list[nn.Parameter]) -> Optimizer:
        optimizer = self._make(parameters)
        if optimizer is self._last:  # The function returns an existing optimiser.
            optimizer.load_state_dict(copy.deepcopy(self._initial_state))
        else:
            self._last, self._initial_state = optimizer, copy.deepcopy(optimizer.state_dict())
        return optimizer


class CustomOptimizer:
    """Wraps a PyTorch optimiser whose state persists between rounds.

    Parameters in other precisions are updated through float32 master copies, so small steps are not lost to rounding.
    """

    def __init__(self, make: MakeOptimizer, trained: list[Tensor]) -> None:
        masters = [p if p.dtype == torch.float32 else nn.Parameter(p.detach().float()) for p in trained]
        self._optimizer = make(list(masters))  # type: ignore[arg-type]
        held = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        # A function that ignores its argument may have taken the parameters from the module.
        self._masters = [p if id(p) in held else master for p, master in zip(trained, masters, strict=True)]
        if held.isdisjoint(map(id, self._masters)):
            text = "the optimiser holds none of the model's trained parameters"
            raise Failure(f"{text}; build it from the list that `optimizer` receives", "model")
        self._copies = [(p, master) for p, master in zip(trained, self._masters, strict=True) if p is not master]
        closure = inspect.signature(self._optimizer.step).parameters.get("closure")
        self._needs_closure = closure is not None and closure.default is closure.empty

    @property
    def own_rates(self) -> list[float]:
        """The learning rate of each parameter group that has one."""
        return [float(group["lr"]) for group in self._rated_groups()]

    @property
    def has_state(self) -> bool:
        """Whether the steps so far have left state behind, such as a momentum."""
        return any(value is not None for state in self._optimizer.state.values() for value in state.values())

    def factor_for(self, lr: float) -> float:
        """Returns the factor that turns the optimiser's base rate into `lr`, so that groups keep their ratios.

        The base rate is the optimiser's default if a group uses it, and otherwise the largest rate of any group.
        """
        rates, default = self.own_rates, float(self._optimizer.defaults.get("lr") or 0.0)
        base = default if default and default in rates else max(rates, default=0.0)
        if not base:
            text = "the run sets `local.lr`, but the optimiser has no learning rate above 0 to replace"
            raise Failure(f"{text}; give it one, or leave the key out", "model")
        return lr / base

    @contextmanager
    def round(self, weights: list[Tensor], lr_factor: float) -> Iterator[None]:
        """Starts a round from the float32 `weights`, and writes the result to them when the block completes."""
        _copy(self._masters, weights)
        scaled = [] if lr_factor == 1 else [(group, group["lr"]) for group in self._rated_groups()]
        for group, rate in scaled:
            group["lr"] = rate * lr_factor
        try:
            yield
        finally:
            for group, rate in scaled:
                group["lr"] = rate
        _copy(weights, self._masters)

    def step(self, backward: Callable[[], float]) -> float:
        """Takes one step and returns the loss before it. `backward` computes the loss and the parameters' gradients."""
        losses: list[float] = []

        def closure() -> float:
            if losses:  # LBFGS evaluates the batch at several points.
                self._update_module()
            losses.append(backward())
            for p, master in self._copies:
                master.grad = None if p.grad is None else p.grad.float()
            return losses[-1]

        if self._needs_closure:
            self._optimizer.step(closure)
        else:
            closure()
            self._optimizer.step()
        self._update_module()
        return losses[0]

    def state_dict(self) -> dict[str, Any]:
        """Returns the optimiser's state, such as its moments."""
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the result of `state_dict`."""
        self._optimizer.load_state_dict(state)

    def _rated_groups(self) -> list[dict[str, Any]]:
        return [group for group in self._optimizer.param_groups if group.get("lr") is not None]

    def _update_module(self) -> None:
        _copy([p for p, _ in self._copies], [master for _, master in self._copies])


@torch.no_grad()
def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)
