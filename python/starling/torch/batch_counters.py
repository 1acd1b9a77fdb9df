"""The step counters of BatchNorm layers with `momentum=None`, which weight the updates of their running statistics."""

from __future__ import annotations

from collections.abc import Iterable

from torch import nn


class BatchCounters:
    """Keeps separate counters for each run and each simulated client, although they share one module."""

    def __init__(self, batch_norms: Iterable[nn.modules.batchnorm._BatchNorm]) -> None:
        self._layers = [layer for layer in batch_norms if layer.momentum is None and layer.track_running_stats]
        self._initial = self.values()
        self._client: int | None = None
        self._of_others: dict[int | None, list[int]] = {}

    def __bool__(self) -> bool:
        return bool(self._layers)

    def values(self) -> list[int]:
        """Returns the current counters."""
        return [int(layer.get_buffer("num_batches_tracked")) for layer in self._layers]

    def restore(self, values: list[int]) -> None:
        """Sets the counters to a result of `values`."""
        for layer, value in zip(self._layers, values, strict=True):
            layer.get_buffer("num_batches_tracked").fill_(value)

    def reset(self) -> None:
        """Starts a new run."""
        self._client, self._of_others = None, {}
        self.restore(self._initial)

    def select(self, client: int | None) -> None:
        """Switches to the counters of a simulated client, or of this worker."""
        if self._layers and client != self._client:
            self._of_others[self._client], self._client = self.values(), client
            self.restore(self._of_others.pop(client, self._initial))
