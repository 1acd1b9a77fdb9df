"""What the binary tells a model about the worker and the run that it serves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class RunContext(NamedTuple):
    """The `context` of a request. The defaults apply until a request has one."""

    # Both are `None` in a simulation.
    worker: str | None = None
    run: str | None = None
    # Whether the run is known to be a simulation in this process or in a pool of processes.
    simulated: bool = False
    # The round whose model a worker evaluates. A simulation evaluates the last round that it trained.
    evaluated_round: int | None = None
    # Why training metrics must stay at the site, or `None` if they may be sent.
    training_metrics_withheld: str | None = "no run has started"
    # Whether the algorithm only averages the sites' weights.
    only_averages: bool = True
    # The names of the run's buffers, or `None` until a model has fixed the run's tensors.
    buffers: Sequence[str] | None = None
    # Which of "privacy", "secure" and "gossip" the run uses, or `None` if that is unknown.
    features: Sequence[str] | None = None
    # The run's seed and `[local]` section.
    local_settings: Any = None
    # The keys of the worker's policy with these names. A simulation has no policy.
    min_records: int = 0
    rows_per_parameter: float | None = None
    # The worker's `secure.min_updates`.
    min_updates: int = 0

    def evaluation_minimum(self, examples: Sequence[int] | None) -> int:
        """Returns the records that a metric needs. Results for chosen `examples` are noised or stay at the site."""
        return self.min_records if examples is None else 0

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> RunContext:
        """Ignores unknown fields."""
        return cls(**{name: fields[name] for name in cls._fields if name in fields})
