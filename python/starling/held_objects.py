"""Finds the objects that a model holds in its attributes, such as a second estimator or a moving average."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from types import ModuleType
from typing import Any

# These limits bound the time for a model that also holds its data set.
OBJECTS_MAX, ITEMS_MAX = 20_000, 500


def held_objects(roots: Iterable[Any], leaves: tuple[type, ...] = ()) -> Iterator[Any]:
    """Yields the roots and their contents, nearest first. Instances of `leaves` are not searched."""
    pending, seen = deque(roots), set[int]()
    while pending and len(seen) < OBJECTS_MAX:
        value = pending.popleft()
        kind = type(value)  # `isinstance` fails for a dead weak proxy.
        if id(value) in seen or issubclass(kind, str | int | float | type | ModuleType):
            continue
        seen.add(id(value))
        yield value
        if issubclass(kind, dict):
            pending.extend(islice(dict.values(value), ITEMS_MAX))
        elif issubclass(kind, list | tuple | deque):
            pending.extend(islice(value, ITEMS_MAX))
        elif kind.__dictoffset__ and not issubclass(kind, leaves):
            pending.extend(getattr(value, "__dict__", {}).values())
