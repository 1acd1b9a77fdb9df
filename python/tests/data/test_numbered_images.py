"""Tests that a schema with numbered classes reads CIFAR and IDX files, and gives one model in every format."""

import io
import json
import struct

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from harness.settings import write_toml

NAMES = ["airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck"]
SCHEMA = {
    "kind": "images",
    "version": 1,
    "classes": list("0123456789"),
    "channels": 3,
    "height": 32,
    "width": 32,
    "mean": [0.0] * 3,
    "std": [1.0] * 3,
}
PIXELS = np.random.default_rng(0).integers(256, size=(50, 3, 32, 32), dtype=np.uint8)
LABELS = np.arange(50, dtype=np.uint8) % 10
GREY = {"channels": 1, "mean": [0.0], "std": [1.0]}


def write_binary(folder):
    rows = np.column_stack([LABELS, PIXELS.reshape(50, -1)])
    for number, batch in enumerate(np.split(rows, 5), 1):
        batch.tofile(folder / f"data_batch_{number}.bin")
    rows.tofile(folder / "test_batch.bin")


def write_parquet(folder):
    """Writes Hugging Face's layout, which names the classes."""
    images = []
    for planes in PIXELS:
        Image.fromarray(planes.transpose(1, 2, 0)).save(file := io.BytesIO(), "png")
        images.append({"bytes": file.getvalue(), "path": "image.png"})
    features = {"img": {"_type": "Image"}, "label": {"names": NAMES, "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    table = pa.table({"img": images, "label": LABELS.astype(int)}, metadata=metadata)
    for split in ("train", "test"):
        pq.write_table(table, folder / f"{split}-0.parquet")


def write_idx(folder):
    for split in ("train", "t10k"):
        images = struct.pack(">4I", 0x803, 50, 32, 32) + PIXELS[:, 0].tobytes()
        (folder / f"{split}-images-idx3-ubyte").write_bytes(images)
        (folder / f"{split}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, 50) + LABELS.tobytes())


def simulate(processes, write, changes=None, out="out", **sections):
    (folder := processes.folder / write.__name__).mkdir(exist_ok=True)
    write(folder)
    data = {"name": "images", "schema": SCHEMA | (changes or {})}
    run = {"name": "r", "rounds": 1, "model": {"kind": "linear"}, "data": data, **sections}
    file = write_toml(processes.folder / "run.toml", run)
    flags = f"--data={folder}", f"--out={out}", "--clients=2", "--threads=1", "--reproducible-noise", "--json"
    return processes.attempt("starling", "simulate", file, *flags)


def digest(ended):
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)["model_digest"]


PRIVATE = {
    "local": {"steps": 1},
    "privacy": {
        "mechanism": "dp_sgd",
        "unit": "record",
        "adjacency": "zero_out",
        "sampling": {"kind": "everyone"},
        "clip_norm": 1.0,
        "run_epsilon": 3.0,
        "delta": 1e-5,
    },
}


@pytest.mark.parametrize("sections", [{}, PRIVATE], ids=["plain", "private"])
def test_both_formats_of_cifar_give_one_model(processes, sections):
    binary = digest(simulate(processes, write_binary, out="binary", **sections))
    assert binary == digest(simulate(processes, write_parquet, out="parquet", **sections))


@pytest.mark.parametrize(("write", "changes"), [(write_binary, {}), (write_idx, GREY)])
def test_the_schema_gives_the_normalisation(processes, write, changes):
    shifted = changes | {"mean": [0.5] * changes.get("channels", 3)}
    assert digest(simulate(processes, write, changes)) != digest(simulate(processes, write, shifted, out="shifted"))


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"classes": NAMES}, "have no class names"),
        ({"classes": list("1023456789")}, "have no class names"),
        ({"classes": ["0", "1"]}, "has 10 classes"),
        ({"height": 28}, "has images of"),
        (GREY, "has images of"),
    ],
)
def test_a_schema_that_does_not_fit_names_the_difference(processes, changes, cause):
    ended = simulate(processes, write_binary, changes)
    assert ended.returncode != 0 and cause in ended.stderr
