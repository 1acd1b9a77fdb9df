"""Applies FedProx's proximal term and SCAFFOLD's correction to the steps of a trainer's own optimisers.

The proximal term is added to the gradient after clipping. SCAFFOLD's correction moves the weights after each step, at
the learning rate by which the coordinator divides the updates. That rate cancels, so a control variate is a site's mean
uncorrected step, whatever its optimiser. For SGD at a constant rate, this is the published algorithm.

When the trainer's schedule falls to a fraction `f` of its highest rate, the correction is multiplied by `f`. The
difference between a site's variate and the global one then moves by the fraction `f` towards its value at the highest
rate, so variates from different rounds keep the same scale.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from starling.model import Failure
from starling.torch.ranks import Ranks
from starling.torch.trainer_state import TrainerState
from starling.torch.weights import Weights


class DriftCorrection:
    """SCAFFOLD's correction for one round. All ranks must create it together."""

    def __init__(self, weights: Weights, ranks: Ranks, lr: float) -> None:
        self._parameters, self._lr = weights.trained, lr
        self._fractions: dict[int, float] = {}
        if ranks.is_leader:
            shift = weights.on_device("shift")
        else:
            shift = [torch.empty(p.shape, dtype=torch.float32) for p in weights.trained]
        ranks.broadcast(shift)
        self._shift = [part.to(p.device) for part, p in zip(shift, weights.trained, strict=True)]

    def follow_schedule(self, optimizers: Sequence[Optimizer], state: TrainerState, cleanup: ExitStack) -> None:
        """Reads the rates of each step before the scheduler advances, until `cleanup` is closed."""

        def read(*_: Any) -> None:
            rates = state.relative_rates(optimizers)
            self._fractions = {id(p): fraction for group, fraction in rates for p in group["params"]}

        read()
        for optimizer in optimizers:
            cleanup.enter_context(optimizer.register_step_post_hook(read))

    @torch.no_grad()
    def apply(self) -> None:
        """Corrects one step. The number of calls must equal the number of steps that the round reports."""
        for p, shift in zip(self._parameters, self._shift, strict=True):
            p.sub_(shift, alpha=self._lr * self._fractions.get(id(p), 1.0))


class ProximalTerm:
    """Adds `prox / 2 * |w - start|^2` to the objective, where `start` is the parameters' current value."""

    def __init__(self, parameters: Sequence[Tensor], prox: float) -> None:
        self._start = {id(p): p.detach().clone() for p in parameters}
        self._prox = prox
        self._stepping: set[Optimizer] = set()

    @contextmanager
    def applied_to(self, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Adds the term in every step of these optimisers."""
        if not any(self._parameters(optimizer) for optimizer in optimizers):
            raise Failure(
                "the proximal term needs an optimiser that holds the model's parameters, which a layer-wise optimiser "
                "does not; use another optimiser, or `fedavg`",
                "model",
            )
        with ExitStack() as hooks:
            for optimizer in optimizers:
                hooks.enter_context(optimizer.register_step_pre_hook(self._before_step))
                hooks.enter_context(optimizer.register_step_post_hook(lambda done, *_: self._stepping.discard(done)))
            yield

    def _parameters(self, optimizer: Optimizer) -> list[Tensor]:
        return [p for group in optimizer.param_groups for p in group["params"] if id(p) in self._start]

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if optimizer in self._stepping:  # A subclass that calls `super().step()` runs the hooks twice.
            return None
        self._stepping.add(optimizer)
        # With a closure, the gradients are computed inside the step. `args` starts with the optimiser.
        if kwargs.get("closure") is not None:
            return args, {**kwargs, "closure": self._extend(kwargs["closure"], optimizer)}
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._extend(args[1], optimizer), *args[2:]), kwargs
        self._add_gradient(optimizer)
        return None

    def _extend(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        def extended() -> Any:
            loss = closure()
            self._add_gradient(optimizer)
            if loss is None or not isinstance(optimizer, LBFGS):  # Only a line search uses the value.
                return loss
            distance = sum((p.detach() - self._start[id(p)]).square().sum() for p in self._parameters(optimizer))
            return loss + self._prox / 2 * distance

        return extended

    @torch.no_grad()
    def _add_gradient(self, optimizer: Optimizer) -> None:
        # Under mixed precision, a fused optimiser gets gradients that are still scaled.
        scale = getattr(optimizer, "grad_scale", None)
        factor = self._prox * (1.0 if scale is None else float(scale))
        for p in self._parameters(optimizer):
            if not p.requires_grad:
                continue
            term = (p - self._start[id(p)]).mul_(factor)
            if p.grad is None:
                p.grad = term
            else:
                p.grad.add_(term.to_sparse(p.grad.sparse_dim()) if p.grad.is_sparse else term)
