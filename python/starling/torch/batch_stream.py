"""Continues a data loader across rounds, so that a short round does not repeat the batches of the previous one."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sized
from typing import Any

from starling.torch.data import preserve_generators, seed_generators
from starling.torch.monai_seeds import MonaiGenerators
from starling.torch.record_counting import BatchRecords, start_epoch


class BatchStream:
    """The batches of all epochs of a data loader, in an order that depends only on the seed.

    Attributes:
        loader: The data loader.
        epoch_length: The number of batches in an epoch, or `None` if the loader has no length.
        position: The current epoch, and the number of its batches that have been taken.
        delivered: The records of each batch that the trainer has fetched, but not yet trained on.
    """

    def __init__(self, loader: Any, seed: int) -> None:
        self.loader, self.epoch_length = loader, length(loader)
        self.position = (0, 0)
        self.delivered: deque[BatchRecords] = deque()
        self._seed = seed
        self._batches: Iterator[tuple[Any, BatchRecords]] | None = None

    def seek(self, position: tuple[int, int]) -> None:
        """Moves to a position. The earlier batches of its epoch are loaded again and discarded."""
        if position != self.position:
            self.position, self._batches = position, None

    def rest_of_epoch(self) -> Iterator[Any]:
        """Yields the remaining batches of the current epoch."""
        epoch, taken = self.position
        if self._batches is None:
            self._batches = itertools.islice(self._start(epoch), taken, None)
        for batch, records in self._batches:
            self.delivered.append(records)
            taken += 1
            self.position = (epoch, taken)
            if taken == self.epoch_length:
                next(self._batches, None)  # Lets the loader finish its epoch.
                self.seek((epoch + 1, 0))
                yield batch
                return
            yield batch
        if taken == 0:
            raise ValueError("the training data loader yields no batch; check the data set and `drop_last`")
        self.seek((epoch + 1, 0))

    def endless(self) -> Iterator[Any]:
        """Yields the batches from the current position onwards."""
        while True:
            yield from self.rest_of_epoch()

    def _start(self, epoch: int) -> Iterator[tuple[Any, BatchRecords]]:
        batch_sampler = getattr(self.loader, "batch_sampler", None)
        nested = [getattr(batch_sampler, name, None) for name in ("sampler", "batch_sampler")]
        for part in [self.loader, getattr(self.loader, "sampler", None), batch_sampler, *nested]:
            if callable(set_epoch := getattr(part, "set_epoch", None)):
                set_epoch(epoch)
        with preserve_generators():
            seed_generators(self._seed + epoch)
            MonaiGenerators(getattr(self.loader, "dataset", self.loader)).seed(self._seed + epoch)
            return start_epoch(self.loader)


class StreamView:
    """A loader without a length for a trainer. Each iteration continues the stream where the last one stopped."""

    def __init__(self, stream: BatchStream, *, is_endless: bool) -> None:
        self._stream, self._is_endless = stream, is_endless
        self.dataset = getattr(stream.loader, "dataset", None)

    def __iter__(self) -> Iterator[Any]:
        self._stream.delivered.clear()  # The trainer has dropped any batches that it fetched ahead.
        return self._stream.endless() if self._is_endless else self._stream.rest_of_epoch()


class SizedStreamView(StreamView):
    """A `StreamView` that yields a fixed number of batches in each iteration."""

    def __init__(self, stream: BatchStream, batches: int) -> None:
        super().__init__(stream, is_endless=True)
        self._batches = batches

    def __len__(self) -> int:
        return self._batches

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(super().__iter__(), self._batches)


def length(items: Any) -> int | None:
    """Returns the length of a data set or a loader, or `None` for a stream."""
    try:
        return len(items) if isinstance(items, Sized) else None
    except (TypeError, NotImplementedError):
        return None
