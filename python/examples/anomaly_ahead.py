"""Early warning of machine failures, trained only on normal data.

Paper: the first half of RED-F (arXiv 2511.20044).
Data: synthetic pumps with four sensors. Each of four plants has a different cycle. A rubbing fault appears as a faint
vibration before it causes damage.
Use case: factories, which each see too few failures and do not share their sensor data.
"""

from functools import cache

import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import TensorDataset

from side_by_side import compare
from starling.torch import Torch

PLANTS, SENSORS, PAST, NOISE, RUB = 4, 4, 48, 0.5, 0.5


@cache
def pumps(plant, windows, seed, are_failing):
    """Generates sensor windows of `PAST` steps, each labelled with whether the pump is about to fail."""
    draw = torch.Generator().manual_seed(1000 * plant + seed)
    time = torch.arange(PAST)[:, None] + 1000 * torch.rand(windows, 1, 1, generator=draw)
    shape, phase = torch.rand(2, 2, SENSORS, generator=torch.Generator().manual_seed(plant))
    cycle = 2 * torch.pi * time / [12, 16, 20, 24][plant]
    x = sum((0.5 + shape[k]) * ((k + 1) * cycle + 6.28 * phase[k]).sin() for k in range(2))
    is_late = torch.arange(windows) % 2 == 1 if are_failing else torch.zeros(windows, dtype=torch.bool)
    begin = -PAST * torch.rand(windows, 1, 1, generator=draw)
    growth = ((torch.arange(PAST)[:, None] - begin) / PAST).clamp(0, 1)
    rub = RUB * growth * (2 * torch.pi * time / 9).sin() * torch.randn(windows, 1, SENSORS, generator=draw)
    x = x + is_late[:, None, None] * rub + NOISE * torch.randn(x.shape, generator=draw)
    return TensorDataset(x, is_late)


class Autoencoder(nn.Module):
    """A linear autoencoder. Abnormal windows do not fit the bottleneck, so the reconstruction error is the score."""

    def __init__(self, width):
        super().__init__()
        size = PAST * SENSORS
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(size, width), nn.Linear(width, size))

    def forward(self, x):
        return (self.layers(x) - x.flatten(1)).square().mean(1)


MODELS = {"of 12 numbers": lambda: Autoencoder(12), "of 24 numbers": lambda: Autoencoder(24)}


def loss(model, batch):
    return model(batch[0]).mean()


def measure(model, batch):
    """Returns one plant's area under the ROC curve. The federation reports the mean over plants."""
    x, is_late = batch
    return {"auc": (roc_auc_score(is_late, model(x)), 1)}


if __name__ == "__main__":
    model = Torch(
        lambda options: MODELS[options["kind"]](),
        loss,
        train=lambda plant: pumps(plant, 800, 1, are_failing=False),
        test=lambda plant: pumps(plant, 256, 2, are_failing=True),
        measure=measure,
        test_batch=256,  # Each plant's test set is one batch, so that its AUC is exact.
    )
    test = [pumps(plant, 256, 2, are_failing=True).tensors for plant in range(PLANTS)]
    largest = sum(roc_auc_score(is_late, x.abs().amax((1, 2))) for x, is_late in test) / PLANTS
    auc = compare(model, MODELS, __file__, "auc", best=max, known={"largest value": largest})
    assert auc["of 24 numbers"] > auc["largest value"] + 0.1
