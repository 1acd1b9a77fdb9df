"""A language model of source code with zero-sum linear attention, whose weights can be negative.

Paper: ZeroS (arXiv 2602.05230).
Data: four packages of Python's standard library (PSF licence), standing in for the code of four companies.
Use case: companies that want a model of their code or tickets, and have long texts and small machines.
"""

import math
import sysconfig
from functools import cache
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from side_by_side import compare
from starling.torch import Torch

FIRMS = ["asyncio", "email", "multiprocessing", "xml"]
BYTES, LENGTH, WIDTH, HEADS = 128, 64, 64, 4


@cache
def code(firm, is_held_out):
    """Returns sequences of `LENGTH` bytes with next-byte targets. Every eighth sequence is held out."""
    files = sorted((Path(sysconfig.get_path("stdlib")) / FIRMS[firm]).rglob("*.py"))
    text = torch.tensor(bytearray(b"".join(file.read_bytes() for file in files))).long().clamp_max(BYTES - 1)
    pieces = text.unfold(0, LENGTH + 1, LENGTH)
    pieces = pieces[(torch.arange(len(pieces)) % 8 == 0) == is_held_out]
    order = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(firm))
    pieces = pieces[order[: 100 if is_held_out else 500]]
    return TensorDataset(pieces[:, :-1], pieces[:, 1:])


class ZeroSum(nn.Module):
    """Zero-sum attention: softmax weights of the logits s minus 1/t, times the cosine similarity of query and key.

    The first-order term in s and the remainder have separate gates. Each logit belongs to a position, not to a pair of
    positions, so every weight is a sum of three products. Prefix sums would compute this in linear time, but for 64
    bytes a matrix product is faster.
    """

    def __init__(self):
        super().__init__()
        self.enter, self.leave = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.gates, self.norm = nn.Linear(WIDTH, 2 * HEADS), nn.LayerNorm(WIDTH // HEADS, elementwise_affine=False)

    def forward(self, x):
        q, k, v, u = heads(self.enter(x), 4)
        first, rest = self.gates(x).sigmoid().unflatten(-1, (HEADS, 2)).transpose(1, 2).split(1, -1)
        t = torch.arange(1, x.shape[1] + 1)[:, None]
        # Novelty relative to earlier tokens.
        s = -(u * u.cumsum(2) / (t + 1)).sum(-1, keepdim=True) / u.shape[-1] ** 0.5
        power = (s - s.amax(2, keepdim=True)).exp()
        linear = (first - rest) / t
        asking = torch.cat([rest / power.cumsum(2), linear, -(rest + linear * s.cumsum(2)) / t], -1)
        weights = asking @ torch.cat([power, s, torch.ones_like(s)], -1).mT
        found = (weights * (F.normalize(q, dim=-1) @ F.normalize(k, dim=-1).mT)).tril() @ v
        return self.leave(self.norm(found).transpose(1, 2).flatten(-2))


class LinearAttention(nn.Module):
    """Baseline of equal cost: standard linear attention, whose weights are positive and sum to 1."""

    def __init__(self):
        super().__init__()
        self.enter, self.leave = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        q, k, v = heads(self.enter(x), 3)
        weights = ((F.elu(q) + 1) @ (F.elu(k) + 1).mT).tril()
        return self.leave((weights / weights.sum(-1, keepdim=True) @ v).transpose(1, 2).flatten(-2))


def heads(x, parts):
    """Splits `[batch, t, parts * WIDTH]` into `parts` tensors of shape `[batch, HEADS, t, WIDTH / HEADS]`."""
    return [part.unflatten(-1, (HEADS, -1)).transpose(1, 2) for part in x.chunk(parts, -1)]


class LanguageModel(nn.Module):
    """A byte-level language model with one attention layer."""

    def __init__(self, attention):
        super().__init__()
        self.byte, self.place = nn.Embedding(BYTES, WIDTH), nn.Parameter(0.02 * torch.randn(LENGTH, WIDTH))
        self.look_back = nn.Sequential(nn.LayerNorm(WIDTH), attention())
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, BYTES))

    def forward(self, text):
        x = self.byte(text) + self.place
        return self.head(x + self.look_back(x))


MODELS = {"linear attention": LinearAttention, "ZeroS": ZeroSum}


def loss(model, batch):
    return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())


def measure(model, batch):
    wrong = F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten(), reduction="sum")
    return {"bits": (wrong / math.log(2), batch[1].numel())}


if __name__ == "__main__":
    model = Torch(
        lambda options: LanguageModel(MODELS[options["kind"]]),
        loss,
        train=lambda firm: code(firm, is_held_out=False),
        test=lambda firm: code(firm, is_held_out=True),
        measure=measure,
    )
    bits = compare(model, MODELS, __file__, "bits", len(FIRMS))
    assert bits["ZeroS"] < bits["linear attention"] - 0.05
