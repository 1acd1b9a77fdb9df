"""Reads the metrics of a simulation and plots curves as SVG.

Only the standard library is used, because training servers often have no plotting library.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from xml.sax.saxutils import escape

# The metrics of one round, by name.
Round = dict[str, float]
# Size and margins of a plot, in pixels.
WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 640, 280, 56, 150, 30, 34
# The Okabe-Ito palette, which is safe for colour-blind readers.
COLOURS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000"]
TICKS = 5


def read_rounds(out: str | os.PathLike[str]) -> list[Round]:
    """Reads the per-round metrics of a simulation.

    Args:
        out: The simulation's output directory.

    Returns:
        One dictionary per round with `round` (from 0), `train_loss`, `loss` and the metrics from `measure`. Metrics
        that were not measured are absent. The list is empty for a sweep, which has a subdirectory for each trial.
    """
    file = Path(out, "metrics.jsonl")
    if not file.exists():
        return []
    with file.open(encoding="utf-8") as lines:
        return [_flatten_metrics(json.loads(line)) for line in lines]


def plot(file: str | os.PathLike[str], curves: Mapping[str, Sequence[float]], *, title: str = "", x: str = "") -> None:
    """Writes a line chart to an SVG file.

    Args:
        file: The path of the file to write.
        curves: The y values of each curve, by label. The x value is the index. Non-finite values are skipped.
        title: The title of the chart.
        x: The label of the x axis.

    Raises:
        ValueError: If no curve has a finite value.

    Example:
        >>> import starling
        >>> starling.plot("loss.svg", {"FedAvg": [2.3, 1.1, 0.7], "SCAFFOLD": [2.3, 0.9, 0.5]}, x="round")
    """
    known = [value for curve in curves.values() for value in curve if math.isfinite(value)]
    if not known:
        raise ValueError("there is nothing to draw: expected at least one curve with a finite value")
    steps = _ticks(min(known), max(known))
    low, high = min(steps[0], *known), max(steps[-1], *known)
    longest = max(len(curve) for curve in curves.values())
    right, bottom = WIDTH - RIGHT, HEIGHT - BOTTOM

    def x_pixel(at: float) -> float:
        return LEFT + at / max(longest - 1, 1) * (right - LEFT)

    def y_pixel(value: float) -> float:
        return bottom - (value - low) / (high - low) * (bottom - TOP)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" '
        'font-size="12" fill="#3c4048">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>',
        _text(LEFT, 18, title, size=14),
        _text((LEFT + right) / 2, HEIGHT - 6, x, anchor="middle"),
    ]
    for step in steps:
        parts.append(f'<path d="M{LEFT} {y_pixel(step):.1f}H{right}" stroke="#e2e4e8"/>')
        parts.append(_text(LEFT - 6, y_pixel(step) + 4, f"{step:g}", anchor="end"))
    for at in _ticks(0, longest - 1) if longest > 1 else []:
        if at == int(at) and at < longest:
            parts.append(_text(x_pixel(at), bottom + 15, f"{at:g}", anchor="middle"))
    names = []
    for number, (name, curve) in enumerate(curves.items()):
        colour = COLOURS[number % len(COLOURS)]
        places = [(x_pixel(at), y_pixel(value)) for at, value in enumerate(curve) if math.isfinite(value)]
        points = " ".join(f"{left:.1f},{top:.1f}" for left, top in places)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        names.append((places[-1][1] if places else TOP, name, colour))
    lowest = -math.inf
    for top, name, colour in sorted(names):  # Moves labels down so that they do not overlap.
        lowest = max(top + 4, lowest + 14)
        parts.append(_text(right + 8, lowest, name, colour=colour))
    Path(file).write_text("\n".join([*filter(None, parts), "</svg>\n"]), encoding="utf-8")


def _flatten_metrics(line: Mapping[str, object]) -> Round:
    """Converts one record of `metrics.jsonl` to a flat dictionary with the metric names of the Python API."""
    named = line.get("eval_metrics")
    found = {
        "round": line["round"],
        "train_loss": line.get("train_loss"),
        "loss": line.get("eval_loss"),
        "accuracy": line.get("eval_accuracy"),
        **(named if isinstance(named, dict) else {}),
    }
    return {name: value for name, value in found.items() if isinstance(value, int | float)}


def _ticks(low: float, high: float) -> list[float]:
    """Returns about `TICKS` evenly spaced round numbers that cover a range."""
    span = high - low or abs(high) or 1.0
    power = 10.0 ** math.floor(math.log10(span / TICKS))
    step = next(power * factor for factor in (1, 2, 5, 10) if span / (power * factor) <= TICKS)
    first, last = math.floor(low / step), math.ceil(high / step)
    return [round(number * step, 12) for number in range(first, max(last, first + 1) + 1)]


def _text(x: float, y: float, text: str, *, anchor: str = "start", colour: str = "", size: int = 0) -> str:
    if not text:
        return ""
    more = (f' text-anchor="{anchor}"' if anchor != "start" else "") + (f' fill="{colour}"' if colour else "")
    more += f' font-size="{size}"' if size else ""
    return f'<text x="{x:.0f}" y="{y:.0f}"{more}>{escape(text)}</text>'
