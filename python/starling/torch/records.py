"""The records of a DP-SGD batch. Each is loaded and collated alone, with its own random seed.

Collating records together would let one change the others, through padding, MixUp or a time-major layout.
"""

from __future__ import annotations

import copy
import hashlib
import os
from collections.abc import Iterator, MutableMapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from starling.model import Failure, Unsupported
from starling.torch.data import Batches, BatchReader, BatchSpec, IsolatedLoaderSettings, LoaderSettings, map_leaves

# Mixed into the seeds of a model that was not opened as private, which derive from the run's public seed.
PROCESS_SECRET = os.urandom(32)


class Record(NamedTuple):
    """A batch of one record, and the seed of the model's random draws for it."""

    batch: Any
    seed: int


class RecordBatches(Batches):
    """The records of one announced batch, each as a batch of its own."""

    def __init__(self, data: Any, records: list[int], seed: int, secret: bytes) -> None:
        super().__init__(data, [[record] for record in records], seed)
        self._secret = secret

    def specs(self, first: int) -> list[BatchSpec]:
        return [(example, self.record_seed("data", example[0])) for example in self.examples[first:]]

    def record_seed(self, purpose: str, record: int) -> int:
        """A seed that depends on the record's index in the data set, not on its position in the batch."""
        digest = hashlib.blake2b(f"{purpose} {self.seed} {record}".encode(), key=self._secret, digest_size=7)
        return int.from_bytes(digest.digest(), "little")

    def select(self, records: list[int]) -> RecordBatches:
        """Other records of the data set, with seeds from the same source."""
        return RecordBatches(self.data, records, self.seed, self._secret)


class RecordReader:
    """Loads records with the user's `DataLoader` settings."""

    def __init__(self, loading: LoaderSettings) -> None:
        self._loading = loading
        self._reader = BatchReader(IsolatedLoaderSettings(loading))

    def check_repeatable(self, records: RecordBatches, device: torch.device) -> None:
        """Loads the first record before and after two others, in the same loader process.

        Raises:
            Unsupported: If the results differ.
        """
        (record,), turn = records.examples[0], max(1, self._loading.processes)
        order = [(record + offset) % len(records.data) for offset in (0, 1, 2) for _ in range(turn)]
        first, *_, last = self.read(records.select([*order, record]), device)
        if isinstance(first, Record) and not (isinstance(last, Record) and _are_equal(first.batch, last.batch)):
            raise Unsupported(
                "loading the same record twice with the same seed gives different values, so `dp_sgd` cannot bound a "
                "record's influence; keep no state between records in the data set or `collate_fn`, and draw random "
                "numbers from the global generators"
            )

    def read(self, records: RecordBatches, device: torch.device) -> Iterator[Record | Exception]:
        """Yields each record, or the error that prevented loading it."""
        self._reader.announce(records)
        is_isolated = False
        for position, (record,) in enumerate(records.examples):
            if not is_isolated:
                found = self._load(position, device)
                # A loader process died, possibly while reading ahead. Find out which record is the cause.
                is_isolated = isinstance(found, Exception) and not isinstance(found, Failure)
            if is_isolated:
                self._reader.announce(records.select([record]), read_ahead=False)
                found = self._load(0, device)
            yield found if isinstance(found, Exception) else Record(found, records.record_seed("model", record))

    def close(self) -> None:
        """Ends the loader's processes, and forgets the state of the data set."""
        self._reader.close()
        self._reader = BatchReader(IsolatedLoaderSettings(self._loading))

    def _load(self, position: int, device: torch.device) -> Any:
        try:
            return self._reader.batch(position, device)
        except Exception as error:
            return error


def _are_equal(first: Any, second: Any) -> bool:
    """Whether the tensors of two batches are equal up to rounding."""
    try:
        torch.testing.assert_close(tensors_of(first), tensors_of(second), equal_nan=True)
    except AssertionError:
        return False
    return True


def tensors_of(batch: Any) -> list[Tensor]:
    """The tensors of a batch, in the order in which :func:`map_leaves` visits them."""
    leaves: list[Any] = []
    map_leaves(batch, leaves.append)
    return [leaf for leaf in leaves if isinstance(leaf, Tensor)]


def clone_batch(batch: Any) -> Any:
    """A copy that a loss may modify."""
    return map_leaves(batch, lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else copy.deepcopy(leaf))


def signature(batch: Any) -> str | None:
    """Describes a batch's structure, shapes and types. Returns `None` if it holds values that cannot be stacked."""

    def describe(value: Any) -> Any:
        if type(value) is Tensor and value.layout == torch.strided and not value.is_nested:
            return tuple(value.shape), value.dtype
        if isinstance(value, MutableMapping):
            return type(value), [(key, describe(part)) for key, part in value.items()]
        if type(value) in (list, tuple) or (isinstance(value, tuple) and hasattr(value, "_fields")):
            return type(value), [describe(part) for part in value]
        if value is None:
            return None
        raise TypeError

    try:
        return repr(describe(batch))
    except TypeError:
        return None
