"""Explains how to install the optional dependencies of an integration."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def needs_extra(extra: str) -> Iterator[None]:
    """Adds the install command to the error of an import in the block."""
    try:
        yield
    except ModuleNotFoundError as error:
        text = f'`{error.name}` is not installed; in a clone of Starling, run: pip install "./python[{extra}]"'
        raise ModuleNotFoundError(text, name=error.name) from error
