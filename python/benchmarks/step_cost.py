"""Compares the time of a training step through the binary with the same step in plain PyTorch.

With the binary on `PATH`, run `python python/benchmarks/step_cost.py`. Both run on one thread, and the plain steps are
timed before and after each federated round. A round lasts from its first request to the first request of the next
round, so it includes copying, aggregation and writing the new model to disk. Prints the median and the range of each
round's time divided by the mean of the two plain timings around it.
"""

from __future__ import annotations

import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import starling
from starling.torch import Torch

STEPS, ROUNDS, BATCH = 20, 11, 50


def lenet() -> nn.Module:
    """61,706 parameters."""
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )


def cnn() -> nn.Module:
    """1,663,370 parameters (McMahan et al. 2017)."""
    return nn.Sequential(
        *(nn.Conv2d(1, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10)),
    )


def wide() -> nn.Module:
    """25 million parameters, each used in only one multiplication per example. This is the worst case."""
    return nn.Sequential(
        *(nn.Flatten(), nn.Linear(784, 4600), nn.ReLU()),
        *(nn.Linear(4600, 4600), nn.ReLU(), nn.Linear(4600, 10)),
    )


def loss(model: nn.Module, batch: Any) -> Tensor:
    x, y = batch
    return F.cross_entropy(model(x), y)


class Timed(Torch):
    """A model that times each round, and repeats its steps in plain PyTorch between rounds."""

    def __init__(self, make: Callable[[], nn.Module]) -> None:
        torch.manual_seed(1)
        self.twin = make()
        self.pictures = torch.randn(BATCH * STEPS, 1, 28, 28), torch.randint(10, (BATCH * STEPS,))
        super().__init__(make(), loss, train=TensorDataset(*self.pictures))
        # Seconds for each round and for the plain steps before it. The plain steps also run after the last round.
        self.rounds: list[float] = []
        self.plain: list[float] = []
        self.began: float | None = None

    def batches(self, client: int | None, batches: list[list[int]], seed: int) -> None:
        if self.began is not None:
            self.rounds.append(time.perf_counter() - self.began)
        self.plain.append(self._plain(batches))
        self.began = time.perf_counter()
        super().batches(client, batches, seed)

    def ratios(self) -> list[float]:
        """Returns each round's time relative to the plain steps around it, except for the first (warm-up) round."""
        around = [(before + after) / 2 for before, after in itertools.pairwise(self.plain)]
        return [through / plain for through, plain in zip(self.rounds, around, strict=True)][1:]

    def _plain(self, batches: list[list[int]]) -> float:
        """Returns the seconds that the same steps take in plain PyTorch."""
        x, y = self.pictures
        optimizer = torch.optim.SGD(self.twin.parameters(), lr=0.01)
        began = time.perf_counter()
        for batch in batches:
            numbers = torch.tensor(batch)
            optimizer.zero_grad()
            loss(self.twin, (x[numbers], y[numbers])).backward()
            optimizer.step()
        return time.perf_counter() - began


def main() -> None:
    torch.set_num_threads(1)
    for make in (lenet, cnn, wide):
        model = Timed(make)
        with tempfile.TemporaryDirectory() as folder:
            run = Path(folder, "run.toml")
            run.write_text(
                f"name='cost'\nrounds={ROUNDS}\n[model]\nkind='external'\nname='cost'\n"
                f"[data.partition]\nkind='iid'\n[local]\nsteps={STEPS}\nbatch={BATCH}\nlr=0.01\n[evaluation]\nevery=0\n"
            )
            starling.simulate(model, run, clients=1, out=Path(folder, "out"), threads=1)
        ratios = sorted(model.ratios())
        middle, plain = statistics.median(ratios), 1e3 * statistics.median(model.plain) / STEPS
        print(f"{make.__name__:6} {plain:7.2f} ms a step in PyTorch, through the program {middle:.3f} x", end=" ")
        print(f"({ratios[0]:.2f} to {ratios[-1]:.2f})", flush=True)


if __name__ == "__main__":
    sys.exit(main())
