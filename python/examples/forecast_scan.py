"""Forecasting with a selective state space model, for long histories on small devices.

Paper: Bi-Mamba+ (arXiv 2404.15772), its central mechanism in plain PyTorch.
Data: synthetic sales along four supply chains.
Use case: shops, warehouses and suppliers that keep their sales private.
"""

import torch
import torch.nn.functional as F
from torch import nn

from series import AHEAD, PAST, Linear, forecaster, last_value_error, sales
from side_by_side import compare

WIDTH, STATE, PATCH, CHAINS = 32, 8, 24, 4


class Scan(nn.Module):
    """A Mamba block over `[.., tokens, WIDTH]`. With `is_plus`, a forget gate also passes the input through."""

    def __init__(self, is_plus=True):
        super().__init__()
        self.is_plus = is_plus
        self.enter, self.leave = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.near = nn.Conv1d(WIDTH, WIDTH, 3, padding=2, groups=WIDTH)
        self.choose, self.pace = nn.Linear(WIDTH, 2 * STATE), nn.Linear(WIDTH, WIDTH)
        self.fade = nn.Parameter(torch.arange(1.0, STATE + 1).log().expand(WIDTH, -1).clone())
        nn.init.constant_(self.pace.bias, -2.0)

    def forward(self, tokens):
        x, gate = self.enter(tokens).chunk(2, -1)
        x = F.silu(self.near(x.mT)[..., : x.shape[1]].mT)
        write, read = self.choose(x).chunk(2, -1)
        pace = F.softplus(self.pace(x))[..., None]  # The discretisation step size for each token.
        stay, new = (-pace * self.fade.exp()).exp(), pace * x[..., None] * write[..., None, :]
        state, seen = torch.zeros_like(new[:, 0]), []
        for token in range(x.shape[1]):
            state = stay[:, token] * state + new[:, token]
            seen.append((state * read[:, token, None]).sum(-1))
        y = torch.stack(seen, 1) * F.silu(gate)
        return self.leave(y + x * (1 - gate.sigmoid()) if self.is_plus else y)


class BidirectionalScan(nn.Module):
    """Splits each series into patch tokens, and scans across the series in both directions at each patch."""

    def __init__(self, is_plus=True):
        super().__init__()
        self.enter, self.leave = nn.Linear(PATCH, WIDTH), nn.Linear(PAST // PATCH * WIDTH, AHEAD)
        self.there, self.back = Scan(is_plus), Scan(is_plus)
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(3))
        self.think = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))

    def forward(self, x):
        now = x[:, -1:]
        tokens = self.enter((x - now).transpose(1, 2).unflatten(2, (-1, PATCH))).transpose(1, 2)
        t = tokens.flatten(0, 1)  # `[patches of all examples, series, WIDTH]`
        t = self.norms[0](t + self.there(t)) + self.norms[1](t + self.back(t.flip(1)).flip(1))
        t = self.norms[2](t + self.think(t)).view_as(tokens)
        return self.leave(t.transpose(1, 2).flatten(2)).transpose(1, 2) + now


MODELS = {"linear": Linear, "without the +": lambda: BidirectionalScan(is_plus=False), "whole": BidirectionalScan}


if __name__ == "__main__":
    known = {"last value": last_value_error(sales, CHAINS)}
    errors = compare(forecaster(MODELS, sales), MODELS, __file__, "mse", CHAINS, known=known)
    assert errors["whole"] < 0.9 * min(errors["linear"], errors["last value"])
