"""Every pair of features gives the model that the last release gave, or is still refused.

To record the matrix, run this file with `STARLING_RECORD=1` and `STARLING_PROGRAM` set to a released binary.
"""

import json
import os
from itertools import combinations_with_replacement

import pytest

from harness.paths import SUPPORT
from harness.processes import Processes
from harness.settings import merged, privacy
from harness.targets import simulate

RECORDED = SUPPORT / "golden/feature_pairs.json"
REFUSED = "refused"
CLIENTS = 6
BASE = {
    "name": "pair",
    "rounds": 3,
    "model": {"kind": "mlp", "hidden": [6]},
    "data": {"name": "rows", "partition": {"kind": "size", "exponent": 0.5}},
    "local": {"steps": 2, "batch": 4, "lr": 0.1},
}
ALGORITHMS = "fedavg", "fedprox", "fedadam", "scaffold", "feddyn", "fedsam", "ditto", "diloco"
CENTRAL = "central_gaussian", "central_discrete_gaussian", "dp_ftrl"
DISTRIBUTED = "skellam", "distributed_discrete_gaussian"
LOCAL = "local_gaussian", "dp_sgd"
FEATURES = {
    # First, so that the algorithm of the other feature replaces this one's.
    "peers": {"mode": "decentralised", "algorithm.kind": "dfedavg", "topology": {"kind": "ring", "nodes": CLIENTS}},
    **{kind: {"algorithm": {"kind": kind}} for kind in ALGORITHMS},
    "overlap": {"algorithm": {"kind": "diloco", "overlap": True}},
    **{name: {"privacy": privacy(name), "cohort.population": CLIENTS} for name in CENTRAL},
    **{name: {"privacy": privacy(name), "cohort.population": CLIENTS, "cohort.min_updates": 3} for name in DISTRIBUTED},
    **{name: {"privacy": privacy(name)} for name in LOCAL},
    "secure": {"secure": {}},
    "compression": {"compression": {"kind": "int8"}},
    "download": {"download": {"kind": "int8"}},
    "async": {"async": {"kind": "fedbuff", "buffer_size": 3}},
    "median": {"combiner": {"kind": "median"}},
    "personal": {"personal": {"tensors": ["*.bias"]}},
    "sampling": {"cohort.size": 4},
    "federated_evaluation": {"evaluation.federated": True},
}
# These are paired only with peers.
PEER_FEATURES = {
    "bf16": {"compression.kind": "bf16"},
    "attack": {"attack": {"kind": "sign-flip", "scale": 2.0, "fraction": 0.2}},
    "clipped-gossip": {"algorithm": {"kind": "clipped-gossip", "radius": 0.05}},
    "gossip-diloco": {"algorithm.kind": "gossip-diloco"},
}
# The release refused these pairs.
NEWLY_ALLOWED = {
    "local_gaussian + compression": "d523029e4cbbee25",
    "local_gaussian + median": "13ad1ebb20ace64f",
    "dp_sgd + compression": "2f94bd0662d9da4c",
    "dp_sgd + median": "62081693cf58e3b6",
    "dp_sgd + federated_evaluation": "ad9ce5fe6875745e",
    "secure + federated_evaluation": "19461bf6a03fcf0e",
    "peers + bf16": "22114a95fadb027c",
    "peers + attack": "4b1c80999a694f68",
    "peers + clipped-gossip": "f93b398a98fcf0ce",
    "peers + gossip-diloco": "5a0b173169ab91e5",
    # Exact sums between peers give the release's model of the same algorithm with a coordinator.
    "peers + fedavg": "19461bf6a03fcf0e",
    "peers + fedprox": "367baa6ce9e19af3",
    "peers + fedadam": "11ae027acfcd2dea",
    "peers + fedsam": "22f898b8a81a0b03",
}


def pairs():
    """Yields the name and the run file of each feature alone, and of each pair that one file can express."""
    for first, second in combinations_with_replacement(FEATURES, 2):
        if first == second:
            yield first, merged(BASE, FEATURES[first])
        elif not FEATURES[first].keys() & FEATURES[second].keys():
            run = merged(BASE, FEATURES[first], FEATURES[second])
            if second == "sampling" and "sampling" in run.get("privacy", {}) and first not in LOCAL:
                # These mechanisms sample the cohort themselves.
                sample = {"kind": "poisson", "rate": 0.999 if first in DISTRIBUTED else 0.7}
                run = merged(run, {"cohort.size": None, "privacy.sampling": sample})
            if first == "dp_sgd" and second in ("compression", "median", "federated_evaluation"):
                # DP-SGD does not use this key, which is an error in a file that no release accepted.
                run = merged(run, {"local.batch": None})
            yield f"{first} + {second}", run
    for name, keys in PEER_FEATURES.items():
        yield f"peers + {name}", merged(BASE, FEATURES["peers"], keys)


@pytest.fixture(scope="module")
def matrix(program, tmp_path_factory):
    folder = tmp_path_factory.mktemp("pairs")
    rows = [f"{i * 7 % 23 / 4},{i * 5 % 17 / 4 + i % 3},{'abc'[i % 3]}\n" for i in range(120)]
    (folder / "rows.csv").write_text("".join(["x,y,label\n", *rows]))
    columns = [{"name": name, "kind": "number", "mean": 3.0, "std": 2.0} for name in "xy"]
    label = {"name": "label", "kind": "category", "values": list("abc")}
    schema = {"data.schema": {"version": 1, "kind": "table", "label": label, "columns": columns}}
    results = {}
    with Processes(folder, program) as processes:
        for name, run in pairs():
            outcome = simulate(processes, merged(run, schema), "--data=rows.csv", "--clients", CLIENTS)
            results[name] = REFUSED if outcome.error else outcome.summary["model_digest"][:16]
            print(name, outcome.error or results[name])
    if os.getenv("STARLING_RECORD") == "1":
        RECORDED.write_text(json.dumps(results, indent=2) + "\n")
    return results


def test_every_feature_trains_alone(matrix):
    assert [name for name in FEATURES if matrix[name] == REFUSED] == []


def test_every_pair_has_its_recorded_result(matrix):
    recorded = json.loads(RECORDED.read_text())
    assert all(recorded[name] == REFUSED for name in NEWLY_ALLOWED)
    assert matrix == recorded | NEWLY_ALLOWED
