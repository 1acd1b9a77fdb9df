"""Saves and restores a trainer's callbacks, so that each run and each simulated client has its own state.

Few callbacks implement `state_dict`, so their attributes are saved as well. The callback objects stay the same, because
the script may hold references to them.
"""

from __future__ import annotations

import uuid
from collections import deque
from collections.abc import Iterable
from enum import Enum
from numbers import Number
from typing import Any

from torch import Tensor, nn

from starling.torch.trainer_callbacks import has_client_state, is_stock


class CallbackState:
    """The state of all callbacks of one trainer, for `LoopState`, which serialises it."""

    def __init__(self, callbacks: Iterable[Any], module: nn.Module) -> None:
        self._callbacks = [callback for callback in callbacks if has_client_state(callback)]
        self._module = module
        # Attributes that cannot be serialised, such as open files, stay here under the key of their client.
        self._objects: dict[tuple[str, int], dict[str, Any]] = {}
        self._key = ""

    def begin_round(self) -> None:
        """Separates the current client from the initial state, which all clients start from."""
        self._key = self._key or uuid.uuid4().hex

    def state_dict(self) -> dict[str, Any]:
        return {"key": self._key, "callbacks": [self._save(*entry) for entry in enumerate(self._callbacks)]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._key = state["key"]
        for index, (callback, saved) in enumerate(zip(self._callbacks, state["callbacks"], strict=True)):
            attributes = vars(callback)
            if (objects := self._objects.get((self._key, index))) is not None:  # A restarted process has none.
                for name in attributes.keys() - saved["data"].keys():
                    del attributes[name]
                attributes.update(objects)
            for name, value in saved["data"].items():
                # An unchanged container stays, because the script may hold a reference to it.
                if name not in attributes or not _is_equal(attributes[name], value):
                    attributes[name] = value
            for name, weights in saved["modules"].items():
                if isinstance(attributes.get(name), nn.Module):
                    attributes[name].load_state_dict(weights)
            if saved["declared"]:
                callback.load_state_dict(saved["declared"])

    def _save(self, index: int, callback: Any) -> dict[str, Any]:
        data = {name: value for name, value in vars(callback).items() if _is_data(value)}
        objects = {name: value for name, value in vars(callback).items() if name not in data}
        # A container that fills with such objects later is data at first, so each client gets its own.
        self._objects[self._key, index] = objects
        modules = {name: value.state_dict() for name, value in objects.items() if self._is_other_model(value)}
        declares = any("load_state_dict" in vars(kind) and not is_stock(kind) for kind in type(callback).__mro__)
        has_started = bool(self._key)  # `state_dict` may need attributes that `setup` creates.
        try:
            declared = callback.state_dict() if declares else None
        except (AttributeError, TypeError):
            if has_started:
                raise
            declared = None
        return {"data": data, "modules": modules, "declared": declared}

    def _is_other_model(self, value: Any) -> bool:
        """Returns whether a value is a module apart from the trained one, such as a reference model."""
        return isinstance(value, nn.Module) and set(value.modules()).isdisjoint(self._module.modules())


def _is_data(value: Any, depth: int = 0) -> bool:
    """Returns whether a serialised copy can replace the value. The depth limit excludes cyclic containers."""
    kind = type(value)
    if kind.__module__ in ("builtins", "collections") and isinstance(value, dict | list | tuple | set | deque):
        factory = getattr(value, "default_factory", None)
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth < 8 and isinstance(factory, type | None) and all(_is_data(item, depth + 1) for item in items)
    if isinstance(value, Tensor):
        return kind is Tensor and not value.requires_grad
    is_scalar = isinstance(value, Number | str | bytes | Enum | None) and "<locals>" not in kind.__qualname__
    return is_scalar or kind.__module__.partition(".")[0] in ("numpy", "random", "torchmetrics")


def _is_equal(first: Any, second: Any) -> bool:
    try:
        return type(first) is type(second) and (first == second) is True
    except (RuntimeError, ValueError):  # The containers hold arrays.
        return False
