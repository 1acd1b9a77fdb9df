"""Combines the results of a script's own evaluation on several ranks, so that each held-out record counts once."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from starling.metric_encoding import encode_metrics
from starling.model import Failure, Metric
from starling.scores import Omitted, Scores, SiteMean
from starling.torch.metrics import MetricSums

Metrics = Mapping[str, Metric]


class UncoveredRecords(Failure):
    """The ranks' results do not cover each held-out record once. Every rank raises it, and rank 0 reports it."""


def combine_ranks(by_rank: Sequence[Metrics], records: int) -> Metrics:
    """Returns the metrics of all `records`, whether the ranks have divided them or have each evaluated all of them.

    A metric may count pixels or tokens, so one that counts records decides for all.
    """
    counts = [[_count(metrics.get(name)) for metrics in by_rank] for name in by_rank[0]]
    if any(sum(each) == records for each in counts):
        sums = MetricSums()
        for metrics in by_rank:
            sums.add(metrics)
        return sums.metrics()
    if not counts or any(each[0] == records for each in counts):
        return by_rank[0]
    padded = range(records + 1, records + len(by_rank))
    if any(each[0] in padded or sum(each) in padded for each in counts):
        problem = "some records count twice, as when `DistributedSampler` pads its parts"
    elif all(_is_close(encode_metrics(by_rank[0]), encode_metrics(metrics)) for metrics in by_rank):
        return by_rank[0]
    else:
        problem = "their results differ, and no metric shows that they have divided the records"
    covered = ", ".join(f"{count:g} on rank {rank}" for rank, count in enumerate(counts[0]))
    raise UncoveredRecords(
        f"the ranks' evaluations do not cover the {records} held-out records once (`{next(iter(by_rank[0]))}` counts "
        f"{covered}): {problem}; evaluate all records on every rank, or `range(rank, records, world_size)` with a "
        "metric that counts records",
        "model",
    )


def _count(metric: Metric | None) -> float:
    if metric is None or isinstance(metric, Omitted):
        return 0
    if isinstance(metric, Scores):
        return metric.rows
    return metric.count if isinstance(metric, SiteMean) else metric[1]


def _is_close(one: object, other: object) -> bool:
    """Compares JSON values. The ranks' devices may round differently."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_is_close(one[key], other[key]) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_is_close, one, other))
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=1e-5)
    return one == other
