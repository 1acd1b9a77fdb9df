"""Converts between a model's NumPy arrays and the flat float32 vector that is shared with the binary."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
from numpy.typing import NDArray

from starling.batch_norm import find_candidates, find_statistics, inferred_buffers
from starling.extras import needs_extra
from starling.model import Failure, Tensor
from starling.run_context import RunContext

Arrays = Sequence[Any] | Mapping[str, Any]
# The names that PyTorch and Keras give to BatchNorm statistics.
STATISTICS = ("*running_mean", "*running_var", "*moving_mean", "*moving_variance")
# float32 represents every integer up to this magnitude.
LARGEST_INTEGER = 2**24
# Fixed-point averaging can round a variance of zero to just below it, which BatchNorm's ε absorbs.
VARIANCE_TOLERANCE = 1e-6


class ArrayLayout:
    """The names, shapes and types of a model's arrays. The arrays of a list are named `array_0`, `array_1`, ..."""

    def __init__(self, arrays: Arrays, buffers: Sequence[str] | None, run: RunContext | None = None) -> None:
        """Without `buffers`, statistics are also detected by their position, if the run needs that."""
        named = _named(arrays)
        self._is_mapping = isinstance(arrays, Mapping)
        self._types = {name: array.dtype for name, array in named.items()}
        for pattern in buffers or ():
            if not any(fnmatchcase(name, pattern) for name in named):
                raise Failure(f"the buffer pattern `{pattern}` matches none of {', '.join(named)}", "model")
        patterns = (*STATISTICS, *(buffers or ()))
        known = {name for name in named if any(fnmatchcase(name, pattern) for pattern in patterns)}
        known |= {name for name, array in named.items() if array.dtype.kind != "f"}
        statistics: dict[str, str] = {}
        # The buffers that were not recognised by their name or type.
        self.inferred: list[str] = []
        # The trained arrays that may be variances, each with its mean.
        self.ambiguous: dict[str, str] = {}
        if buffers is None and run is not None:
            statistics = {name: mean for name, mean in find_statistics(named).items() if name not in known}
            self.inferred = [name for name in inferred_buffers(named, statistics, run) if name not in known]
            decided = {*known, *self.inferred, *statistics, *statistics.values()}
            self.ambiguous = dict(pair for pair in find_candidates(named).items() if decided.isdisjoint(pair))
        known.update(self.inferred)
        self._trained_statistics = {name: mean for name, mean in statistics.items() if name not in known}
        tensors = [Tensor(name, array.shape, "buffer" if name in known else "trained") for name, array in named.items()]
        self.tensors = sorted(tensors, key=lambda tensor: tensor.kind == "buffer")

    def write(self, arrays: Arrays, vector: NDArray[np.float32]) -> None:
        """Copies the arrays into the vector. Raises `Failure` if their names or shapes have changed."""
        named, start = _named(arrays), 0
        if (difference := self._difference(named)) is not None:
            raise Failure(f"the model's weights changed their structure: {difference}", "model")
        for tensor in self.tensors:
            array = named[tensor.name]
            if array.dtype.kind in "iu" and array.size and np.abs(array).max() > LARGEST_INTEGER:
                text = f"`{tensor.name}` has an integer that float32 cannot represent; leave it out of the weights"
                raise Failure(text, "model")
            if array.dtype.kind == "f" and array.itemsize > vector.itemsize and _overflows(array):
                raise Failure(f"`{tensor.name}` has a value beyond the range of float32; rescale it", "model")
            vector[start : start + array.size] = array.reshape(-1)
            start += array.size

    def read(self, vector: NDArray[np.float32]) -> Arrays:
        """Returns copies of the arrays in the vector."""
        named, start = {}, 0
        for tensor in self.tensors:
            size = math.prod(tensor.shape)
            named[tensor.name] = vector[start : start + size].reshape(tensor.shape)
            start += size
        return self._restored(named)

    def check_variances(self, arrays: Arrays) -> None:
        """Raises `Failure` if noise or compression has made a variance negative that is not a buffer."""
        named = _named(arrays)
        for variance, mean in self._trained_statistics.items():
            if (named[variance] < -VARIANCE_TOLERANCE).any():
                raise Failure(
                    f"`{variance}` looks like a BatchNorm variance, but is negative in the run's model; name the "
                    f'statistics, as in `buffers=["{mean}", "{variance}"]`, or pass `buffers=[]` if there are none',
                    "model",
                )

    def negative_candidates(self, arrays: Arrays) -> dict[str, str]:
        """Returns the entries of `ambiguous` that have a negative value."""
        named = _named(arrays)
        return {name: mean for name, mean in self.ambiguous.items() if (named[name] < -VARIANCE_TOLERANCE).any()}

    def first_changed(self, arrays: Arrays, vector: NDArray[np.float32]) -> str | None:
        """Returns the name of a floating-point array that differs from the vector by more than rounding."""
        found = _named(arrays)
        for name, expected in _named(self.read(vector)).items():
            if expected.dtype.kind == "f" and not (name in found and _is_rounded_from(found[name], expected)):
                return name
        return None

    def read_file(self, file: str | os.PathLike[str]) -> Arrays:
        """Returns the arrays of a safetensors file. Raises `ValueError` if they do not match."""
        with needs_extra("numpy"):
            from safetensors import SafetensorError
            from safetensors.numpy import load_file
        try:
            named = load_file(os.fspath(file))
        except SafetensorError as error:
            raise ValueError(f"{os.fspath(file)} is not a valid safetensors file: {error}") from error
        if (difference := self._difference(named)) is not None:
            raise ValueError(f"{os.fspath(file)} does not match the model: {difference}")
        return self._restored(named)

    def _difference(self, named: Mapping[str, NDArray[Any]]) -> str | None:
        for name, shape, _ in self.tensors:
            if name not in named:
                return f"`{name}` is missing"
            if named[name].shape != shape:
                return f"`{name}` has the shape {list(named[name].shape)}, expected {list(shape)}"
        return next((f"`{name}` is unexpected" for name in named if name not in self._types), None)

    def _restored(self, named: Mapping[str, NDArray[Any]]) -> Arrays:
        arrays = {
            name: np.array(named[name] if dtype.kind == "f" else np.rint(named[name]), dtype=dtype)
            for name, dtype in self._types.items()
        }
        return arrays if self._is_mapping else list(arrays.values())


def _overflows(array: NDArray[Any]) -> bool:
    return bool(np.finfo(np.float32).max < np.abs(array).max(initial=0) < np.inf)


def _is_rounded_from(found: NDArray[Any], expected: NDArray[Any]) -> bool:
    if found.shape != expected.shape:
        return False
    if np.array_equal(found, expected) or np.allclose(found, expected, rtol=1e-5, atol=1e-7, equal_nan=True):
        return True
    # A model may hold float16 or bfloat16 weights and return them as float32, whose last 13 bits are then zero.
    is_half = not (found.astype(np.float32).view(np.uint32) & 0x1FFF).any()
    return is_half and np.allclose(found, expected, rtol=2**-8, atol=1e-7)


def _named(arrays: Arrays) -> dict[str, NDArray[Any]]:
    if isinstance(arrays, Mapping):
        named = {name: np.asarray(array) for name, array in arrays.items()}
    elif isinstance(arrays, list | tuple):
        named = {f"array_{index}": np.asarray(array) for index, array in enumerate(arrays)}
    else:
        raise Failure(f"the weights are a `{type(arrays).__name__}`; expected a list or dictionary of arrays", "model")
    for name, array in named.items():
        if array.dtype.kind not in "fiub":
            raise Failure(f"`{name}` has the type {array.dtype}; expected floats, integers or booleans", "model")
    return named
