"""In-context forecasting at a site that took no part in training, using examples from its own history.

Paper: ICTSP (arXiv 2405.14982), its central mechanism.
Data: synthetic loads of cold stores whose compressors run in cycles. Periods and shapes differ between operators.
Use case: a site that joins late or has too little data to train. It receives the model and uploads nothing.
"""

from functools import cache, partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import starling
from side_by_side import show, side_by_side
from starling.torch import Torch, load

HISTORY, PAST, AHEAD, STRIDE, WIDTH, SITES = 144, 16, 8, 4, 64, 4


@cache
def store(site, examples, seed):
    """Generates `HISTORY` steps of load and the next `AHEAD` steps. The last site's periods occur at no other site."""
    draw = torch.Generator().manual_seed(100 * site + seed)
    low, high = [(9, 12), (12, 15), (21, 25), (25, 30), (16, 20)][site]
    period = low + (high - low) * torch.rand(examples, 1, generator=draw)
    phase = 2 * torch.pi / period * (torch.arange(HISTORY + AHEAD) + 100 * torch.rand(examples, 1, generator=draw))
    power = torch.randn(examples, 1, generator=draw)
    for k, size in enumerate([1, 0.67, 0.4], 1):
        a, b = size * torch.randn(2, examples, 1, generator=draw)
        power = power + a * (k * phase).sin() + b * (k * phase).cos()
    power = power + 0.1 * torch.randn(power.shape, generator=draw)
    return TensorDataset(power[:, :HISTORY], power[:, HISTORY:])


class InContextForecaster(nn.Module):
    """A transformer whose tokens are (past, future) pairs. It predicts the future part of the last token."""

    def __init__(self, has_examples=True):
        super().__init__()
        self.has_examples = has_examples
        self.unknown = nn.Parameter(torch.zeros(AHEAD))
        self.enter, self.leave = nn.Linear(PAST + AHEAD, WIDTH), nn.Linear(WIDTH, AHEAD)
        layer = partial(nn.TransformerEncoderLayer, WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.Sequential(layer(), layer())

    def forward(self, x):
        tokens = torch.cat([x[:, -PAST:], x[:, -1:] + self.unknown], 1)[:, None]
        if self.has_examples:
            known = x.flip(1).unfold(1, PAST + AHEAD, STRIDE).flip(2)
            tokens = torch.cat([known, tokens], 1)
        now = tokens[..., PAST - 1 : PAST]
        return self.leave(self.layers(self.enter(tokens - now))[:, -1]) + now[:, -1]


class Linear(nn.Module):
    """Baseline: a linear map of the whole history."""

    def __init__(self):
        super().__init__()
        self.map = nn.Linear(HISTORY, AHEAD)

    def forward(self, x):
        return x[:, -1:] + self.map(x - x[:, -1:])


MODELS = {
    "linear": Linear,
    "without examples": lambda: InContextForecaster(has_examples=False),
    "whole": InContextForecaster,
}


def loss(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def measure(model, batch):
    return {"mse": (F.mse_loss(model(batch[0]), batch[1], reduction="sum"), batch[1].numel())}


if __name__ == "__main__":
    model = Torch(
        lambda options: MODELS[options["kind"]](),
        loss,
        train=lambda site: store(site, 600, 0),
        test=lambda site: store(site, 200, 1),
        measure=measure,
    )
    past, after = store(SITES, 200, 1)[:]
    errors, forecasts = {"last value": F.mse_loss(past[:, -1:].expand_as(after), after).item()}, {}
    for name, _, weights in side_by_side(model, MODELS, __file__, SITES):
        here = MODELS.get(name, InContextForecaster)()  # The fifth site has only the weights file and its own history.
        load(here, weights)
        with torch.no_grad():
            found = here(past)
        errors[name], forecasts[name] = F.mse_loss(found, after).item(), [*past[0, -24:].tolist(), *found[0].tolist()]
    show(errors, "mse at a site that never trained")
    shown = {name: forecasts[name] for name in MODELS}
    truth = [*past[0, -24:].tolist(), *after[0].tolist()]
    starling.plot("forecast_context.svg", {**shown, "truth": truth}, title="The fifth site's load", x="steps")
    assert errors["whole"] < 0.8 * min(errors["linear"], errors["without examples"])
