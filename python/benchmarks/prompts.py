"""Measures the accuracy of black-box prompt tuning for a query budget: `python prompts.py MNIST_FOLDER`.

The binary must be on `PATH`. The provider is a network with 100 hidden units, trained on the first half of MNIST. Each
of ten clients has 600 other images, from a scanner that adds a pattern. The prompt has 7 x 7 values. Prints
`starling compare` for the last five rounds, on the first 2,000 test images.
"""

from __future__ import annotations

import argparse
import gzip
import json
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import save_file

Weights = dict[str, NDArray[np.float64]]

# The binary's normalisation of MNIST. The step sizes and `reach` below are given for pixels from 0 to 1.
MEAN, DEVIATION = 0.1307, 0.3081
HALF, TESTED, SHARE = 30_000, 2_000, 600

PROVIDER = 'name = "provider"\nrounds = 1\nmodel = { kind = "mlp", hidden = [100] }\ndata = { name = "mnist" }\n'
RUN = f"""
name = "prompt"
rounds = 20
model = {{ kind = "black-box", provider = "ward", prompt = {{ kind = "grid", size = 7 }}, classes = 10 }}
data = {{ name = "mnist", partition = {{ kind = "file", path = "digits.json" }} }}
local = {{ steps = 10, batch = 20, estimate = {{ draws = 1, reach = {0.01 / DEVIATION} }} }}
"""


class Setting(NamedTuple):
    """A row of the table."""

    steps: str
    lr: float
    clients: int
    draws: int
    rounds: int
    division: str = "digits"
    asks_the_worst: bool = False

    def __str__(self) -> str:
        queries = self.rounds * self.clients * self.draws * 400
        label = (
            f"{self.division}; {self.steps} {self.lr}; {self.clients} clients; {self.draws} draws; {queries} queries"
        )
        keys = [
            f'label = "{label}{"; the worst" if self.asks_the_worst else ""}"',
            f"rounds = {self.rounds}",
            f"cohort.size = {self.clients}",
            f'data.partition.path = "{self.division}.json"',
            f"local.lr = {self.lr / DEVIATION**2}",
            f"local.estimate.directions = {self.draws}",
        ]
        if self.steps != "constant":
            keys.append('local.schedule.kind = "inverse-root"')
        if self.steps == "SPSA-GC":
            keys.append('local.optimizer = { kind = "sgd", momentum = 0.9, nesterov = true }')
        if self.asks_the_worst:
            keys.append('cohort.sampler = { kind = "power-of-choice", candidates = 10 }')
        return "[[sweep.settings]]\n" + "\n".join(keys) + "\n"


# SPSA-GC's published steps, 0.01 / (t + 1)^0.4, are within an eighth of 0.0048 / sqrt(1 + round) for 20 rounds.
SETTINGS = [
    Setting("SPSA-GC", 0.0048, 10, 5, 20, "alike"),
    Setting("SPSA-GC", 0.0048, 10, 1, 20, "alike"),
    Setting("SPSA-GC", 0.0048, 1, 5, 20, "alike"),
    Setting("SPSA-GC", 0.0048, 10, 5, 20),
    Setting("SPSA-GC", 0.0048, 1, 5, 20),
    Setting("SPSA-GC", 0.0048, 1, 5, 20, asks_the_worst=True),
    Setting("SPSA-GC", 0.0048, 1, 5, 200),
    Setting("constant", 0.03, 10, 5, 20),
    Setting("constant", 0.03, 3, 1, 33),
    Setting("constant", 0.03, 1, 5, 20),
    Setting("constant", 0.03, 1, 1, 100),
    Setting("falling", 0.03, 3, 1, 33),
    Setting("falling", 0.03, 1, 5, 20),
    Setting("falling", 0.03, 1, 5, 20, asks_the_worst=True),
    Setting("falling", 0.03, 1, 1, 100),
    Setting("falling", 0.1, 10, 5, 20),
    Setting("falling", 0.1, 3, 1, 33),
]


def content(folder: Path, name: str) -> bytes:
    """Reads an MNIST file, which may be compressed."""
    plain = folder / name
    return plain.read_bytes() if plain.exists() else gzip.decompress((folder / f"{name}.gz").read_bytes())


def trained(x: NDArray[np.float64], y: NDArray[np.uint8], draw: np.random.Generator) -> Weights:
    """The provider's network after 4,000 steps on ordinary digits."""
    net = {
        "fc1.weight": draw.normal(0, 0.05, (100, 784)),
        "fc1.bias": np.zeros(100),
        "fc2.weight": draw.normal(0, 0.1, (10, 100)),
        "fc2.bias": np.zeros(10),
    }
    for _ in range(4000):
        batch = draw.integers(0, HALF, 50)
        hidden = np.maximum(x[batch] @ net["fc1.weight"].T + net["fc1.bias"], 0)
        scores = hidden @ net["fc2.weight"].T + net["fc2.bias"]
        error = np.exp(scores - scores.max(1, keepdims=True))
        error = (error / error.sum(1, keepdims=True) - np.eye(10)[y[batch]]) / 50
        back = (error @ net["fc2.weight"]) * (hidden > 0)
        gradients = (back.T @ x[batch], back.sum(0), error.T @ hidden, error.sum(0))
        for weights, gradient in zip(net.values(), gradients, strict=True):
            weights -= 0.1 * gradient
    return net


def prepare(mnist: Path, folder: Path) -> None:
    """Writes the data, the partitions, the provider and the sweep."""
    images, labels = content(mnist, "train-images-idx3-ubyte"), content(mnist, "train-labels-idx1-ubyte")
    data = folder / "mnist"
    data.mkdir()
    (data / "train-images-idx3-ubyte").write_bytes(images)
    (data / "train-labels-idx1-ubyte").write_bytes(labels)
    for name, head, size in (("t10k-images-idx3-ubyte", 16, 784), ("t10k-labels-idx1-ubyte", 8, 1)):
        whole = content(mnist, name)
        (data / name).write_bytes(whole[:4] + struct.pack(">I", TESTED) + whole[8 : head + TESTED * size])

    x, y = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 784) / 255, np.frombuffer(labels, np.uint8, offset=8)
    draw = np.random.default_rng(0)
    net = trained(x, y, draw)
    # Bytes cannot hold the pattern. It is the same on every image, so the first layer's bias adds it.
    pattern = np.kron(draw.normal(0, 0.5, (7, 7)), np.ones((4, 4))).ravel()
    net["fc1.bias"] += net["fc1.weight"] @ (pattern + MEAN)
    net["fc1.weight"] *= DEVIATION
    save_file({name: weights.astype(np.float32) for name, weights in net.items()}, folder / "provider.safetensors")

    alike = [list(range(HALF + SHARE * i, HALF + SHARE * (i + 1))) for i in range(10)]
    digits = [(HALF + np.flatnonzero(np.isin(y[HALF:], (i, (i + 1) % 10)))[:SHARE]).tolist() for i in range(10)]
    (folder / "alike.json").write_text(json.dumps(alike))
    (folder / "digits.json").write_text(json.dumps(digits))
    (folder / "provider.toml").write_text(PROVIDER)
    (folder / "run.toml").write_text(RUN + "".join(map(str, SETTINGS)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mnist", type=Path, help="folder with MNIST's four files")
    parser.add_argument("--seeds", default="1..4", help="as `starling simulate` takes them")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        prepare(arguments.mnist, Path(folder))
        provider = ["--provider", "provider.safetensors", "--provider-run", "provider.toml"]
        simulate = ["simulate", "run.toml", "--data", "mnist", "--seeds", arguments.seeds, "--out", "sweep", *provider]
        subprocess.run(["starling", *simulate], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["starling", "compare", "sweep", "--last", "5"], cwd=folder, check=True)


if __name__ == "__main__":
    main()
