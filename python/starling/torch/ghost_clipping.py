"""Ghost clipping: per-record gradients of linear layers that are never formed (Goodfellow 2015, arXiv:1510.01799).

If a record passes one row through a linear layer, the weight's gradient is the outer product of the output's gradient
and that row. With several rows, their products could cancel, and the rounding error of the clipped sum would no longer
be bounded by the gradient's norm. Such layers, and weights with any other use, get ordinary per-record gradients.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.nn import functional as F

# Weights with fewer elements gain too little.
FACTORED_MIN = 1 << 12
# Squared norms above this are close to the limit of float32.
SQUARE_MAX = 1e36


@dataclass
class OuterProducts:
    """The gradients of one weight. That of record `i` is the outer product of `outputs[i]` and `inputs[i]`."""

    outputs: Tensor
    inputs: Tensor

    def __getitem__(self, mask: Tensor) -> OuterProducts:
        return OuterProducts(self.outputs[mask], self.inputs[mask])

    def record(self, position: int) -> Tensor:
        """Forms the gradient of one record."""
        return torch.outer(self.outputs[position], self.inputs[position])

    def squared_norms(self) -> Tensor:
        """Returns each record's squared norm in float64.

        It is infinite where float32 might overflow. The record is then repeated alone, so whether it counts does not
        depend on the size of its group.
        """
        outputs, inputs = (factor.double().square().sum(1) for factor in (self.outputs, self.inputs))
        squares = outputs * inputs
        return squares.masked_fill(squares.maximum(inputs) > SQUARE_MAX, torch.inf)

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Adds each record's gradient, multiplied by its factor, to `total`."""
        scaled = (self.outputs * factors.unsqueeze(1)).T
        if total.device.type == "cpu":
            total.addmm_(scaled, self.inputs)
        else:  # A float32 product may round to ten bits there (TF32), which would break the bound.
            total.add_(scaled.double() @ self.inputs.double())


class NotFactorable(BaseException):
    """The gradients of these parameters are not outer products. A model must not catch it, so it is no `Exception`."""

    def __init__(self, indices: Iterable[int]) -> None:
        super().__init__()
        self.indices = frozenset(indices)


def candidate_weights(module: nn.Module) -> frozenset[int]:
    """Returns the indices of the large linear weights among the module's trainable parameters."""
    linear = {id(p) for layer in module.modules() if isinstance(layer, nn.Linear) for p in layer.parameters(False)}
    return frozenset(
        index
        for index, p in enumerate(p for p in module.parameters() if p.requires_grad)
        if id(p) in linear and p.ndim == 2 and p.dtype == torch.float32 and p.numel() >= FACTORED_MIN
    )


class LinearFactors:
    """Collects the factors of some weights' gradients in one `vmap` call. All keys are parameter indices.

    A zero offset is added to each layer's output, and is differentiated instead of the weight. The weights stay leaves
    of ordinary autograd, which therefore reveals any other use of them.
    """

    def __init__(self, weights: dict[int, Tensor]) -> None:
        self.weights = {index: weight.detach().requires_grad_() for index, weight in weights.items()}
        self._unused = {id(weight): index for index, weight in self.weights.items()}
        self._inputs = {index: weight.new_zeros(weight.size(1)) for index, weight in weights.items()}
        self._differentiated: set[int] = set()

    def start_forward(self, offsets: dict[int, Tensor]) -> None:
        """Must be called inside the transforms, before the loss."""
        self._offsets, self._levels = offsets, _transform_levels()

    def linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        """Replaces `F.linear`."""
        if (
            id(weight) not in self._unused
            or input.numel() != weight.size(1)
            or not torch.is_grad_enabled()
            or torch.is_autocast_enabled(weight.device.type)
            or _transform_levels() != self._levels
        ):
            return F.linear(input, weight, bias)
        index = self._unused.pop(id(weight))
        self._inputs[index] = input.detach().flatten().clone()
        output = F.linear(input, weight.detach(), bias) + self._offsets[index]
        differentiated = self._differentiated  # A hook that refers to `self` would keep the graph alive.
        output.register_hook(lambda _: differentiated.add(index))  # type: ignore[no-untyped-call]
        return output

    def finish_forward(self) -> dict[int, Tensor]:
        """Returns each layer's input, which is zero if the layer was not called.

        Raises:
            NotFactorable: If the loss has taken a derivative through a layer, as a gradient penalty does.
        """
        if self._differentiated:
            raise NotFactorable(self._differentiated)
        return self._inputs

    def reject_other_uses(self, losses: Tensor) -> None:
        """Raises `NotFactorable` if the losses depend on a weight in a way that the factors do not cover."""
        if self.weights and losses.requires_grad:
            gradients = torch.autograd.grad(losses.sum(), list(self.weights.values()), allow_unused=True)
            if used := [index for index, gradient in zip(self.weights, gradients, strict=True) if gradient is not None]:
                raise NotFactorable(used)


def _transform_levels() -> tuple[int, int]:
    """The nesting depths of `torch.func` transforms and of forward-mode differentiation."""
    return torch._C._functorch.maybe_current_level() or 0, forward_ad._current_level
