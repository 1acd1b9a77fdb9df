"""Temporary changes to the objects of a training framework."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def override_attributes(owner: Any, **attributes: Any) -> Iterator[None]:
    """Sets attributes of one object for the duration of the block. They may hide methods of its class."""
    previous = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    vars(owner).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            vars(owner).pop(name, None)
        vars(owner).update(previous)
