"""Gives each simulated client its own values of the attributes that a `LightningModule` assigns during training."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

_ABSENT = object()


class ModuleAttributes:
    """Switches attributes by reference. Nothing is copied, because an attribute may hold data or the script's log."""

    def __init__(self, module: nn.Module, ignored: Collection[str], warn: Callable[[str], None]) -> None:
        self._module, self._ignored, self._warn = module, ignored, warn
        # The value of each attribute before training first assigned it, and the values that each client assigned.
        self._initial: dict[str, Any] = {}
        self._assigned: dict[int, dict[str, Any]] = {}
        self._last: dict[str, Any] = {}

    def reset(self) -> None:
        """Starts a run from the initial values, except for those that the script has set since the last round."""
        now = self._read()
        self._write({name: x for name, x in self._initial.items() if now.get(name) is self._last.get(name)})
        self._initial, self._assigned, self._last = {}, {}, {}

    @contextmanager
    def selected(self, client: int) -> Iterator[None]:
        """Applies a client's values, and records those that the block assigns."""
        assigned = self._assigned.setdefault(client, {})
        self._write(self._initial | assigned)
        before = self._read()
        shared = {name: _contents(value) for name, value in before.items() if name not in assigned}
        yield
        self._last = self._read()
        for name in before | self._last:
            old, new = before.get(name, _ABSENT), self._last.get(name, _ABSENT)
            # A container that was filled and then replaced, as for a batch's outputs, must not reach the next client.
            is_spent = name in shared and _contents(old) != shared[name]
            if new is not old and not is_spent:
                self._initial.setdefault(name, old)
                assigned[name] = new
            elif is_spent and len(self._assigned) > 1 and _contents(new) != shared[name]:
                self._warn(
                    f"all simulated clients share the module's `{name}`, which training changes in place; "
                    "if it affects the results, keep it in a callback, which has a separate state for each client"
                )

    def _read(self) -> dict[str, Any]:
        return {name: x for name, x in vars(self._module).items() if name not in self._ignored and not callable(x)}

    def _write(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            if value is _ABSENT:
                vars(self._module).pop(name, None)
            else:
                vars(self._module)[name] = value


def _contents(value: Any) -> object:
    """Returns a value that changes if a tensor or a container is changed in place."""
    if isinstance(value, Tensor):
        return None if value.is_inference() else value._version
    items = list(value.values()) if isinstance(value, dict) else value
    if isinstance(items, list | set | deque):
        return [item if isinstance(item, int | float | str) else id(item) for item in items]
    return None
