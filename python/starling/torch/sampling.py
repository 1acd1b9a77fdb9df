"""Samples the examples of an epoch with a user's sampler, such as `WeightedRandomSampler`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Sized
from itertools import islice
from typing import Any

import torch
from torch.utils.data import BatchSampler, Subset, WeightedRandomSampler

from starling.model import Failure
from starling.torch.data import preserve_generators, seed_generators

# A sampler of indices into the training data, or a function that builds one for a client's data set.
SamplerSource = Iterable[int] | Callable[[Any], Iterable[int]]


def check_sampler(source: SamplerSource) -> None:
    """Raises `TypeError` unless `source` can yield the indices of any number of epochs."""
    if isinstance(source, BatchSampler):
        raise TypeError("`sampler` is a BatchSampler, but the run forms the batches; pass the sampler that it wraps")
    if not callable(source) and not (isinstance(source, Iterable) and isinstance(source, Sized)):
        expected = "a sampler with a length, or a function from a data set to a sampler"
        raise TypeError(f"`sampler` is a {type(source).__name__}; expected {expected}")


def sample_epoch(source: SamplerSource, data: Any, shard: Sequence[int] | None, seed: int) -> list[int]:
    """Returns the indices into `data` of one epoch. With a `shard`, only its indices are sampled."""
    if shard is not None and list(shard) == list(range(len(data))):
        shard = None
    with preserve_generators():
        seed_generators(seed)
        if not isinstance(source, Iterable):
            part = data if shard is None else Subset(data, shard)
            indices = _indices(source(part), len(part), seed)
        elif shard is None:
            indices = _indices(source, len(data), seed)
        elif type(source) is WeightedRandomSampler:
            _check_weights(source, len(data))
            count = max(1, round(source.num_samples * len(shard) / len(data)))
            weights = source.weights[list(shard)].tolist()
            indices = _indices(WeightedRandomSampler(weights, count, source.replacement), len(shard), seed)
        else:
            members = set(shard)
            return [index for index in _indices(source, len(data), seed) if index in members]
    return indices if shard is None else [shard[index] for index in indices]


def _indices(sampler: Iterable[int], examples: int, seed: int) -> list[int]:
    if isinstance(sampler, WeightedRandomSampler):
        _check_weights(sampler, examples)
    if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
        generator.manual_seed(seed)
    if set_epoch := getattr(sampler, "set_epoch", None):
        set_epoch(seed % 2**31)
    # A sampler without a length may be endless.
    indices = [int(index) for index in islice(sampler, len(sampler) if isinstance(sampler, Sized) else examples)]
    if not all(0 <= index < examples for index in indices):
        raise Failure("`sampler` returned an index outside the training data; build it for the same data set", "data")
    return indices


def _check_weights(sampler: WeightedRandomSampler, examples: int) -> None:
    if len(sampler.weights) != examples:
        raise Failure(
            "`sampler` does not have one weight for each training example; if clients have different data sets, pass "
            "a function from the data set to its sampler",
            "data",
        )
