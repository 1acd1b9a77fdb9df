"""Identifies the code of a model that a site installed itself, so that a run can show whether sites differ."""

from __future__ import annotations

import functools
import hashlib
import sys
import sysconfig
from pathlib import Path
from types import ModuleType


@functools.cache
def code_digest() -> str | None:
    """Returns the SHA-256 of the main script and of the imported modules that are not part of an installed package.

    Folders, the script's file name and line endings do not count. Returns `None` if there is no such file.
    """
    sources = sorted(filter(None, {_source(name, module) for name, module in list(sys.modules.items())}))
    return hashlib.sha256("\n".join(sources).encode()).hexdigest() if sources else None


def _source(name: str, module: object) -> str | None:
    """Returns the name and the hash of a module, or `None` if it is a library."""
    # `getattr` could import a lazy module, and some objects only claim to be modules.
    file = object.__getattribute__(module, "__dict__").get("__file__") if issubclass(type(module), ModuleType) else None
    if not isinstance(file, str) or not file.endswith(".py") or name.partition(".")[0] in _IGNORED:
        return None
    path = Path(file)
    if name != "__main__" and (_PACKAGE_FOLDERS.intersection(path.parts) or file.startswith(_STANDARD_LIBRARY)):
        return None
    # PyTorch imports code that it generates in a temporary folder.
    if name.startswith("_") and name != "__main__":
        return None
    try:
        text = path.read_bytes().replace(b"\r\n", b"\n")
    except OSError:
        return None
    return f"{name} {hashlib.sha256(text).hexdigest()}"


_IGNORED = {"starling", "sitecustomize", "usercustomize"}
_PACKAGE_FOLDERS = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
