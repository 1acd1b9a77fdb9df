"""Makes PyTorch's `DataLoader` work in a process that cannot open sockets.

A loader process returns each batch as the descriptor of a shared memory file, which `multiprocessing` normally sends
through a Unix socket. Under bubblewrap, the receiver opens the descriptor through the private `/proc` instead. Under
Landlock there is no private `/dev/shm`, so batches are loaded in the main process.
"""

from __future__ import annotations

import functools
import importlib.util
import multiprocessing
import os
import sys
import uuid
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from multiprocessing import resource_sharer
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

LOADER_MODULE = "torch.utils.data.dataloader"


def adapt_data_loaders(scratch: Path) -> None:
    """Call this before PyTorch is imported."""
    # The default from Python 3.14 on, a fork server, needs a socket.
    multiprocessing.context._default_context._default_context = multiprocessing.get_context("fork")  # type: ignore[attr-defined]
    try:
        multiprocessing.get_context("fork").Lock()
    except OSError:
        sys.meta_path.insert(0, _SingleProcessLoaders())
    else:
        _LinkedDescriptor.folder = scratch
        resource_sharer.DupFd = _LinkedDescriptor  # type: ignore[misc, assignment]


class _LinkedDescriptor:
    """A descriptor that another process opens through a link. Removing the link lets the sender close its copy."""

    folder: ClassVar[Path]
    _sent: ClassVar[dict[Path, int]] = {}

    def __init__(self, descriptor: int) -> None:
        for link in [link for link in list(self._sent) if not link.is_symlink()]:
            if (received := self._sent.pop(link, None)) is not None:
                os.close(received)
        self._link, copy = self.folder / f".descriptor-{uuid.uuid4().hex}", os.dup(descriptor)
        self._link.symlink_to(f"/proc/{os.getpid()}/fd/{copy}")
        self._sent[self._link] = copy

    def detach(self) -> int:
        try:
            return os.open(self._link, os.O_RDWR)
        finally:
            self._link.unlink()


class _SingleProcessLoaders:
    """An import hook that changes `DataLoader` once PyTorch has defined it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != LOADER_MODULE:
            return None
        sys.meta_path.remove(self)
        spec: Any = importlib.util.find_spec(name)
        execute = spec.loader.exec_module

        def execute_and_change(module: ModuleType) -> None:
            execute(module)
            _remove_workers(module.DataLoader)

        spec.loader.exec_module = execute_and_change
        return spec  # type: ignore[no-any-return]


def _remove_workers(loader_class: Any) -> None:
    initialise = loader_class.__init__

    @functools.wraps(initialise)
    def without_workers(self: Any, *args: Any, **kwargs: Any) -> None:
        initialise(self, *args, **kwargs)
        if self.num_workers:
            _report_once()
            vars(self).update(num_workers=0, timeout=0, prefetch_factor=None, persistent_workers=False)
            self.multiprocessing_context = None

    loader_class.__init__ = without_workers


@functools.cache
def _report_once() -> None:
    print("warning: `num_workers` is ignored under Landlock; install bubblewrap to load in parallel", file=sys.stderr)
