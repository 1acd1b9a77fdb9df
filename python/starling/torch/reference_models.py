"""Reference models for a loss, such as the teacher in knowledge distillation.

The run's algorithm provides their weights with `Plan(show={"received": got.w})`. A loss `loss(model, batch, seen)` can
then call `seen.received(x)` like `model(x)`. Reference models have no gradients.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from starling.model import Failure
from starling.torch.weights import Weights

# The name prefix of the reference weights in shared memory.
SHOW = "show."


def takes_reference_models(loss: Callable[..., Any]) -> bool:
    """Returns whether a loss function requires a third positional argument."""
    try:
        parameters = inspect.signature(loss).parameters.values()
    except (TypeError, ValueError):
        return False
    places = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return sum(p.kind in places and p.default is p.empty for p in parameters) > 2


class ReferenceModels:
    """The `seen` argument of a loss, with one attribute per reference model.

    During evaluation, every attribute refers to the model that is being evaluated.
    """

    def __init__(self, module: nn.Module, weights: Weights) -> None:
        self._module, self._weights = module, weights
        self._tensors: dict[str, dict[str, Tensor]] = {}
        self._is_evaluating = False

    def begin(self, *, is_evaluating: bool) -> None:
        """Clears the cached weights, so that they are read from shared memory again."""
        self._tensors, self._is_evaluating = {}, is_evaluating

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        vectors = {} if self._is_evaluating else self._weights.vectors
        if not self._is_evaluating and SHOW + name not in vectors:
            text = f"the loss uses `seen.{name}`, which the run's algorithm does not provide"
            raise Failure(f"{text}: Plan(show={{'{name}': ...}})", "model")

        def model(*args: Any, **kwargs: Any) -> Any:
            modes = [(module, module.training) for module in self._module.modules()]
            # A reference model uses no dropout and does not update batch statistics.
            self._module.eval()
            try:
                with torch.no_grad():
                    return torch.func.functional_call(self._module, self._of(name), args, kwargs)
            finally:
                for module, is_training in modes:
                    module.training = is_training

        return model

    def _of(self, name: str) -> dict[str, Tensor]:
        if self._is_evaluating:
            return {}
        if name not in self._tensors:
            weights = self._weights
            places = zip(weights.on_device(SHOW + name), weights.trained, strict=True)
            names = [key for key, p in self._module.named_parameters() if p.requires_grad]
            self._tensors[name] = {key: place.to(p.dtype) for key, (place, p) in zip(names, places, strict=True)}
        return self._tensors[name]
