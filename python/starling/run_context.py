"""What the binary tells a model about the worker and the run that it serves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class RunContext(NamedTuple):
    """The `context` of a request. The defaults apply with an older binary, which sends none."""

    # Both are `None` in a simulation.
    worker: str | None = None
    run: str | None = None
    # The round whose model a worker evaluates. A simulation evaluates the last round that it trained.
    evaluated_round: int | None = None
    # Why training metrics must stay at the site, or `None` if they may be sent.
    training_metrics_withheld: str | None = "the `starling` binary is older than the Python package"
    # Whether the algorithm only averages the sites' weights.
    only_averages: bool = True
    # The names of the run's buffers, or `None` until a model has fixed the run's tensors.
    buffers: Sequence[str] | None = None

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> RunContext:
        """Ignores the fields of a newer binary."""
        return cls(**{name: fields[name] for name in cls._fields if name in fields})
