"""Fingerprints of the values that are not sent. They detect mistakes, not attacks."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

# The number of values sampled from a frozen parameter. Saved files and other workers rely on it.
PARAMETER_SAMPLES = 1024
# A floating-point buffer is compared at this many places, to this fraction of its largest magnitude.
BUFFER_SAMPLES = 256
BUFFER_RESOLUTION = 1 / 64
# Masks use the lowest number of their type in place of an infinity.
INFINITE = 1e30


def parameter_fingerprint(parameter: Tensor) -> str:
    """Returns the CRC-32 of a tensor's shape and of evenly spaced values."""
    flat = parameter.detach().reshape(-1)
    return _crc(parameter, flat[:: max(1, flat.numel() // PARAMETER_SAMPLES)].float())


def buffer_fingerprint(value: Any) -> str:
    """Returns a fingerprint of a buffer, or of a module's extra state, that is equal on all machines.

    Integers and booleans are compared exactly. Floating-point buffers, such as positional encodings, are rounded first,
    because each machine computes them itself and may use another precision.
    """
    if not isinstance(value, Tensor):
        return f"{zlib.crc32(_describe(value).encode()):08x}"
    tensor = _plain(value)
    flat = tensor.reshape(-1)
    if not tensor.is_floating_point():
        return _crc(tensor, flat if flat.element_size() == 1 else flat.long())
    some = flat[:: (flat.numel() // BUFFER_SAMPLES) | 1].bfloat16().cpu().double()
    is_finite = some.abs() < INFINITE
    largest = float(some[is_finite].abs().max()) if is_finite.any() else 0.0
    steps = torch.where(is_finite, some / (largest or 1.0), 2 * some.sign()) / BUFFER_RESOLUTION
    return _crc(tensor, torch.cat([steps.nan_to_num().round().long(), torch.tensor([largest]).view(torch.int32)]))


def checksum(value: Any) -> object:
    """Returns a value that changes if any element changes. It is only comparable within this process."""
    if not isinstance(value, Tensor) or not _plain(value).is_floating_point():
        return buffer_fingerprint(value)
    tensor, total = _plain(value), None
    with suppress(RuntimeError):  # Some tensor subclasses do not expose their bytes.
        data = tensor.contiguous().view(-1).view(torch.uint8)
        is_aligned = data.numel() % 4 == 0 and data.storage_offset() % 4 == 0
        total = int((data.view(torch.int32) if is_aligned else data).sum(dtype=torch.int32))
    return parameter_fingerprint(tensor), total


def _plain(tensor: Tensor) -> Tensor:
    """Returns a dense, real tensor with the same information."""
    tensor = tensor.detach()
    if tensor.is_quantized:
        return tensor.dequantize()
    if tensor.is_complex():
        return torch.view_as_real(tensor.resolve_conj())
    if tensor.layout != torch.strided:
        entries = tensor.to_sparse(layout=torch.sparse_coo).coalesce()
        return torch.cat([entries.indices().flatten(), _plain(entries.values()).flatten().float().view(torch.int32)])
    return tensor


def _describe(value: Any) -> str:
    if isinstance(value, Tensor):
        return buffer_fingerprint(value)
    if isinstance(value, Mapping):
        return repr(sorted((repr(key), _describe(part)) for key, part in value.items()))
    if isinstance(value, list | tuple):
        return repr([_describe(part) for part in value])
    if isinstance(value, set | frozenset):
        return repr(sorted(map(_describe, value)))
    if hasattr(value, "tolist"):  # A NumPy array or scalar.
        return _describe(value.tolist())
    # The `repr` of any other object may contain its address.
    return repr(value) if isinstance(value, bool | int | float | str | bytes | None) else type(value).__name__


def _crc(tensor: Tensor, values: Tensor) -> str:
    shape = zlib.crc32(str(list(tensor.shape)).encode())
    data = bytearray(values.numel() * values.element_size())
    if data:
        torch.frombuffer(data, dtype=values.dtype).copy_(values)
    return f"{zlib.crc32(data, shape):08x}"
