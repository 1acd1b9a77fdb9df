"""With the shortest run file, unequal sites give a model that is calibrated like one trained on their pooled rows."""

import numpy as np
import pandas as pd
import pytest

import starling
from harness.settings import merged
from harness.targets import Coordinator, Peers, simulate

SITES = {"big": (5000, -1.8), "north": (150, 0.6), "south": (150, 0.6)}
RUN = {"name": "r", "rounds": 40, "model.kind": "linear", "data.name": "t", "local": {"steps": 3, "lr": 0.2}}
PEERS = {"mode": "decentralised", "topology": {"kind": "full", "nodes": 3}}
DP_SGD = {
    "data.variables": {"y": {"values": ["no", "yes"], "target": True}} | {name: {"range": [-4, 4]} for name in "uv"},
    "privacy": {"mechanism": "dp_sgd", "unit": "record", "adjacency": "zero_out", "clip_norm": 2.0},
    "privacy.run_epsilon": 8.0,
    "privacy.delta": 1e-5,
    "privacy.sampling.kind": "everyone",
}
ALGORITHMS = "scaffold", "feddyn", "fedspeed", "fedsmoo", "afedpd", "fedadmm", "fedpd", "fedcm", "fedgamma", "diloco"


@pytest.fixture
def configs(processes):
    (processes.folder / "sites").mkdir()
    for seed, (name, (rows, base)) in enumerate(SITES.items()):
        u, v, noise = *np.random.default_rng(seed).normal(size=(2, rows)), np.random.default_rng(9).logistic(size=rows)
        table = pd.DataFrame({"u": u, "v": v, "y": np.where(base + u - 0.7 * v + noise > 0, "yes", "no")})
        table.to_csv(processes.folder / f"sites/{name}.csv", index=False)
    return {name: {"data.t": {"kind": "table", "path": f"sites/{name}.csv", "label": "y"}} for name in SITES}


def risk_ratio(processes, outcome):
    """Returns the mean predicted risk of all rows, divided by their share of cases."""
    assert outcome.error is None
    rows = pd.concat(map(pd.read_csv, (processes.folder / "sites").iterdir()))
    return starling.load(outcome.models[0]).predict_proba(rows[["u", "v"]])[:, 1].mean() / (rows.y == "yes").mean()


@pytest.mark.parametrize(
    "keys",
    [
        *({"algorithm.kind": kind} for kind in ALGORITHMS),
        {"algorithm.kind": "scaffold", "secure": {}, "rounds": 150, "cohort.size": 2},
        merged(PEERS, {"algorithm.kind": "dfedavg"}),
        DP_SGD,
    ],
)
def test_a_simulation_predicts_the_pooled_risk(processes, on_path, configs, keys):
    assert risk_ratio(processes, simulate(processes, merged(RUN, keys), "--data=sites")) == pytest.approx(1, abs=0.2)


def test_the_form_of_the_paper_is_not_calibrated(processes, on_path, configs):
    run = merged(RUN, {"algorithm": {"kind": "scaffold", "weighting": "uniform"}})
    assert risk_ratio(processes, simulate(processes, run, "--data=sites")) > 1.5


@pytest.mark.parametrize("route", ["coordinator", "masked", "peers"])
def test_real_sites_predict_the_pooled_risk(processes, on_path, configs, route):
    if route == "peers":
        outcome = Peers(processes, configs).run(merged(RUN, PEERS, {"algorithm.kind": "dfedavg"}), agree=True)
    else:
        secret = {"secure.secret": processes.new_secret()} if route == "masked" else {}
        run = merged(RUN, {"algorithm.kind": "feddyn", "cohort.min_workers": 3, "secure": {} if secret else None})
        outcome = Coordinator(processes, {name: merged(keys, secret) for name, keys in configs.items()}).run(run)
    assert risk_ratio(processes, outcome) == pytest.approx(1, abs=0.2)


def test_real_runs_refuse_a_large_delta(processes, configs):
    coordinator = Coordinator(processes, {})
    large = merged(RUN, DP_SGD, {"privacy.delta": 0.01})
    assert "privacy.delta" in coordinator.run(large).error
    assert simulate(processes, merged(large, {"rounds": 1}), "--data=sites").error is None
