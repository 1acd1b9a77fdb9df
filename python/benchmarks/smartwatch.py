"""The smartwatch recordings in the `seglearn` package, as features of two-second windows.

Ten people performed seven shoulder exercises with each arm (Burns et al., arXiv 1802.01489). The package, which
includes the recordings, has the BSD 3-clause licence. Install it with `pip install seglearn`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib.metadata import distribution
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

PEOPLE, CLASSES = 10, 7
# Samples per window, at 50 Hz. Windows do not overlap.
WINDOW = 100
# Features per sensor.
FEATURES = 18
# Each recording is split by time.
SPLITS = {"train": (0.0, 0.6), "validation": (0.6, 0.75), "test": (0.75, 1.0)}


class Windows(NamedTuple):
    accelerometer: torch.Tensor
    gyroscope: torch.Tensor
    labels: torch.Tensor


@cache
def _recordings() -> Any:
    file = distribution("seglearn").locate_file("seglearn/data/watch_dataset.npy")
    return np.load(str(file), allow_pickle=True).item()


def _features(windows: NDArray[np.float64]) -> torch.Tensor:
    """Summarises three axes. The fixed `arcsinh` replaces a standardisation, which would need pooled statistics."""
    centred, spread = windows - windows.mean(1, keepdims=True), windows.std(1)
    correlations = (centred * np.roll(centred, 1, axis=2)).mean(1) / (spread * np.roll(spread, 1, axis=1))
    roughness = 10 * np.abs(np.diff(windows, axis=1)).mean(1)
    parts = [windows.mean(1), spread, windows.min(1), windows.max(1), roughness, correlations]
    return torch.tensor(np.arcsinh(np.concatenate(parts, axis=1)), dtype=torch.float32)


@cache
def windows(person: int, split: str) -> Windows:
    """Returns the windows of a person, numbered from 0, in one split."""
    data, found, labels = _recordings(), [], []
    for signal, label, subject in zip(data["X"], data["y"], data["subject"], strict=True):
        if subject == person + 1:
            count = len(signal) // WINDOW
            first, last = (round(count * fraction) for fraction in SPLITS[split])
            found.append(signal[first * WINDOW : last * WINDOW].reshape(-1, WINDOW, 6))
            labels += [int(label)] * (last - first)
    stacked = np.concatenate(found)
    return Windows(_features(stacked[..., :3]), _features(stacked[..., 3:]), torch.tensor(labels))


def pooled(people: Sequence[int], split: str) -> Windows:
    """Returns the windows of several people."""
    return Windows(*map(torch.cat, zip(*(windows(person, split) for person in people), strict=True)))


def shuffled_people(seed: int) -> list[int]:
    """Returns the people in the order in which a seed assigns their roles."""
    return [int(person) for person in np.random.default_rng(seed).permutation(PEOPLE)]
