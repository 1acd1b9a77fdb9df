"""Serves a `@live` server step in a subprocess of the coordinator or the simulator.

`python -m starling.rule serve FILE.py:CLASS` receives requests on its standard input, and the vectors are in shared
memory. The process is stateless: the binary stores what `apply` returns. If the process dies, the binary restarts it
and repeats the request.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, NoReturn, TypeVar

from starling.lossy_log import lossy_stderr
from starling.rule.compiler import LIVE, Rule, source_digest
from starling.rule.formula import RuleError
from starling.rule.noise import IN_LIVE_STEP
from starling.wire import Connection, Json

Method = TypeVar("Method", bound=Callable[..., Mapping[str, Any]])


def live(*vectors: str) -> Callable[[Method], Method]:
    """Marks an `apply` method that runs in Python on NumPy arrays instead of being traced.

    Use it for a server step that formulas cannot express, such as a matrix decomposition or a solver. The method runs
    in a subprocess of the coordinator, which needs a `[algorithms.NAME]` table in its configuration. It must not modify
    `self`.

    Args:
        *vectors: The names of the server vectors that `apply` returns in addition to `w`.

    Returns:
        A decorator for `apply`.

    Raises:
        RuleError: If a name is not a string, for example because `@live` was written without parentheses.

    Example:
        >>> import numpy as np
        >>> from starling.rule import Rule, live
        >>> class ClippedStep(Rule):
        ...     @live()
        ...     def apply(self, server, mean, round):
        ...         limit = np.quantile(np.abs(mean.delta), 0.99)
        ...         return {"w": server.w + mean.delta.clip(-limit, limit)}
    """

    def mark(apply: Method) -> Method:
        setattr(apply, LIVE, vectors)
        return apply

    if any(not isinstance(name, str) for name in vectors):
        raise RuleError("write `@live()`, with the names of the vectors that `apply` returns in addition to `w`")
    return mark


def serve(rule: Rule, connection: Connection) -> None:
    """Serves requests until the binary disconnects."""
    parts: dict[str, Any] = {}
    ours = source_digest(rule)
    while (request := connection.receive()) is not None:
        match request.get("ask"):
            case "memory":
                parts = _map_vectors(request, connection)
                connection.send({})
            case "apply" if request.get("code") not in (None, ours):
                name = type(rule).__name__
                text = f"the run was made with another version of `{name}` than its process has; use the same file"
                connection.send({"error": {"kind": "rule", "text": text}})
            case "apply":
                connection.send(_handle(rule, request, parts))
            case "close":
                return
            case other:
                connection.send({"error": {"kind": "unsupported", "text": f"unknown request `{other}`"}})


def _map_vectors(request: Json, connection: Connection) -> dict[str, Any]:
    import numpy as np  # Imported here because traced rules do not need NumPy.

    memory = connection.map_file(request["bytes"])
    return {name: np.frombuffer(memory, np.float32, scalars, at) for name, (at, scalars) in request["parts"].items()}


def _handle(rule: Rule, request: Json, parts: Mapping[str, Any]) -> Json:
    token = IN_LIVE_STEP.set(True)
    try:
        _apply(rule, request, parts)
    except RuleError as error:
        return {"error": {"kind": "rule", "text": str(error)}}
    except Exception as error:
        traceback.print_exc()
        return {"error": {"kind": "rule", "text": f"`apply` failed: {type(error).__name__}: {error}"}}
    finally:
        IN_LIVE_STEP.reset(token)
    return {}


class _LiveRound(SimpleNamespace):
    """The `round` argument of a `@live` step."""

    @property
    def number(self) -> NoReturn:
        raise RuleError("`round.number` is only for formulas; a `@live` step can count its calls in a server vector")


def _apply(rule: Rule, request: Json, parts: Mapping[str, Any]) -> None:
    import numpy as np

    vars(rule).update(request["keys"])
    before = dict(vars(rule))
    groups: dict[str, dict[str, Any]] = {"server": {}, "mean": {}}
    for part, vector in parts.items():
        of, name = part.split(".", 1)
        groups[of][name] = vector
    server, mean = (SimpleNamespace(**group) for group in groups.values())
    moved = rule.apply(server, mean, _LiveRound(**request["round"]))
    now = vars(rule)
    if now.keys() != before.keys() or any(now[name] is not before[name] for name in now):
        raise RuleError("`apply` changed `self`, which would be lost in a restart; return the state as a vector")
    if moved.keys() != groups["server"].keys():
        wanted, got = sorted(groups["server"]), sorted(moved)
        raise RuleError(f"`apply` returns {', '.join(got) or 'nothing'}, expected {', '.join(wanted)}")
    made = {name: np.asarray(vector, np.float32) for name, vector in moved.items()}
    for name, vector in made.items():
        there = groups["server"][name]
        if vector.shape != there.shape:
            raise RuleError(f"`apply` returns `{name}` with shape {vector.shape}, expected {there.shape}")
        if not np.isfinite(vector).all():
            raise RuleError(f"`apply` returns `{name}` with numbers that are not finite")
    # A result may be a view of an input, so copy all results before overwriting any input.
    copies = {name: vector.copy() for name, vector in made.items()}
    for name, vector in copies.items():
        groups["server"][name][:] = vector


def main(rule: Any) -> int:
    """Runs `python -m starling.rule serve` and returns its exit code."""
    from starling.launcher import inherited_connection

    if not isinstance(rule, Rule) or not hasattr(type(rule).apply, LIVE):
        print(f"`{type(rule).__name__}.apply` is not decorated with `@live`, so it needs no process", file=sys.stderr)
        return 2
    connection = inherited_connection()
    if connection is None:
        print("`serve` must be started by a coordinator; add [algorithms.NAME] to its configuration", file=sys.stderr)
        return 2
    os.dup2(2, 1)  # Keeps the rule's output out of the results of `simulate --json`.
    with lossy_stderr():
        serve(rule, connection)
    return 0
