"""Keeps the metrics that a NumPy or Flower model measured in training until their round is evaluated."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any

from starling.model import Metric
from starling.run_context import RunContext
from starling.scores import Omitted, SiteMean

PREFIX = "train_"
# A worker may train in other runs, or in the next round, before it evaluates.
ROUNDS_KEPT = 64


class TrainingMetrics:
    """The training metrics of recent rounds. `warn` receives a message about each metric that is not reported."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        # By run and round, oldest first, and then by client.
        self._rounds: dict[tuple[str | None, int | None], dict[int, dict[str, Metric]]] = {}

    def record(
        self, run: RunContext, round: int, client: int, metrics: Mapping[str, Any], *, records: int, held_out: int
    ) -> None:
        """Keeps what may be sent. `records` becomes each metric's count, which the site's policy checks."""
        named = flatten_values(metrics, PREFIX)
        reason = run.training_metrics_withheld
        if reason is None and not held_out:
            reason = "they are sent with the site's evaluation, and the site has no held-out data"
        if reason is not None and named:
            self._warn(f"the training metrics {quote_names(named)} are not reported, because {reason}")
            named = {}
        self._rounds.setdefault((run.run, round), {})[client] = {
            name: value if isinstance(value, Omitted) else SiteMean(value, records) for name, value in named.items()
        }
        if len(self._rounds) > (1 if run.worker is None else ROUNDS_KEPT):
            del self._rounds[next(iter(self._rounds))]

    def add_to(self, held_out: Mapping[str, Metric], run: RunContext, client: int) -> Mapping[str, Metric]:
        """Adds the client's training metrics to its evaluation, if it trained in the evaluated round."""
        if run.training_metrics_withheld is not None or not self._rounds:
            return held_out
        key = next(reversed(self._rounds)) if run.worker is None else (run.run, run.evaluated_round)
        trained = self._rounds.get(key, {}).get(client, {})
        if taken := {name: value for name, value in trained.items() if name in held_out}:
            self._warn(f"the training metrics {quote_names(taken)} are not reported, because `evaluate` uses the names")
        return {**trained, **held_out}


def flatten_values(metrics: Mapping[str, Any], prefix: str = "") -> dict[str, float | Omitted]:
    """Gives each number a valid name that starts with `prefix`. A list becomes `NAME/0`, `NAME/1` and so on."""
    flat: dict[str, float | Omitted] = {}

    def add(name: str, value: Any) -> None:
        value = value.tolist() if hasattr(value, "tolist") else value
        if isinstance(value, list | tuple) and value:
            for index, item in enumerate(value):
                add(f"{name}/{index}", item)
        elif name in flat:
            flat[name] = Omitted("two metrics get this name; rename one of them")
        elif isinstance(value, Real):
            flat[name] = float(value)
        else:
            flat[name] = Omitted(f"it is a `{type(value).__name__}`; expected a number or a non-empty list of numbers")

    for name, value in metrics.items():
        add(prefix + re.sub(r"[^A-Za-z0-9_./-]", "_", str(name)).removeprefix(prefix), value)
    return flat


def quote_names(metrics: Mapping[str, object]) -> str:
    """Lists names for a message."""
    return ", ".join(f"`{name}`" for name in metrics)
