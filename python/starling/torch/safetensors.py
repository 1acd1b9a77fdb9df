"""A dependency-free safetensors codec. A file is a header length, a JSON header and the contiguous tensor data."""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

TYPES = {
    "F64": torch.float64,
    "I64": torch.int64,
    "C64": torch.complex64,
    "F32": torch.float32,
    "I32": torch.int32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
NAMES = {dtype: name for name, dtype in TYPES.items()}


def encode(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> bytearray:
    """Serialises tensors and metadata. The same tensors in the same order always give the same bytes."""
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    # The widest element types come first, so that every tensor is aligned.
    ordered = sorted(tensors.items(), key=lambda named: -named[1].element_size())
    end = 0
    for name, tensor in ordered:
        if tensor.dtype not in NAMES:
            raise ValueError(f"tensor `{name}` is {tensor.dtype}; convert it to one of {', '.join(TYPES)}")
        begin, end = end, end + tensor.numel() * tensor.element_size()
        header[name] = {"dtype": NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    content = bytearray(8 + len(text) + end)
    content[: 8 + len(text)] = struct.pack("<Q", len(text)) + text
    at = 8 + len(text)
    for _, tensor in ordered:
        if tensor.numel():
            place = torch.frombuffer(content, dtype=tensor.dtype, count=tensor.numel(), offset=at)
            place.copy_(tensor.detach().reshape(-1))
            at += tensor.numel() * tensor.element_size()
    return content


def decode(content: bytearray) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Returns the tensors, as views of `content`, and the metadata. Raises `ValueError` if the file is damaged."""
    if len(content) < 8:
        raise ValueError("not a safetensors file: it has no header")
    (length,) = struct.unpack("<Q", content[:8])
    if length > len(content) - 8:
        raise ValueError(f"not a complete safetensors file: its header should have {length} bytes")
    header = json.loads(content[8 : 8 + length])
    if not isinstance(header, dict):
        raise ValueError("not a safetensors file: its header is not a JSON object")
    metadata = header.pop("__metadata__", {})
    data = memoryview(content)[8 + length :]
    return {name: _tensor(data, name, entry) for name, entry in header.items()}, metadata


def _tensor(data: memoryview, name: str, entry: Any) -> Tensor:
    dtype, shape, (begin, end) = TYPES.get(entry["dtype"]), entry["shape"], entry["data_offsets"]
    if dtype is None:
        raise ValueError(f"tensor `{name}` is {entry['dtype']}, expected one of {', '.join(TYPES)}")
    if not 0 <= begin <= end <= len(data) or end - begin != math.prod(shape) * dtype.itemsize:
        raise ValueError(f"tensor `{name}` of shape {shape} has invalid offsets {begin} to {end} in {len(data)} bytes")
    if begin == end:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(data[begin:end], dtype=dtype).reshape(shape)
