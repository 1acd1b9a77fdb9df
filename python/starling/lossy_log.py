"""Keeps a process that serves a model alive when its log cannot be written, as on a full disk or a closed pipe."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, TextIO


class _LossyStream:
    """A text stream that ignores failed writes."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def lossy_stderr() -> Iterator[None]:
    """Ignores failed writes to `sys.stderr` inside the block."""
    original, lossy = sys.stderr, _LossyStream(sys.stderr)
    if original is not None and not isinstance(original, _LossyStream):
        sys.stderr = lossy
    try:
        yield
    finally:
        # A stream that the user's code has installed in the meantime stays.
        if sys.stderr is lossy:
            sys.stderr = original
