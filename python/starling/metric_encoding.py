"""Encodes the metrics of an evaluation for the `starling` binary, which computes all figures from scores."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from starling.model import Failure, Metric
from starling.scores import Omitted, Scores, SiteMean


def encode_metrics(metrics: Mapping[str, Metric]) -> dict[str, Any]:
    """Returns the answer to an `evaluate` request."""
    sums: dict[str, list[Any]] = {}
    extras: dict[str, Any] = {"scores": {}, "site_means": [], "omitted": {}}
    for name, metric in metrics.items():
        value = metric._encode() if isinstance(metric, Scores) else metric
        if isinstance(value, SiteMean):
            extras["site_means"].append(name)
            value = float(value.value) * value.count, value.count
        if isinstance(value, Omitted):
            extras["omitted"][name] = "unsupported"
            _warn_once(f"the metric `{name}` is left out: {value.reason}")
        elif isinstance(value, dict):
            extras["scores"][name] = value
        elif hasattr(value, "__len__") and len(value) in (2, 3):
            sums[name] = [*(float(part) if math.isfinite(part) else None for part in value[:2]), *value[2:]]
        else:
            raise Failure("each metric must be `(sum, count)`, `Scores` or `SiteMean`", "model")
    return {"metrics": sums, **({"extras": extras} if any(extras.values()) else {})}


@lru_cache(maxsize=1024)
def _warn_once(text: str) -> None:
    print(f"starling: {text}", file=sys.stderr)
