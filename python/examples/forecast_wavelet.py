"""Multivariate forecasting in the wavelet domain, with routing attention between the series.

Paper: WaveRoRA (arXiv 2410.22649), its central mechanism.
Data: synthetic sales along four supply chains.
Use case: shops, warehouses and suppliers that keep their sales private. The cost of attention scales with the number of
routers instead of the square of the number of series.
"""

import torch
import torch.nn.functional as F
from torch import nn

from series import AHEAD, PAST, Linear, forecaster, last_value_error, sales
from side_by_side import compare

LEVELS, WIDTH, HEADS, ROUTERS, CHAINS = 3, 64, 4, 4, 4


def haar(x):
    """Haar transform of `[.., L]`: returns details of length L/2, L/4, ... and then the approximation."""
    parts = []
    for _ in range(LEVELS):
        even, odd = x[..., ::2], x[..., 1::2]
        parts.append((even - odd) / 2**0.5)
        x = (even + odd) / 2**0.5
    return [*parts, x]


def inverse_haar(parts):
    """Inverse Haar transform: reconstructs the series from the output of `haar`."""
    x = parts[-1]
    for detail in reversed(parts[:-1]):
        x = torch.stack([x + detail, x - detail], -1).flatten(-2) / 2**0.5
    return x


def rotate(weights):
    """Applies a rotary embedding to `[.., series, ROUTERS]`, so products depend on the distance between series."""
    angle = torch.arange(weights.shape[-2])[:, None] / 100 ** (torch.arange(ROUTERS // 2) * 2 / ROUTERS)
    a, b = weights.chunk(2, -1)
    return torch.cat([a * angle.cos() - b * angle.sin(), a * angle.sin() + b * angle.cos()], -1)


class RoutingAttention(nn.Module):
    """Attention between series through a small number of routers."""

    def __init__(self):
        super().__init__()
        self.router = nn.Parameter(torch.randn(HEADS, ROUTERS, WIDTH // HEADS))
        self.query, self.key, self.skip, self.gate = (nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x):
        q, k, v = (y.unflatten(-1, (HEADS, -1)).transpose(1, 2) for y in (self.query(x), self.key(x), x))
        scale = (WIDTH // HEADS) ** -0.5
        gather = (k @ self.router.mT * scale).softmax(-2)  # Over the series.
        spread = (q @ self.router.mT * scale).softmax(-1)  # Over the routers.
        found = rotate(spread) @ (rotate(gather).mT @ v)
        return (found.transpose(1, 2).flatten(-2) + self.skip(x)) * F.silu(self.gate(x))


class WaveRoute(nn.Module):
    """The forecaster, with separate input and output projections for each wavelet level."""

    def __init__(self, has_wavelets=True, has_routes=True):
        super().__init__()
        self.has_wavelets = has_wavelets
        levels = [2**-i for i in range(1, LEVELS + 1)] + [2**-LEVELS] if has_wavelets else [1]
        self.enter = nn.ModuleList(nn.Linear(int(PAST * part), WIDTH // 4) for part in levels)
        self.mix = nn.Linear(WIDTH // 4 * len(levels), WIDTH)
        self.route = RoutingAttention() if has_routes else nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.SiLU())
        self.norm = nn.LayerNorm(WIDTH)
        self.leave = nn.ModuleList(nn.Linear(WIDTH, int(AHEAD * part)) for part in levels)

    def forward(self, x):
        mean, scale = x.mean(1, keepdim=True), x.std(1, keepdim=True) + 0.1
        x = ((x - mean) / scale).transpose(1, 2)
        parts = haar(x) if self.has_wavelets else [x]
        mixed = self.mix(torch.cat([enter(part) for enter, part in zip(self.enter, parts, strict=True)], -1))
        mixed = self.norm(mixed + self.route(mixed))
        parts = [leave(mixed) for leave in self.leave]
        return (inverse_haar(parts) if self.has_wavelets else parts[0]).transpose(1, 2) * scale + mean


MODELS = {
    "linear": Linear,
    "without routes": lambda: WaveRoute(has_routes=False),
    "without wavelets": lambda: WaveRoute(has_wavelets=False),
    "whole": WaveRoute,
}


if __name__ == "__main__":
    known = {"last value": last_value_error(sales, CHAINS)}
    errors = compare(forecaster(MODELS, sales), MODELS, __file__, "mse", CHAINS, known=known)
    assert errors["whole"] < 0.9 * min(errors["linear"], errors["without routes"], errors["last value"])
