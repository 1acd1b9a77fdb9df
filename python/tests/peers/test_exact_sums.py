"""Real peers with a coordinator's algorithm get the simulator's model, from the file that `init run` writes."""

import json

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file

from harness.peer_sites import PeerSites, mean_site
from harness.processes import free_addresses
from harness.targets import starling

# The simulator gives its clients these names.
SIZES = {"worker-1": 260, "worker-2": 120, "worker-3": 50}
PRIVATE = """
name = "d"
mode = "decentralised"
rounds = 10
model = { kind = "linear" }
local = { steps = 4, lr = 0.5 }
evaluation = { share_scores = true, every = 10 }
%s
[privacy]
unit = "record"
mechanism = "dp_sgd"
adjacency = "zero_out"
run_epsilon = 4.0
delta = 1e-5
clip_norm = 1.0
sampling = { kind = "poisson", rate = 0.25 }
[data]
name = "d"
[data.schema]
version = 1
kind = "table"
label = { name = "y", kind = "category", values = ["no", "yes"] }
columns = [{ name = "x0", kind = "number", range = [-3, 3] }, { name = "x1", kind = "number", range = [-3, 3] }]
"""


@pytest.fixture
def sites(processes):
    return PeerSites(processes)


def run(sites, *command):
    ended = starling(sites.processes, *command)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def write_tables(folder, sizes, columns):
    (folder / "sites").mkdir()
    random = np.random.default_rng(0)
    for name, rows in sizes.items():
        table = pd.DataFrame(random.normal(size=(rows, columns)).round(2)).add_prefix("x")
        table["y"] = np.where(table.x0 + table.x1 + random.normal(size=rows) > 0, "yes", "no")
        table.to_csv(folder / "sites" / f"{name}.csv", index=False)


def start_peers(sites, names):
    """Starts a peer for each table. The last one only dials out."""
    for name, address in zip(names, free_addresses(len(names)), strict=True):
        network = ("--listen" if name == names[-1] else "--address", address)
        site = "--dir", name, "--name", name, "--data", f"d=sites/{name}.csv", "--preset=open"
        run(sites, "peer", "init", *site, *network)
    sites.start(names, "--threads", 1)


def test_peers_deliver_the_best_model_of_the_simulator_from_a_generated_file(sites):
    write_tables(sites.folder, SIZES, 20)
    run(sites, "init", "run", "sites", "--dataset", "d", "--target", "y", "--mode", "decentralised")
    run(sites, "simulate", "run.toml", "--data", "sites", "--out", "simulated", "--threads", 1)
    start_peers(sites, list(SIZES))
    assert all(sites.result(name, "d")["pooled"]["sites"] == list(SIZES) for name in SIZES)
    delivered, simulated = load_file(sites.model(SIZES, "d")), sites.folder / "simulated"
    (best,) = simulated.rglob("model.safetensors")
    assert all(np.array_equal(values, delivered[name]) for name, values in load_file(best).items())
    last = load_file(best.with_name("last.safetensors"))
    assert not all(np.array_equal(values, delivered[name]) for name, values in last.items())


@pytest.mark.parametrize(
    "keys",
    [
        'algorithm = { kind = "fedavgm", weighting = "examples" }\ntopology = { kind = "full", nodes = 2 }',
        'algorithm = { kind = "sgp" }\ntopology = { kind = "full", nodes = 2, weighting = "examples" }',
    ],
    ids=["sum", "gossip"],
)
def test_private_peers_weight_by_size_and_share_one_noised_evaluation(sites, keys):
    write_tables(sites.folder, {"large": 4000, "small": 30}, 2)
    (sites.folder / "run.toml").write_text(PRIVATE % keys)
    start_peers(sites, ["large", "small"])
    pooled = sites.result("small", "d")["pooled"]
    assert pooled["evaluation"]["noised"] and pooled["sites"] == ["large", "small"]
    assert pooled["metrics"]["accuracy"] > 0.7
    history = sites.records("large", "worker", "history")
    assert json.dumps(history).count("with noise: ") == 1
    *_, trained, evaluated = [record["epsilon"] for record in history if record.get("epsilon")]
    assert 3 < trained < evaluated <= 4


def test_a_corrupt_site_is_left_out_of_the_sum_and_named(sites):
    keys = {"name": "r", "mode": "decentralised", "rounds": 6, "model": {"kind": "external", "name": "m"}}
    keys |= {"local": {"steps": 1, "lr": 1.0}, "topology": {"kind": "full", "nodes": 3}, "evaluation.every": 0}
    sites.create(keys, {"a": mean_site(1e9), "b": mean_site(2), "c": mean_site(4)})
    sites.start("abc")
    for name in "abc":
        sites.result(name)
    assert load_file(sites.model("abc"))["mean"] == [3.0]
    sites.says("b", "`a`", where="warnings")
