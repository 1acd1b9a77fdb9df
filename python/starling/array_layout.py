"""Converts between a model's NumPy arrays and the flat float32 vector that is shared with the binary."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
from numpy.typing import NDArray

from starling.extras import needs_extra
from starling.model import Failure, Tensor

Arrays = Sequence[Any] | Mapping[str, Any]
# The names that PyTorch and Keras give to BatchNorm statistics.
STATISTICS = ("*running_mean", "*running_var", "*moving_mean", "*moving_variance")
# float32 represents every integer up to this magnitude.
LARGEST_INTEGER = 2**24


class ArrayLayout:
    """The names, shapes and types of a model's arrays. The arrays of a list are named `array_0`, `array_1`, ..."""

    def __init__(self, arrays: Arrays, buffers: Sequence[str]) -> None:
        named = _named(arrays)
        self._is_mapping = isinstance(arrays, Mapping)
        self._types = {name: array.dtype for name, array in named.items()}
        for pattern in buffers:
            if not any(fnmatchcase(name, pattern) for name in named):
                raise Failure(f"the buffer pattern `{pattern}` matches none of {', '.join(named)}", "model")
        tensors = []
        for name, array in named.items():
            is_buffer = array.dtype.kind != "f" or any(fnmatchcase(name, one) for one in (*STATISTICS, *buffers))
            tensors.append(Tensor(name, array.shape, "buffer" if is_buffer else "trained"))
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
