"""Finds BatchNorm's running statistics among arrays that lack the usual names.

A server optimiser extrapolates, so it can make a variance negative. Buffers are only averaged.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from starling.model import Failure
from starling.run_context import RunContext

# Such as Flax's `batch_stats/bn/var` and TensorFlow's `bn/moving_variance:0`.
VARIANCE_NAME = re.compile(r"(.*(?:batch_?stats|norm|bn|moving|running).*)var(?:iance)?(:\d+)?", re.IGNORECASE)
POSITIONAL_NAME = re.compile(r"[A-Za-z_]*\d+")


def find_statistics(arrays: Mapping[str, NDArray[Any]]) -> dict[str, str]:
    """Returns the name of each running variance, with the name of its running mean."""
    names, values = list(arrays), list(arrays.values())
    if not all(map(POSITIONAL_NAME.fullmatch, names)):
        means = {match[0]: f"{match[1]}mean{match[2] or ''}" for match in map(VARIANCE_NAME.fullmatch, names) if match}
        return {name: mean for name, mean in means.items() if mean in arrays and _could_be_variance(arrays[name])}
    found: dict[str, str] = {}
    for at in range(1, len(values)):
        variance = values[at]
        if not _could_be_variance(variance) or not _is_like(values[at - 1], variance):
            continue
        # PyTorch lists the mean, the variance and a batch counter.
        has_counter = any(array.dtype.kind in "iu" and array.size == 1 for array in values[at + 1 : at + 2])
        # Keras lists the offset, the mean and the variance. The scales of other normalisation layers are positive too,
        # but they do not follow two such vectors.
        has_offset = at >= 2 and _is_like(values[at - 2], variance) and not _could_be_variance(values[at - 2])
        if has_counter or (has_offset and names[at - 1] not in found):
            found[names[at]] = names[at - 1]
    return found


def find_candidates(arrays: Mapping[str, NDArray[Any]]) -> dict[str, str]:
    """Returns the unnamed arrays that may be a variance, each with its mean.

    They cannot be treated as buffers: Keras's BatchNorm with `center=False` has the layout of two LayerNorms in Flax.
    """
    names, values = list(arrays), list(arrays.values())
    if not all(map(POSITIONAL_NAME.fullmatch, names)):
        return {}
    return {
        names[at]: names[at - 1]
        for at in range(1, len(values))
        if _could_be_variance(values[at])
        and _is_like(values[at - 1], values[at])
        # A scale is followed by its offset or mean.
        and not any(_is_like(after, values[at]) and not _could_be_variance(after) for after in values[at + 1 : at + 2])
    }


def inferred_buffers(arrays: Mapping[str, NDArray[Any]], statistics: Mapping[str, str], run: RunContext) -> list[str]:
    """Returns the arrays to treat as buffers. `statistics` has the detected ones that are not yet buffers."""
    if run.buffers is None:
        return [] if run.only_averages else [name for pair in statistics.items() for name in reversed(pair)]
    # Detection looks at values, which may differ between sites, so the run's list decides.
    exposed = [name for name in statistics if name not in run.buffers]
    if exposed and not run.only_averages:
        raise Failure(
            f"`{exposed[0]}` looks like a BatchNorm variance, which this algorithm could make negative, but the run's "
            "initial weights do not list it as a buffer; load those weights into the model instead of submitting them, "
            "and upgrade every site, or pass `buffers=[]` if it is a trained weight",
            "model",
        )
    return [name for name in run.buffers if name in arrays]


def _could_be_variance(array: NDArray[Any]) -> bool:
    return array.ndim == 1 and array.dtype.kind == "f" and bool((array >= 0).all() and array.any())


def _is_like(array: NDArray[Any], other: NDArray[Any]) -> bool:
    return array.shape == other.shape and array.dtype.kind == "f"
