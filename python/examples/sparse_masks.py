"""Federated 2:4 pruning: learns which half of a model's weights to remove, without moving the data.

Paper: MaskPro (arXiv 2506.12876).
Data: the handwritten digits of scikit-learn (`pip install scikit-learn`; BSD, data from UCI), partitioned non-IID.
Use case: makers of devices that accelerate 2:4 sparse models, where only the customers have the data. The weights are
frozen, and each site uploads one mask logit per weight.
"""

import math
import tempfile
from pathlib import Path

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import starling
from side_by_side import read_flags, serve
from starling.torch import Masked, Torch, load, mask_loss, save

SITES = 4


def digits(is_held_out):
    """Partitions the digits so that site 0 has mostly 0 to 2, site 1 mostly 2 to 4, and so on. 25% is held out."""
    x, y = (torch.tensor(part) for part in load_digits(return_X_y=True))
    draw = torch.Generator().manual_seed(0)
    order = torch.randperm(len(y), generator=draw)
    order = order[: len(y) // 4] if is_held_out else order[len(y) // 4 :]
    order = order[(y[order] + 3 * torch.rand(len(order), generator=draw)).argsort()]
    return [TensorDataset(x[part].float() / 16, y[part]) for part in order.chunk(SITES)]


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def measure(model, batch):
    guess = model(batch[0])
    return {
        "loss": (F.cross_entropy(guess, batch[1], reduction="sum"), len(guess)),
        "accuracy": ((guess.argmax(1) == batch[1]).sum(), len(guess)),
    }


if __name__ == "__main__":
    flags = read_flags(SITES)
    torch.set_num_threads(1)
    train, test = digits(is_held_out=False), digits(is_held_out=True)
    x, y = (torch.cat(part) for part in zip(*(site.tensors for site in test), strict=True))

    def report(name, network):
        with torch.no_grad():
            found = {what: float(total / n) for what, (total, n) in measure(network, (x, y)).items()}
        print(f"{name:20}loss {found['loss']:.3f}, accuracy {found['accuracy']:.1%}")
        return found

    def trained(network, loss, out, **more):
        """Simulates a federation, loads the final weights into `network` and returns the per-round metrics."""
        model = Torch(network, loss, train.__getitem__, test.__getitem__, measure)
        run = Path(__file__).with_suffix(".toml")
        rounds = starling.simulate(model, run, clients=SITES, out=out, quiet=True, **more)
        load(network, f"{out}/model.safetensors")
        return rounds

    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    with tempfile.TemporaryDirectory() as out:
        usual = "rounds=60", "local.epochs=1", "local.batch=32", "local.lr=0.3", 'local.schedule={kind="constant"}'
        trained(network, loss, f"{out}/all", set=usual)
        whole = report("all weights", network)
        half = Masked(network)
        largest = report("the largest 2 of 4", half)
        serve(Torch(half, mask_loss(loss), train.__getitem__, test.__getitem__, measure), flags)
        rounds = trained(half, mask_loss(loss), f"{out}/half")
        learned = report("the learned 2 of 4", half)
    save(half.pruned(), "sparse_masks.safetensors")  # For `torch.sparse.to_sparse_semi_structured` on a GPU.
    known = {"all weights": whole, "largest 2 of 4": largest}
    curves = {name: [found["loss"]] * len(rounds) for name, found in known.items()}
    curves["learned 2 of 4"] = [found.get("loss", math.nan) for found in rounds]  # Only some rounds are evaluated.
    starling.plot("sparse_masks.svg", curves, title="loss on held-out data", x="rounds")
    assert learned["loss"] < 0.9 * largest["loss"] and learned["accuracy"] > largest["accuracy"]
