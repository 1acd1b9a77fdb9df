"""What leaves a site passes one check, and the owner's approval text and history describe it."""

import json

import numpy as np
import pandas as pd
import pytest

from harness.federation import Federation
from harness.processes import wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, simulate, starling

MEANS = {"name": "r", "data.name": "ward", "analysis": {"kind": "describe", "quantiles": [], "bins": 0}}
SCHEMA = {
    "version": 1,
    "kind": "table",
    "label": {"name": "ill", "kind": "yes-no"},
    "columns": [{"name": "crp", "kind": "number", "range": [0, 100]}],
}
BUDGET = {"budgets.ward": {"epsilon": 3.0, "delta": 1e-5}}


def visits(people, seed=0):
    """Returns six visits of each person."""
    random = np.random.default_rng(seed)
    crp = random.uniform(0, 100, 6 * people).round(2)
    ill = np.where(random.uniform(0, 100, len(crp)) < crp, "yes", "no")
    return pd.DataFrame({"patient": [f"P{seed}-{row // 6}" for row in range(len(crp))], "crp": crp, "ill": ill})


def site(processes, name, table, *keys):
    table.to_csv(processes.folder / f"{name}.csv", index=False)
    data = {"kind": "table", "path": f"{name}.csv", "person": "patient", "label": "ill"}
    return merged({"data.ward": data, "policy.analyses": ["describe", "glm"]}, *keys)


def private(epsilon, delta=1e-5):
    return merged(MEANS, {"data.schema": SCHEMA, "privacy": {"run_epsilon": epsilon, "delta": delta}})


def owner(processes, command):
    return processes.query("worker", command, "--config=a.toml")


@pytest.mark.parametrize("relay", [False, True])
def test_masked_results_count_people_as_the_simulator_does(processes, relay):
    secret = {"secure.secret": processes.new_secret()}
    (processes.folder / "all").mkdir()
    sites = {}
    for seed, name in enumerate("abc"):
        table = visits(30 + 10 * seed, seed)
        table["unit"] = ["three"] * 6 + ["six"] * 12 + ["main"] * (len(table) - 18)
        sites[name] = site(processes, f"all/{name}", table, secret)
    unit = {"name": "unit", "kind": "category", "values": ["main", "six", "three"]}
    schema = {**SCHEMA, "columns": [*SCHEMA["columns"], unit]}
    run = merged(MEANS, {"data.schema": schema, "analysis.by": "unit", "secure": {}, "cohort.min_workers": 3})
    outcomes = [
        Coordinator(processes, sites, relay=relay).run(run),
        simulate(processes, run, "--data=all", "--read=person=patient"),
    ]
    assert [outcome.error for outcome in outcomes] == [None, None]
    real, simulated = (json.dumps(json.loads(outcome.models[0].read_text())["tables"]) for outcome in outcomes)
    assert real == simulated and "unit = six" in real and "three" not in real
    people = owner(processes, "history")[-1]["people"]
    assert (people["usable rows"], people["rows in one of the groups"]) == (30, 1)


def test_only_analysed_rows_and_columns_are_compared(processes):
    table = visits(100).assign(row=range(600), sex=[None] + ["f", "m"] * 299 + ["f"])
    trust = {"policy.trusts_coordinator": True}
    lenient = site(processes, "a", table, trust, {"policy.compare_analyses": False})
    coordinator = Coordinator(processes, {"a": site(processes, "a", table, trust), "b": lenient})

    def error(table, worker="a", **keys):
        site(processes, "a", table)
        run = merged(MEANS, {"cohort.workers": [worker]})
        run["analysis"].update(columns=["crp"], **keys)
        return coordinator.run(run).error

    assert error(table) is None
    assert error(table.assign(row=[7, *range(1, 600)])) is None
    assert "missing values make this analysis and `r-1` differ" in error(table, by="sex")
    assert "fewer than 5 of this site's people have changed" in error(table[6:].assign(row=range(594), new=1))
    assert error(table[30:]) is None
    assert [error(table, "b"), error(table, "b", by="sex")] == [None, None]


def test_an_owner_caps_noised_runs_and_allows_exact_analyses(processes):
    keys = site(processes, "a", visits(100), BUDGET, {"policy.exact_analysis_data": ["ward"]})
    coordinator = Coordinator(processes, {"a": keys})
    assert coordinator.run(merged(MEANS)).error is None
    assert coordinator.run(private(1)).error is None
    assert "budget" in coordinator.run(private(4)).error
    training = merged({"name": "m", "rounds": 1, "model.kind": "linear", "data": {"name": "ward", "schema": SCHEMA}})
    assert "budget" in coordinator.run(training).error


def test_a_huge_epsilon_does_not_lift_the_minimum(processes):
    keys = site(processes, "a", visits(8), {"policy.trusts_coordinator": True, "policy.min_records": 10})
    coordinator = Coordinator(processes, {"a": keys})
    for weak in [private(50), private(9.5, delta=1e-3)]:
        assert "policy.max_exempt_epsilon" in coordinator.run(weak).error
    run = {"name": "m", "rounds": 1, "model.kind": "linear", "local.steps": 1, "data": private(1)["data"]}
    assert coordinator.run(merged(run, {"privacy": privacy("dp_sgd")})).error is None
    assert "min_records" in coordinator.run(merged(run, {"privacy": privacy("dp_sgd", noise_multiplier=0.2)})).error
    for sampling in [{"kind": "everyone"}, {"kind": "poisson", "rate": 0.5}]:
        long = merged(run, {"local.steps": 200, "privacy": privacy("dp_sgd", sampling=sampling)})
        assert "min_records" in coordinator.run(long).error


def test_an_analysis_is_compared_with_the_sums_of_an_earlier_schema(processes):
    coordinator = Coordinator(processes, {"a": site(processes, "a", visits(100))})
    assert (
        coordinator.run(merged({"name": "m", "rounds": 1, "model.kind": "linear", "data.name": "ward"})).error is None
    )
    site(processes, "a", visits(100)[6:])
    assert "for a schema" in coordinator.run(merged(MEANS)).error
    site(processes, "a", visits(100))
    assert coordinator.run(merged(MEANS)).error is None


def test_approval_and_history_name_the_same_columns_and_cost(processes):
    keys = {"policy.runs": "approved", "policy.exact_analysis_data": ["ward"]}
    Coordinator(processes, {"a": site(processes, "a", visits(100), BUDGET, keys)})

    def submit(run):
        processes.run("starling", "run", "submit", write_toml(processes.folder / "run.toml", run))

    def approve(run):
        submit(run)
        wait_until(lambda: owner(processes, "pending"), "the request")
        (request,) = owner(processes, "pending")
        processes.run("starling", "worker", "approve", request["id"], "--config=a.toml")
        processes.run("starling", "run", "watch", request["run"])
        entry = owner(processes, "history")[-1]
        text = " ".join(request["reads"] + request["sends"])
        assert '"crp", "ill"' in text and entry["columns"] == ["crp", "ill"]
        assert entry["people"]["usable rows"] == 100
        return text, entry

    assert "does not limit this analysis" in approve(merged(MEANS))[0]
    # By the analytic Gaussian formula, a multiplier of 2 costs 1.993 at the owner's delta.
    text, entry = approve(merged(private(1), {"privacy": {"noise_multiplier": 2.0, "delta": 1e-3}}))
    assert "each person: ε = 2 at δ = 1e-5" in text and "remaining budget" in text
    assert (entry["delta"], entry["budget"]) == (1e-5, 3) and 1.99 < entry["epsilon"] < 2.1
    assert 1.8 < entry["remaining"] < 2.1
    submit(private(2.5))
    wait_until(lambda: "budget" in processes.run("starling", "run", "show", "r-3"), "the refusal")
    assert owner(processes, "pending") == []


def test_one_budget_per_patient_covers_a_summary_a_regression_and_dp_sgd(processes):
    sites = {name: site(processes, name, visits(size, size), BUDGET) for name, size in [("a", 900), ("b", 300)]}
    coordinator = Coordinator(processes, sites)
    summary = merged(private(1), {"cohort.min_workers": 2, "privacy.rows_per_person": 2})
    regression = merged(summary, {"analysis": {"kind": "glm", "family": "logistic", "outcome": "ill"}})
    noise = privacy("dp_sgd", noise_multiplier=None, run_epsilon=1.0, sampling={"kind": "poisson", "rate": 0.1})
    training = merged(summary, {"analysis": None, "rounds": 2, "model.kind": "linear", "local.steps": 5})
    for run in [summary, regression, merged(training, {"privacy": noise, "evaluation.federated": False})]:
        assert coordinator.run(run).error is None
    history = owner(processes, "history")
    assert {entry["run"] for entry in history} == {"r-1", "r-2", "r-3"}
    assert all(entry["columns"] == ["crp", "ill"] and entry["epsilon"] < 3 for entry in history)
    assert all(700 < max(entry["people"].values()) <= 900 for entry in history)


def test_neither_a_description_nor_an_error_names_a_class_below_the_minimum(processes):
    table = visits(100).assign(ill=["unusual"] * 60 + ["mild", "severe"] * 270)
    coordinator = Coordinator(processes, {"a": site(processes, "a", table, {"policy.min_records": 20})})
    outcome = coordinator.run(merged({"name": "m", "rounds": 1, "model.kind": "linear", "data.name": "ward"}))
    assert "[data.schema]" in outcome.error and "unusual" not in str(outcome)


def test_doctor_warns_about_a_budgeted_file_under_a_second_name(processes):
    keys = site(processes, "a", visits(20), BUDGET, {"data.copy": {"kind": "table", "path": "./a.csv"}})
    Coordinator(processes, {"a": keys})
    assert "`copy` reads the same file" in starling(processes, "doctor", "--worker-config=a.toml").stdout


def test_doctor_warns_if_earlier_charges_protect_rows(processes):
    keys = site(processes, "a", visits(20), BUDGET)
    rows = {"data.ward.person": None, "data.ward.exclude": ["patient"]}
    assert Coordinator(processes, {"a": merged(keys, rows)}).run(private(1)).error is None
    config = processes.folder / "a.toml"
    assert "another `person`" not in starling(processes, "doctor", "--worker-config=a.toml").stdout
    config.write_text(config.read_text().replace('"label"', 'person = "patient", "label"'))
    assert "another `person`" in starling(processes, "doctor", "--worker-config=a.toml").stdout


SUBGROUP_METRICS = """
import numpy as np, starling
from starling.numpy import NumPy

class Model:
    def get_weights(self): return [np.ones(3)]
    def set_weights(self, weights): pass
    def fit(self, config): return {"examples": 200}
    def evaluate(self): return {"loss": (30.0, 60), "over_80": (5.0, 20), "over_90": (7.25, 19)}

starling.work(NumPy(Model()))
"""


def test_each_metric_needs_the_minimum(tmp_path, program):
    with Federation(tmp_path, program) as federation:
        federation.serve("a", SUBGROUP_METRICS, "[policy]\nmin_records = 20")
        run = "name='r'\nrounds=1\nmodel={kind='external',name='own'}\nevaluation.federated=true"
        metrics = json.dumps(federation.train(run)[1])
        assert "over_80" in metrics and "over_90" not in metrics
        notes = {entry["kind"]: entry["notes"] for entry in owner(federation, "history")}
        assert notes["scores"] == ["withheld: metric `over_90`"]
        assert "does not report" in notes["update"][0]
