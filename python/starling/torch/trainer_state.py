"""Carries a framework trainer's optimisers and schedulers from one round to the next.

A trainer creates both anew for each call. The optimiser state is copied over. A schedule is instead advanced to the
step at which the round starts, so it is also right for a worker that joins late, misses rounds or repeats one.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.optim import Optimizer


class TrainerState:
    """What a trainer keeps between rounds, for one run or one simulated client.

    Attributes:
        position: The position in the `BatchStream`.
        progress: The framework's counters and logs that cannot be derived from the round number.
        highest_rates: The highest learning rate so far of each parameter group, counted across the optimisers.
    """

    def __init__(self) -> None:
        self.position = (0, 0)
        self.progress: dict[str, Any] = {}
        self.highest_rates: dict[int, float] = {}
        # The states of the optimisers, followed by those of the schedulers.
        self._saved: list[dict[str, Any]] = []
        # The objects of the last round with their first states, because a user may supply the same ones every time.
        self._objects: list[tuple[Any, dict[str, Any]]] = []

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position, "progress": self.progress, "saved": self._saved, "rates": self.highest_rates}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position, self.progress, self._saved = state["position"], state["progress"], state["saved"]
        self.highest_rates = state.get("rates", {})

    def resume(self, optimizers: Sequence[Optimizer], schedulers: Sequence[tuple[Any, int | None]]) -> None:
        """Continues the previous round with these objects.

        Each scheduler comes with the number of its steps before this round. `None` means that the number cannot be
        derived from the round, as for `ReduceLROnPlateau`. All schedulers then continue from their saved states.
        """
        objects = [*optimizers, *(scheduler for scheduler, _ in schedulers)]
        self._objects = [(part, self._rewind(part)) for part in objects]
        first_rates = [[copy.copy(group["lr"]) for group in optimizer.param_groups] for optimizer in optimizers]
        self.relative_rates(optimizers)
        can_replay = bool(schedulers) and all(steps is not None for _, steps in schedulers)
        if self._saved:
            for part, state in zip(optimizers if can_replay else objects, self._saved, strict=not can_replay):
                part.load_state_dict(state)
        if not can_replay:
            return
        for optimizer, rates in zip(optimizers, first_rates, strict=True):
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group["lr"] = rate
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns of scheduler steps without an optimiser step.
            for step in range(max(steps or 0 for _, steps in schedulers)):
                for scheduler, steps in schedulers:
                    if step < (steps or 0):
                        scheduler.step()
                self.relative_rates(optimizers)

    def relative_rates(self, optimizers: Sequence[Optimizer]) -> list[tuple[dict[str, Any], float]]:
        """Updates `highest_rates`, and returns each parameter group with its rate as a fraction of the highest."""
        fractions = []
        for index, group in enumerate(group for optimizer in optimizers for group in optimizer.param_groups):
            rate = float(group["lr"] or 0)
            highest = self.highest_rates[index] = max(rate, self.highest_rates.get(index, 0.0))
            fractions.append((group, rate / highest if highest else 0.0))
        return fractions

    def suspend(self) -> None:
        """Saves the state of the objects that were passed to `resume`."""
        self._saved = [part.state_dict() for part, _ in self._objects]

    def _rewind(self, part: Any) -> dict[str, Any]:
        """Returns an object's first state. An object from the previous round is reset to it."""
        for known, first in self._objects:
            if known is part:
                part.load_state_dict(copy.deepcopy(first))
                return first
        state: dict[str, Any] = copy.deepcopy(part.state_dict())
        return state


def peak_rate(optimizer: Optimizer) -> float:
    """Returns the learning rate that the user configured for the first parameter group, regardless of its schedule."""
    group = optimizer.param_groups[0]
    return float(group.get("max_lr", group.get("initial_lr", group["lr"])))


@contextmanager
def scaled_rates(optimizers: Sequence[Optimizer], factor: float) -> Iterator[None]:
    """Multiplies all learning rates during each optimiser step. Schedulers never see the product."""
    unscaled: list[Any] = []

    def scale(optimizer: Optimizer, *_: Any) -> None:
        if not unscaled:  # A subclass that calls `super().step()` runs the hooks twice.
            unscaled.extend(group["lr"] for group in optimizer.param_groups)
            for group in optimizer.param_groups:
                group["lr"] = group["lr"] * factor

    def restore(optimizer: Optimizer, *_: Any) -> None:
        for group, rate in zip(optimizer.param_groups, unscaled, strict=False):
            group["lr"] = rate
        unscaled.clear()

    with ExitStack() as hooks:
        for optimizer in optimizers if factor != 1 else ():
            hooks.enter_context(optimizer.register_step_pre_hook(scale))
            hooks.enter_context(optimizer.register_step_post_hook(restore))
        yield
