"""Shared code of the forecasting examples: real and synthetic multivariate time series, and baselines."""

import csv
from functools import cache, partial
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from starling.torch import Torch

PAST, AHEAD, SERIES = 96, 24, 4
AIRPORTS = ["EWR", "JFK", "LGA"]


@cache
def weather(airport, is_held_out):
    """Loads temperature, dew point, pressure and wind at one airport. Missing values are forward-filled."""
    with open(Path(__file__).parent / f"weather/{AIRPORTS[airport]}.csv", encoding="utf-8") as file:
        rows, last = [], [0.0] * SERIES
        for row in list(csv.reader(file))[1:]:
            last = [float(text) if text else old for text, old in zip(row, last, strict=True)]
            rows.append(last)
    return windows(torch.tensor(rows), is_held_out)


@cache
def sales(chain, is_held_out):
    """Generates half a year of shop sales, and demand at warehouse, plant and supplier, each 5 to 8 hours later."""
    draw = torch.Generator().manual_seed(chain)
    shops = torch.zeros(4380)
    for hour, news in enumerate(torch.randn(len(shops) - 1, generator=draw), 1):
        shops[hour] = 0.9 * shops[hour - 1] + 0.44 * news
    felt = torch.stack([shops.roll(step * (5 + chain)) for step in range(SERIES)], 1)[100:]
    return windows(felt + 0.2 * torch.randn(felt.shape, generator=draw), is_held_out)


def windows(values, is_held_out):
    """Returns standardised input `[PAST, SERIES]` and target `[AHEAD, SERIES]` pairs. The last quarter is held out."""
    cut = len(values) * 3 // 4
    values = (values - values[:cut].mean(0)) / values[:cut].std(0)
    pairs = (values[cut:] if is_held_out else values[:cut]).unfold(0, PAST + AHEAD, 5).transpose(1, 2)
    return TensorDataset(pairs[:, :PAST], pairs[:, PAST:])


class Linear(nn.Module):
    """Baseline: one linear map shared by all series, applied to their differences from the last value."""

    def __init__(self):
        super().__init__()
        self.map = nn.Linear(PAST, AHEAD)

    def forward(self, x):
        return x[:, -1:] + self.map((x - x[:, -1:]).transpose(1, 2)).transpose(1, 2)


def loss(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def measure(model, batch):
    return {"mse": (F.mse_loss(model(batch[0]), batch[1], reduction="sum"), batch[1].numel())}


def forecaster(models, data, loss=loss):
    """Wraps the model that the run's option `kind` selects, together with each site's data."""
    train, test = partial(data, is_held_out=False), partial(data, is_held_out=True)
    return Torch(lambda options: models[options["kind"]](), loss, train, test, measure)


def last_value_error(data, sites):
    """Baseline: returns the mean squared error of repeating the last observed value."""
    test = [data(site, is_held_out=True)[:] for site in range(sites)]
    past, after = (torch.cat(part) for part in zip(*test, strict=True))
    return F.mse_loss(past[:, -1:].expand_as(after), after).item()
