"""Half of a model's weights go, on data that stay where they are: which half is learned.

Paper: MaskPro (arXiv 2506.12876).
Data: handwritten digits of scikit-learn (`pip install scikit-learn`; BSD, data of UCI); each site has others.
Who needs it: makers of devices whose chips run models faster that keep 2 of every 4 weights. Only their customers have
the data. The weights are frozen: what travels is a logit for each.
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
    """Site 0 sees mostly 0, 1 and 2, site 1 mostly 2, 3, 4 and so on. A quarter is held out."""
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

    def tell(name, network):
        with torch.no_grad():
            found = {what: float(total / n) for what, (total, n) in measure(network, (x, y)).items()}
        print(f"{name:20}loss {found['loss']:.3f}, accuracy {found['accuracy']:.1%}")
        return found

    def trained(network, loss, out, **more):
        """Rounds of a federation of the sites; the network has its weights in the end."""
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
        whole = tell("all weights", network)
        half = Masked(network)
        largest = tell("the largest 2 of 4", half)
        serve(Torch(half, mask_loss(loss), train.__getitem__, test.__getitem__, measure), flags)
        rounds = trained(half, mask_loss(loss), f"{out}/half")
        learned = tell("the learned 2 of 4", half)
    save(half.pruned(), "sparse_masks.safetensors")  # For `torch.sparse.to_sparse_semi_structured` on a GPU.
    known = {"all weights": whole, "largest 2 of 4": largest}
    curves = {name: [found["loss"]] * len(rounds) for name, found in known.items()}
    curves["learned 2 of 4"] = [found.get("loss", math.nan) for found in rounds]  # Not every round was measured.
    starling.plot("sparse_masks.svg", curves, title="loss on held-out data", x="rounds")
    assert learned["loss"] < 0.9 * largest["loss"] and learned["accuracy"] > largest["accuracy"]
