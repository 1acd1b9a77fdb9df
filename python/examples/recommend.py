"""Next-item recommendation with semantic IDs, which describe an item by a few category codes.

Paper: semantic IDs, on which SIDReasoner (arXiv 2603.23183) builds. Its language model is omitted.
Data: synthetic baskets. Each of four shops has 300 customers and stocks half of a common catalogue.
Use case: shops and media companies, whose baskets are personal data. Smaller shops gain the most.
"""

import math
from functools import cache

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from side_by_side import compare
from starling.torch import Torch

CODES, SEEN, WIDTH = 8, 4, 64
ITEMS = CODES**3  # Each item has a department code, a use code and a price code in the catalogue.


@cache
def baskets(shop, customers, seed):
    """Generates `SEEN` purchases and the next one, which tends to be a related item in the customer's price range."""
    draw = torch.Generator().manual_seed(100 * shop + seed)
    on_shelf = torch.rand(ITEMS, generator=torch.Generator().manual_seed(shop)) < 0.5
    department, use, price = torch.randint(CODES, (3, customers), generator=draw)
    bought = []
    for _ in range(SEEN + 1):
        is_usual = torch.rand(3, customers, generator=draw) < 0.8
        other = torch.randint(CODES, (3, customers), generator=draw)
        department = torch.where(is_usual[0], department, other[0])
        use = torch.where(is_usual[1], (use + 3) % CODES, other[1])
        item = (department * CODES + use) * CODES + torch.where(is_usual[2], price, other[2])
        for _ in range(CODES):  # Replaces an item that is not stocked with the next price level.
            item = torch.where(on_shelf[item], item, item // CODES * CODES + (item + 1) % CODES)
        bought.append(item)
    return TensorDataset(torch.stack(bought[:-1], 1), bought[-1])


class ItemIdModel(nn.Module):
    """Baseline: the same network with a separate embedding for each item ID."""

    def __init__(self):
        super().__init__()
        self.item = nn.Embedding(ITEMS, WIDTH)
        self.think = nn.Sequential(nn.Linear(SEEN * WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, ITEMS))

    def forward(self, seen, following):
        """Returns the negative log-likelihood of each customer's next item, in nats."""
        return F.cross_entropy(self.think(self.item(seen).flatten(1)), following, reduction="none")


class SemanticIdModel(nn.Module):
    """Predicts the item's codes autoregressively. The item's probability is the product of theirs."""

    def __init__(self):
        super().__init__()
        self.code = nn.ModuleList(nn.Embedding(CODES, WIDTH) for _ in range(3))
        self.think = nn.Sequential(nn.Linear(SEEN * WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))
        self.say = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, CODES)) for _ in range(3)
        )

    def forward(self, seen, following):
        known = torch.stack([code(part) for code, part in zip(self.code, codes(seen), strict=True)]).sum(0)
        state, unlikely = self.think(known.flatten(1)), torch.zeros(len(seen))
        for code, say, part in zip(self.code, self.say, codes(following), strict=True):
            unlikely = unlikely + F.cross_entropy(say(state), part, reduction="none")
            state = state + code(part)
        return unlikely


def codes(items):
    return items // CODES**2, items // CODES % CODES, items % CODES


MODELS = {"numbers": ItemIdModel, "names": SemanticIdModel}


def loss(model, batch):
    return model(*batch).mean()


def measure(model, batch):
    return {"bits": (model(*batch).sum() / math.log(2), len(batch[1]))}


if __name__ == "__main__":
    model = Torch(
        lambda options: MODELS[options["kind"]](),
        loss,
        train=lambda shop: baskets(shop, 300, 0),
        test=lambda shop: baskets(shop, 500, 1),
        measure=measure,
    )
    bits = compare(model, MODELS, __file__, "bits")
    at_random = math.log2(ITEMS / 2)  # The loss of a uniform guess among the stocked items.
    assert bits["names"] < min(bits["numbers"], at_random) - 1
