"""Finds layers that a module holds without registering them and that training changes, such as a moving average."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor, nn

from starling.held_objects import held_objects
from starling.torch.fingerprints import checksum

# PyTorch's own tables, and Lightning's link to the trainer and its data.
FRAMEWORK_ATTRIBUTES = {*vars(nn.Module()), "_trainer"}


class LocalCopies:
    """The unregistered layers that the last round changed. A frozen teacher is not among them."""

    def __init__(self) -> None:
        self._trained: dict[nn.Module, list[object]] = {}

    @contextmanager
    def watching(self, module: nn.Module) -> Iterator[None]:
        """Compares the layers before and after a block of local training."""
        own = list(module.modules())
        roots = [value for layer in own for name, value in vars(layer).items() if name not in FRAMEWORK_ATTRIBUTES]
        held = [value for value in held_objects(roots, (nn.Module, Tensor)) if issubclass(type(value), nn.Module)]
        before = {layer: _checksums(layer) for layer in {part for other in held for part in other.modules()} - set(own)}
        yield
        self._trained = {layer: after for layer in before if (after := _checksums(layer)) != before[layer]}

    def is_local(self, layer: nn.Module) -> bool:
        """Returns whether a layer still has the weights that local training gave it."""
        return layer in self._trained and self._trained[layer] == _checksums(layer)

    def is_source_of(self, layer: nn.Module) -> bool:
        """Returns whether a layer has been given the weights of a local copy."""
        return bool(self._trained) and _checksums(layer) in self._trained.values()


def _checksums(layer: nn.Module) -> list[object]:
    return [checksum(p) for p in layer.parameters(recurse=False) if type(p) in (nn.Parameter, Tensor) and not p.is_meta]
