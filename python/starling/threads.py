"""Applies a worker's `threads` setting to PyTorch, without importing it for a model that does not use it."""

from __future__ import annotations

import sys


class TorchThreads:
    """Sets PyTorch's number of compute threads, and restores the script's own number afterwards."""

    def __init__(self) -> None:
        self._own: int | None = None

    def set(self, threads: int) -> None:
        """Uses this number of threads. 0 leaves the number unchanged."""
        if threads and (torch := sys.modules.get("torch")):
            self._own = self._own or torch.get_num_threads()
            torch.set_num_threads(threads)

    def restore(self) -> None:
        """Returns to the number before the first `set`."""
        if self._own is not None:
            sys.modules["torch"].set_num_threads(self._own)
            self._own = None
