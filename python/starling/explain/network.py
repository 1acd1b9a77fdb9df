"""Measures a user's PyTorch module on local rows, without changing it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from starling.sums import Array, ComputationError

BATCH = 256
# The most outputs by which two copies of a model are compared.
TEST_OUTPUTS = 16


def fingerprint(module: nn.Module) -> str:
    """Returns a hash of the parameters and buffers."""
    digest = hashlib.sha256()
    for name, value in sorted(module.state_dict().items()):
        if isinstance(value, Tensor):
            digest.update(name.encode() + value.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:32]


def default_layers(module: nn.Module) -> list[str]:
    """Lists the linear and convolutional layers except the last."""
    kinds = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
    return [name for name, layer in module.named_modules() if isinstance(layer, kinds)][:-1]


@dataclass(frozen=True)
class Network:
    """A module with the layers to examine. A unit is one index along `unit_axis` of a layer's output."""

    module: nn.Module
    layers: Sequence[str]
    unit_axis: int
    is_regression: bool

    def measure(self, input_shape: Sequence[int]) -> tuple[int, tuple[int, ...]]:
        """Returns the number of outputs, and the number of units in each layer. It uses no records."""
        x = np.zeros((2, *input_shape))
        try:
            with self._evaluating(), torch.no_grad():
                outputs = self._outputs(self._tensor(x)).shape[1]
        except (RuntimeError, TypeError, IndexError) as error:
            text = f"the model must accept one floating-point tensor with rows of the shape {tuple(input_shape)}"
            raise ComputationError(text) from error
        return outputs, tuple(values.shape[1] for values in self.activations(x))

    def test_outputs(self, input_shape: Sequence[int]) -> Array:
        """Returns some outputs for fixed inputs. Unlike a hash of the weights, they depend on the model's code."""
        x = np.sin(np.arange(4.0 * np.prod(input_shape)) ** 2).reshape(4, *input_shape)
        with self._evaluating(), torch.no_grad():
            outputs = _array(self._outputs(self._tensor(x)))
        finite: Array = np.nan_to_num(outputs.T.ravel()[:TEST_OUTPUTS], posinf=0, neginf=0)
        return finite

    def reproduces(self, input_shape: Sequence[int], expected: Sequence[float]) -> bool:
        """Returns whether `test_outputs` gives these values, apart from the rounding of another device."""
        own = self.test_outputs(input_shape)
        tolerance = max(2e-3, 4 * torch.finfo(self._tensor(own).dtype).eps) * np.abs(own).max()
        return len(own) == len(expected) and np.allclose(own, expected, rtol=0, atol=tolerance)

    def activations(self, x: Array) -> list[Array]:
        """Returns each layer's units for each row, averaged over any other axes such as positions."""
        found: dict[str, list[Array]] = {name: [] for name in self.layers}

        def record(name: str, output: Tensor) -> None:
            if not isinstance(output, Tensor) or not 0 < abs(self.unit_axis) < output.ndim:
                raise ComputationError(f"the layer `{name}` does not return a tensor with the axis {self.unit_axis}")
            units = output.movedim(self.unit_axis, 1)
            found[name].append(_array(units).reshape(*units.shape[:2], -1).mean(axis=2))

        with self._evaluating(), torch.no_grad(), ExitStack() as hooks:
            for name in self.layers:
                hooks.enter_context(self._hooked(name, partial(record, name)))
            for done, (batch,) in enumerate(_batches(x), 1):
                self._outputs(self._tensor(batch))
                for name, calls in found.items():
                    if len(calls) != done or len(calls[-1]) != len(batch):
                        raise ComputationError(f"the layer `{name}` must run once, with the rows on its first axis")
        return [np.concatenate(found[name]) for name in self.layers]

    def attributions(self, x: Array, y: Array, baseline: Array, points: int) -> Array:
        """Sums the magnitude of each row's integrated gradients, by the midpoint rule on the path from a baseline."""
        total, origin = np.zeros(x.shape[1:]), self._tensor(baseline)
        with self._evaluating(), torch.enable_grad():
            for rows, targets in _batches(x, y):
                path, slopes = self._tensor(rows) - origin, np.zeros(rows.shape)
                # The explained value is the output, or the logit of the row's class minus the mean logit.
                weights = self._tensor(np.ones_like(targets) if self.is_regression else targets - 1 / targets.shape[1])
                for point in range(points):
                    inputs = (origin + (point + 0.5) / points * path).requires_grad_()
                    outputs = self._outputs(inputs.clone())  # The model may change its input in place.
                    if not outputs.requires_grad:
                        raise ComputationError("the model's output has no gradient; remove `no_grad` and `detach`")
                    slopes += _array(torch.autograd.grad((outputs * weights).sum(), inputs)[0])
                total += np.abs(slopes / points * _array(path)).sum(axis=0)
        return total

    def evaluate(self, x: Array, y: Array) -> tuple[float, float]:
        """Sums the loss and the score: the cross-entropy and the margin, or the squared error and its negative.

        The cross-entropy is flat where a shortcut makes the model certain, so ablations compare the margin instead.
        """
        loss = score = 0.0
        with self._evaluating(), torch.no_grad():
            for rows, targets in _batches(x, y):
                outputs = self._outputs(self._tensor(rows)).cpu().double()
                if self.is_regression:
                    loss += float(((_array(outputs) - targets) ** 2).sum())
                else:
                    loss -= float((_array(outputs.log_softmax(dim=1)) * targets).sum())
                    score += float((_array(outputs) * (targets - 1 / targets.shape[1])).sum())
        return loss, -loss if self.is_regression else score

    def ablated_score(self, x: Array, y: Array, layer: str, unit: int, value: float) -> float:
        """Sums the score while one unit is held at a value."""

        def ablate(output: Tensor) -> Tensor:
            changed = output.clone()
            changed.select(self.unit_axis, unit).fill_(value)
            return changed

        with self._hooked(layer, ablate):
            return self.evaluate(x, y)[1]

    def _outputs(self, inputs: Tensor) -> Tensor:
        outputs = self.module(inputs)
        if not isinstance(outputs, Tensor) or outputs.ndim not in (1, 2) or len(outputs) != len(inputs):
            raise ComputationError("the model must return one tensor with a value or a vector of logits for each row")
        outputs = outputs.reshape(len(inputs), -1)
        if self.is_regression and outputs.shape[1] != 1:
            raise ComputationError(f"the model has {outputs.shape[1]} outputs; a regression needs one")
        is_binary = outputs.shape[1] == 1 and not self.is_regression
        return torch.cat([torch.zeros_like(outputs), outputs], dim=1) if is_binary else outputs

    def _tensor(self, values: Array) -> Tensor:
        like = next((weight for weight in self.module.parameters() if weight.is_floating_point()), torch.zeros(()))
        return torch.tensor(values, dtype=like.dtype, device=like.device)

    @contextmanager
    def _hooked(self, name: str, hook: Callable[[Tensor], Tensor | None]) -> Iterator[None]:
        layers = dict(self.module.named_modules())
        if name not in layers:
            raise ComputationError(f"the model has no layer `{name}`; use a name from `named_modules()`")
        with layers[name].register_forward_hook(lambda layer, inputs, output: hook(output)):
            yield

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        modes = [(layer, layer.training) for layer in self.module.modules()]
        self.module.eval()
        try:
            yield
        finally:
            for layer, mode in modes:
                layer.training = mode


def _array(tensor: Tensor) -> Array:
    return np.array(tensor.detach().cpu().double().numpy())


def _batches(*arrays: Array) -> Iterator[tuple[Any, ...]]:
    for start in range(0, len(arrays[0]), BATCH):
        yield tuple(array[start : start + BATCH] for array in arrays)
