"""Private trees and regressions that survey their columns and end with a noised evaluation."""

import json

import numpy as np
import pandas as pd
import pytest
import tomllib
from scipy.optimize import brentq
from scipy.stats import norm

from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, simulate, starling

SITES = {"north": 2000, "east": 1000, "south": 400}
DELTA = 1e-5
OUTCOMES = {
    "number": ({"range": [0, 100_000]}, lambda risk: np.exp(4 + risk / 4).round(1)),
    "binary": ({"values": ["well", "ill"]}, lambda risk: np.where(risk > 1, "ill", "well")),
    "classes": ({"values": ["a", "b", "c"]}, lambda risk: np.array(["a", "b", "c"])[np.digitize(risk, [-1, 1])]),
}
TREES = {"kind": "trees", "outcome": "y", "count": 25}
MODELS = [
    ("number", TREES),
    ("binary", TREES),
    ("classes", TREES),
    ("number", {"kind": "glm", "family": "linear", "outcome": "y"}),
    ("binary", {"kind": "glm", "family": "logistic", "outcome": "y"}),
]


def write_sites(processes, outcome, is_shuffled=False):
    (processes.folder / "d").mkdir(exist_ok=True)
    for site, rows in SITES.items():
        random = np.random.default_rng(list(site.encode()))
        a, b, noise = random.normal(size=(3, rows))
        y = OUTCOMES[outcome][1](a + b + noise)
        table = {"born": (1970 + 12 * a).round(), "crp": np.exp(b / 2).round(2)}
        table["y"] = random.permutation(y) if is_shuffled else y
        pd.DataFrame(table).to_csv(processes.folder / f"d/{site}.csv", index=False)


def run_file(outcome, analysis):
    variables = {"born": {"range": [0, 10_000]}, "crp": {"range": [0, 1000]}, "y": OUTCOMES[outcome][0]}
    return {
        "name": "r",
        "data": {"name": "d", "held_out": "content", "variables": variables},
        "analysis": analysis,
        "privacy": {"run_epsilon": 3.0, "delta": DELTA, "survey": True},
    }


def warnings(outcome):
    assert outcome.error is None
    return {warning["cause"]["code"] for warning in outcome.summary["summary"]["warnings"]}


def gaussian_epsilon(mu):
    """Solves Theorem 8 of Balle and Wang (2018) for ε."""
    return brentq(lambda e: norm.cdf(mu / 2 - e / mu) - np.exp(e) * norm.cdf(-mu / 2 - e / mu) - DELTA, 0, 50)


def private_sites(processes):
    processes.run("starling", "init", "site", "d/north.csv", "--target=y", "--preset=private", "--out=preset.toml")
    preset = tomllib.loads((processes.folder / "preset.toml").read_text())
    keys = {"policy": preset["policy"] | {"runs": "all"}, "budgets": {"d": next(iter(preset["budgets"].values()))}}
    return {site: keys | {"data": {"d": {"kind": "table", "path": f"d/{site}.csv"}}} for site in SITES}


@pytest.mark.parametrize(
    ("outcome", "analysis"), MODELS, ids=lambda value: value["kind"] if isinstance(value, dict) else value
)
def test_only_a_shuffled_outcome_is_a_warning(processes, outcome, analysis):
    for is_shuffled, expected in (False, set()), (True, {"no_better_than_constant"}):
        write_sites(processes, outcome, is_shuffled)
        result = simulate(processes, run_file(outcome, analysis), "--data=d")
        assert warnings(result) == expected
        assert is_shuffled or result.summary["summary"]["scores"][0]["value"] > 0.2
        assert "data.held_out" not in result.messages


def test_an_evaluation_that_does_not_happen_is_a_warning(processes):
    write_sites(processes, "binary")
    run = merged(run_file("binary", TREES), {"privacy.run_epsilon": 0.008})
    assert "not_evaluated" in warnings(simulate(processes, run, "--data=d"))


@pytest.mark.parametrize(("analysis", "rounds"), [(TREES, 4 + 25 + 4), (MODELS[-1][1], 4 + 14 + 2)])
def test_sites_with_the_private_preset_charge_every_release(processes, analysis, rounds):
    write_sites(processes, "binary")
    keys = {"privacy.run_epsilon": None, "privacy.noise_multiplier": 10.0, "cohort.min_workers": 3}
    outcome = Coordinator(processes, private_sites(processes)).run(merged(run_file("binary", analysis), keys))
    assert warnings(outcome) == set()
    assert outcome.rounds[-1]["eval_metrics"]["brier_skill"] > 0.2
    expected = pytest.approx(gaussian_epsilon(rounds**0.5 / 10), rel=1e-3)
    (ledger,) = processes.query("privacy", "ledger", "show", "d", "--state-dir=state-south")
    assert ledger["epsilon"] == expected

    processes.run("starling", "run", "export", "r", "--model", "--to=model.json")
    model = json.loads((processes.folder / "model.json").read_text())
    guarantee = model.get("privacy") or json.loads(model["learner"]["attributes"]["privacy"])
    assert (guarantee["epsilon"], guarantee["delta"], guarantee["unit"]) == (expected, DELTA, "record")
    assert "ranges and categories" in guarantee["not_covered"]


@pytest.mark.parametrize("analysis", [TREES, MODELS[-1][1]], ids=["trees", "glm"])
def test_an_owner_compares_a_private_model_on_the_rows_that_it_held_out(processes, analysis):
    write_sites(processes, "binary")
    limits = {"budgets.d.epsilon": 1e6, "policy.max_exempt_epsilon": 1e6}
    configs = {site: merged(keys, limits) for site, keys in private_sites(processes).items()}
    keys = {"privacy.run_epsilon": None, "privacy.noise_multiplier": 0.1, "share_result": True}
    outcome = Coordinator(processes, configs).run(merged(run_file("binary", analysis), keys))
    assert outcome.error is None
    assert outcome.summary["summary"]["scored_rows"] == "combined"
    rows = 0
    for site in SITES:
        command = "worker", "compare", "r", f"--config={site}.toml"
        wait_until(lambda command=command: "has no" not in starling(processes, *command).stderr, "the model")
        (found,) = processes.query(*command)
        (accuracy,) = [score for score in found["scores"] if score["metric"] == "accuracy"]
        assert min(accuracy["alone"], accuracy["federated"]) > 0.65
        rows += found["rows"]
    # With this little noise, the run's count of its training rows is almost exact.
    trained = json.loads(outcome.models[0].read_text())["rows_used"]
    assert rows == pytest.approx(sum(SITES.values()) - trained, abs=2)


def test_a_summary_costs_its_survey_and_its_repeated_sums(processes):
    write_sites(processes, "number")
    keys = {"data.held_out": None, "privacy.run_epsilon": None, "privacy.noise_multiplier": 5.0}
    result = simulate(processes, merged(run_file("number", {"kind": "describe"}), keys), "--data=d").summary
    assert result["epsilon"] == pytest.approx(gaussian_epsilon((4 + 8) ** 0.5 / 5), rel=1e-3)
    born = next(row for row in result["report"]["tables"]["summary"] if row["column"] == "born")
    assert 1966 < born["q50_lower"] <= 1970 <= born["q50_upper"] < 1974
