"""Under DP-SGD, sites send bounded, noised sums and are charged for each of them once."""

import json
import sys

import numpy as np
import pytest
from safetensors.numpy import save_file
from scipy.stats import norm

from evaluation.test_masked_evaluation import FOLDER, IID
from evaluation.test_pooled_evaluation import LINEAR, pooled_figures, write_tables
from harness.marks import NIGHTLY
from harness.processes import free_addresses, wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, json_lines, simulate, starling

SCHEMA = {
    "version": 1,
    "kind": "table",
    "label": {"name": "ill", "kind": "yes-no"},
    "columns": [{"name": "crp", "kind": "number", "range": [-4, 4]}],
}
NOISED = merged(
    LINEAR,
    {"data.schema": SCHEMA, "local": {"steps": 5, "lr": 2.0}, "cohort.min_workers": 3},
    {"privacy": privacy("dp_sgd", clip_norm=1.0, noise_multiplier=None, run_epsilon=8.0)},
)
# Sites with a minimum number of records refuse so little noise.
NEARLY_EXACT = merged(NOISED, {"privacy.run_epsilon": 900.0, "evaluation.budget_share": 0.5})


def charges(file):
    return [line for line in json_lines(file) if line["entry"] == "released"]


def check(processes, run, *flags):
    return starling(processes, "run", "check", write_toml(processes.folder / "check.toml", run), *flags)


@pytest.mark.parametrize(("adjacency", "distance"), [("zero_out", 1), ("replace_one", 2)])
@pytest.mark.long
def test_the_simulator_adds_the_noise_that_it_charges(processes, adjacency, distance):
    write_tables(processes.folder)
    keys = {"rounds": 200, "evaluation.details": False, "privacy.adjacency": adjacency, "local.steps": 1}
    outcome = simulate(processes, merged(NEARLY_EXACT, IID, keys), *FOLDER)
    events = [line["event"] for line in charges(outcome.models[0].with_name("ledger.jsonl"))]
    costs = [event["count"] * (distance / event["mechanism"]["noise_multiplier"]) ** 2 for event in events]
    # Gaussian releases compose exactly. The profile is that of Balle and Wang (2018).
    mu = np.sqrt(sum(costs))
    assert 2e-6 < norm.cdf(mu / 2 - 900 / mu) - np.exp(900 + norm.logcdf(-mu / 2 - 900 / mu)) <= 1e-5
    assert costs[0] / mu**2 == pytest.approx(0.5, abs=0.02)
    # Two metrics have the sensitivity √2, and a number of rows is the sum of two cells at each of three sites.
    rows = [line["evaluation"]["figures"]["loss"]["rows"] for line in outcome.rounds]
    assert np.std(rows) == pytest.approx(events[0]["mechanism"]["noise_multiplier"] * np.sqrt(2 * 2 * 3), rel=0.15)
    assert np.mean(rows) == pytest.approx(150, abs=2)


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_run_fits_a_budget_of_its_own_epsilon(processes, is_masked):
    budget = {"budgets": {"d": {"epsilon": 8.0, "delta": 1e-5}}}
    secret = {"secure.secret": processes.new_secret()} if is_masked else {}
    sites = {name: {**keys, **budget, **secret} for name, keys in write_tables(processes.folder).items()}
    coordinator = Coordinator(processes, sites, {"listen": free_addresses(1)[0], **budget})
    keys = {"rounds": 4, "evaluation.every": 2, "privacy.sampling": {"kind": "poisson", "rate": 0.5}}
    run = merged(NOISED, keys, {"evaluation.best": "auroc", "secure": {} if is_masked else None})
    assert "budget" in coordinator.run(merged(run, {"privacy.run_epsilon": 8.5})).error
    outcome = coordinator.run(run)
    summary = outcome.rounds[-1]["evaluation"]
    assert (summary["masked"], summary["noised"]) == (is_masked, True) and outcome.summary["best"]["round"] in (1, 3)
    for name, value in pooled_figures(processes, outcome.models[0]).items():
        figure = summary["figures"][name]
        assert figure["noise_std"] > 0 and figure["value"] == pytest.approx(value, abs=0.2)
    ledger = charges(processes.folder / "state-a/ledger/d.jsonl")
    assert [line["round"] for line in ledger if line["run"].endswith("/evaluation")] == [2, 4]
    predicted = json.loads(check(processes, run, "--json").stdout)
    assert 7 < outcome.rounds[-1]["epsilon"] == pytest.approx(predicted["privacy"]["epsilon"])
    assert "includes 2 evaluations" in " ".join(predicted["leaves_site"])
    assert 7.9 < json_lines(processes.folder / "state-a/disclosures.jsonl")[-1]["epsilon"] <= 8


def test_people_count_once_and_little_noise_gives_the_pooled_figures(processes):
    sites = write_tables(processes.folder)
    for name, keys in sites.items():
        header, *rows = (processes.folder / f"all/{name}.csv").read_text().splitlines()
        visits = [f"{index},{row}\n" * (500 if index == 0 else 2) for index, row in enumerate([*rows, "1,unreadable"])]
        (processes.folder / f"{name}.csv").write_text(f"id,{header}\n" + "".join(visits))
        keys["data.d"] |= {"path": f"{name}.csv", "test": f"{name}.csv", "person": "id"}
        keys |= {"policy.max_exempt_epsilon": 1000.0, "policy.score_histograms": True}
    coordinator = Coordinator(processes, sites, relay=True)
    outcome = coordinator.run(NEARLY_EXACT)
    assert outcome.rounds[-1]["evaluation"]["figures"]["auroc"]["rows"] == pytest.approx(1500, abs=4)
    assert outcome.rounds[-1]["eval_metrics"] == pytest.approx(pooled_figures(processes, outcome.models[0]), abs=0.06)
    assert "too little noise" in coordinator.run(merged(NEARLY_EXACT, {"privacy.run_epsilon": 9000.0})).error


MODEL = """
import os, sys, time
import torch
from starling import Scores, work
from starling.torch import Torch

x = torch.linspace(-2, 2, 100)[:, None]
data = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

def measure(module, batch):
    x, y = batch
    while os.path.exists(f"{sys.argv[1]}.blocked"):
        time.sleep(0.05)
    if len(x) == 1 and x.item() == 2:
        raise ValueError("one record is damaged")
    return {"scores": Scores(x, y, logits=True), "cost": (1e9 * y.sum().item(), len(y)), "patient_4711": (1, 1)}

def loss(module, batch):
    return torch.nn.functional.cross_entropy(module(batch[0]), batch[1])

work(Torch(torch.nn.Linear(1, 2), loss, data, data, measure))
"""


@NIGHTLY
def test_a_python_model_is_clipped_per_record_and_restarts_cost_nothing(processes):
    folder = processes.folder
    (folder / "model.py").write_text(MODEL)
    (folder / "b.blocked").touch()
    keys = {"policy.min_records": 1, "secure": {"secret": processes.new_secret(), "least": 2}}
    sites = {name: {"model.m.command": [sys.executable, "model.py", name], **keys} for name in "ab"}
    Coordinator(processes, sites, {"listen": free_addresses(1)[0]})
    run = merged(
        NEARLY_EXACT,
        {"rounds": 4, "model": {"kind": "external", "name": "m"}, "data": None, "secure": {}},
        {"cohort": {"min_workers": 2, "rejoin_s": 300}, "evaluation.deadline_s": 300},
        {"evaluation.bounds": {"cost": [0, 10], "absent": [0, 1]}, "evaluation.classes": 2},
        {"evaluation.best": "auroc", "evaluation.stop": {"after": 1, "by": 0.5}},
    )
    save_file({"weight": np.zeros((2, 1), np.float32), "bias": np.zeros(2, np.float32)}, folder / "initial.safetensors")
    processes.run("starling", "run", "submit", write_toml(folder / "run.toml", run), "--weights=initial.safetensors")
    wait_until(lambda: any(line["kind"] == "scores" for line in json_lines(folder / "state-a/disclosures.jsonl")), "a")
    coordinator = processes.kill("coordinator")
    processes.restart("a")
    processes.start("coordinator", *coordinator)
    (folder / "b.blocked").unlink()
    processes.run("starling", "run", "watch", "r-1")
    shown = processes.run("starling", "run", "show", "r-1", "--json")
    first, _ = json.loads(shown)["metrics"]
    assert first["eval_metrics"]["cost"] == pytest.approx(10 * 49 / 99, abs=0.1)
    assert first["eval_metrics"]["auroc"] > 0.95
    assert "`absent`: cannot be told from the noise" in shown and "patient" not in shown and "damaged" not in shown
    (ledger,) = (folder / "state-a/ledger").glob("*.jsonl")
    assert [line["round"] for line in charges(ledger) if line["run"] == "r-1/evaluation"] == [1, 2]

    simulated = simulate(processes, merged(run, IID), "--clients=2", "--model", f"{sys.executable} model.py a")
    assert simulated.error is None
    assert [line["eval_metrics"]["cost"] for line in simulated.rounds] == pytest.approx([10 * 49 / 99] * 2, abs=0.2)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"privacy": privacy("local_gaussian")}, "must hide a whole site"),
        ({"privacy": privacy("central_gaussian"), "cohort.population": 3}, "must hide a whole site"),
        ({"privacy.participation.most": 1}, "every site is charged for every evaluation"),
        ({"evaluation.only": True, "rounds": 1}, "this run trains nothing"),
        ({"evaluation.matched": True}, "which records are held out"),
        ({"evaluation.bounds.loss": [1, 1]}, "lowest and highest value"),
        ({"evaluation.bounds.r2": [0, 1]}, "a mean over records"),
        ({"evaluation.bounds.loss": [0, 1], "evaluation.best": "accuracy"}, "do not send"),
        ({"data.schema": None}, "number of classes in advance"),
        ({"privacy": None, "evaluation.budget_share": 0.1}, "applies only to"),
    ],
)
def test_what_the_noise_does_not_cover_is_refused(processes, keys, reason):
    assert reason in check(processes, merged(NOISED, keys)).stderr
