"""Owners decide on expressions, cohorts that single out rows are declined, and small centres can pool their counts."""

import json

import numpy as np
import pandas as pd
import pytest

from harness.processes import wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, Peers, simulate

MEANS = {"kind": "describe", "columns": ["age"], "quantiles": [], "bins": 0}
LINEAR = {"kind": "glm", "family": "linear", "outcome": "crp", "columns": ["age"]}
COX = {"kind": "cox", "time": "days", "event": "ill", "columns": ["age", "crp"]}
TRAINING = {"rounds": 1, "model.kind": "linear"}
MASKED = {"secure": {}, "cohort.min_workers": 3}
POOLED = {"policy.counts": "pooled"}
OPEN = {"policy.expressions": True, "policy.trusts_coordinator": True}


@pytest.fixture
def processes(tmp_path, processes):
    (tmp_path / "all").mkdir()
    return processes


def patients(rows):
    """Returns one patient of each age from 0.5. The youngest has no score."""
    random = np.random.default_rng(rows)
    age = random.permutation(rows) + 0.5
    table = pd.DataFrame({name: random.uniform(1, 90, rows).round(1) for name in ["crp", "days", "score", "hiv"]})
    return table.assign(age=age, score=table.score.where(age > 1), ill=np.resize(["yes", "no"], rows))


def site(processes, name, table, *keys):
    table.to_csv(processes.folder / f"all/{name}.csv", index=False)
    data = {"kind": "table", "path": f"all/{name}.csv", "label": "ill", "leave_out": ["hiv"]}
    return merged({"data.ward": data, "policy.analyses": ["describe", "glm", "cox", "kaplan-meier", "trees"]}, *keys)


def secret(processes):
    return {"secure.secret": processes.new_secret()}


def run(*keys, **data):
    return merged({"name": "r", "data": {"name": "ward", **data}}, *keys)


def formula(text, **keys):
    return {"analysis": {"kind": "glm", "family": "linear", "formula": text, **keys}}


def owner(processes, command, name="a"):
    return processes.query("worker", command, f"--config={name}.toml")


def tables(outcome):
    assert outcome.error is None
    return json.loads(outcome.models[0].read_text())["tables"]


def refusal(coordinator, file):
    """Returns the first reason for which a site declines. A training run would go on waiting for other sites."""
    outcome = coordinator.run(file, until=["worker_declined"])
    return outcome.error and f"{outcome.error} {outcome.messages}"


def log(processes, name):
    return (processes.folder / f"{name}.log").read_text()


def test_a_centre_of_three_takes_part_behind_a_relay_as_in_the_simulator(processes):
    shared = secret(processes)
    policies = {"a": (60, {}), "b": (40, POOLED), "c": (3, POOLED)}
    sites = {name: site(processes, name, patients(rows), shared, keys) for name, (rows, keys) in policies.items()}
    sites["c"] = site(processes, "c", patients(3).assign(id=range(3)), shared, POOLED, {"data.ward.person": "id"})
    coordinator = Coordinator(processes, sites, relay=True)
    curves = {"kind": "kaplan-meier", "time": "days", "event": "ill"}
    trees = {"kind": "trees", "outcome": "ill", "columns": ["age"], "count": 1, "depth": 1}
    study = run(MASKED, {"analyses": {"means": MEANS, "cox": COX, "curves": curves, "trees": trees}})
    for file in [study, run(MASKED, {"analysis": LINEAR})]:
        real = tables(coordinator.run(file))
        assert real == tables(simulate(processes, file, "--data=all", "--policy=counts=pooled"))
    pooled = pd.concat(patients(rows) for rows, _ in policies.values())
    expected = np.polyfit(pooled.age, pooled.crp, 1)[::-1]
    assert [row["estimate"] for row in real["coefficients"]] == pytest.approx(expected)
    statistics, counts, agreement, sums, *_ = owner(processes, "history", "c")
    assert agreement["people"] == {} and "accepts the run" in agreement["notes"][0]
    assert statistics["people"] == {} and "only counts" in counts["notes"][0] and sums["people"]["usable rows"] == 3
    assert "may reveal" not in log(processes, "a")


def test_only_counts_leave_if_the_pooled_cohort_is_too_small(processes):
    keys = {**secret(processes), **POOLED, "policy.expressions": True, "policy.site_variable": True}
    sites = {name: site(processes, name, patients(rows), keys) for name, rows in [("a", 60), ("b", 40), ("c", 3)]}
    coordinator = Coordinator(processes, sites)
    means = merged(MASKED, {"analysis": MEANS})
    assert "the sites together have fewer" in coordinator.run(run(means, where=["age < 1"])).error
    assert coordinator.run(run(means, where=["age > 1"])).error
    for name in sites:
        answers = [entry for entry in owner(processes, "history", name) if entry["kind"] == "answer"]
        assert [entry["round"] for entry in answers] == [0, 0]
    # The filter excludes 4, 4 and all 3 rows, and the refused cohorts were not remembered.
    assert coordinator.run(run(means, where=["age > 4"])).error is None
    assert coordinator.run(run(means, {"analysis.by": "site"}, where=["age > 0"])).error
    wait_until(lambda: "would show its own sums" in log(processes, "c"), "the refusal")


def test_the_simulator_names_every_small_site_and_applies_the_owners_ratio(processes):
    for name, rows in [("a", 5), ("b", 5), ("c", 40)]:
        site(processes, name, patients(rows))

    def error(*policy, masks=MASKED):
        flags = [f"--policy={key}" for key in policy]
        return simulate(processes, run(masks, {"analysis": LINEAR}), "--data=all", *flags).error

    assert "sites `a`, `b` cannot" in error("counts=site") and "policy.counts" in error("counts=site")
    assert error() is error("counts=site", "rows_per_parameter=2.5") is None
    assert error("counts=pooled", "rows_per_parameter=25") is None
    assert "the sites together have fewer" in error("counts=pooled", "rows_per_parameter=25.5")
    assert "add [secure]" in error("consortium", masks={})
    assert "at least 1" in error("rows_per_parameter=0") and "unknown field" in error("count=pooled")


def test_a_protected_site_needs_its_owners_consent(processes):
    bare = site(processes, "a", patients(100), {"policy": None})
    protections = {
        "policy": {"policy.analyses": ["describe", "glm"]},
        "budget": {"budgets.ward": {"epsilon": 3.0, "delta": 1e-5}},
        "masks": {**secret(processes), "secure.required": False},
        "silent": {"describes_data": False},
    }
    sites = {name: merged(bare, keys) for name, keys in protections.items()}
    own = site(processes, "own", patients(100).assign(site=["arm", "leg"] * 50))
    coordinator = Coordinator(processes, {"bare": bare, "own": own, **sites})

    def error(worker, *keys, **data):
        return refusal(coordinator, run({"cohort.workers": [worker]}, *keys, **data))

    for name in protections:
        assert "policy.expressions" in error(name, TRAINING, where=["age > 50"], schema=schema("age"))
    assert error("bare", TRAINING, where=["age > 1"]) is None
    for keys in [formula("crp ~ log(age)"), {"analysis": {**LINEAR, "weights": "days"}}]:
        assert "policy.expressions" in error("policy", keys)
    assert "does not allow `cox`" in error("policy", {"analyses": {"a": MEANS, "b": COX}})
    assert "analyses.b.min_count" in error("policy", {"analyses": {"a": MEANS, "b": {**LINEAR, "min_count": 1}}})
    by_site = {"analysis": {**MEANS, "by": "site"}}
    assert "policy.site_variable" in error("policy", by_site) and error("own", by_site) is None


def schema(column):
    columns = [{"name": column, "kind": "number", "range": [0, 100]}]
    return {"version": 1, "kind": "table", "label": {"name": "ill", "kind": "yes-no"}, "columns": columns}


def test_expressions_that_single_out_rows_are_declined(processes):
    coordinator = Coordinator(processes, {"a": site(processes, "a", patients(100), OPEN)})

    def error(*keys, **data):
        return refusal(coordinator, run(*keys, **data))

    # With a schema, the check before the first answer or update decides. Without one, that of the statistics does.
    of_x = {"analysis": {**MEANS, "columns": ["x"]}}
    for job in [of_x, {**of_x, "data.schema": schema("x")}, {**TRAINING, "data.schema": schema("x")}]:
        assert "expressions exclude" in error(job, where=["age > 4"], derive={"x": "age"})
        assert "differs from its usual value" in error(job, derive={"x": "greatest(age, 96)"})
        assert "differs from its input" in error(job, derive={"x": "least(age, 96)"})
    assert "one value of `x`" in error(of_x, derive={"x": "age > 96"})
    assert "rows in the cohort" in error(TRAINING, where=["age > 96"])
    assert "`exclude`" in error(TRAINING, where=["hiv > 50"])
    assert {entry["kind"] for entry in owner(processes, "history")} == {"failure"}

    # Five rows are excluded, but only four of them are complete.
    assert "expressions exclude" in error(formula("days ~ score"), where=["age > 5"])
    assert "`x` is undefined" in error(formula("crp ~ x"), derive={"x": "log(age - 2)"})
    assert "would describe them" in error(formula("crp ~ ill * I(age > 94)"))
    assert "differ from the" in error(formula("crp ~ I(age > 50) + I(age > 52)"))
    assert "effective sample size" in error(formula("crp ~ days", weights="w"), derive={"w": "exp(age - 90)"})

    assert error(TRAINING, where=["age > 30"]) is None
    assert "earlier run" in error({"analysis": MEANS}, where=["age > 34"])
    assert "earlier run" in error(of_x, derive={"x": "age > 31"})
    assert error({"analysis": MEANS}, where=["age > 35"]) is None
    assert error(TRAINING, where=["age > 30"]) is None


def test_an_owner_accepts_differences_from_missing_values_alone(processes):
    strict = site(processes, "a", patients(100), OPEN)
    coordinator = Coordinator(processes, {"a": strict, "b": merged(strict, {"policy.compare_incomplete_rows": False})})

    def error(worker, model, **data):
        keys = {"cohort.workers": [worker], "analyses": {"table": MEANS, "model": model}}
        return coordinator.run(run(keys, **data)).error

    adjusted = {**LINEAR, "columns": ["age", "score"]}
    assert "policy.compare_incomplete_rows" in error("a", adjusted)
    assert [error("b", adjusted), error("b", LINEAR)] == [None, None]
    assert "policy.compare_analyses" in error("b", adjusted, where=["age > 2"])
    site(processes, "a", patients(100)[1:].assign(new=1))
    assert "have changed" in error("b", adjusted)


def test_a_private_run_is_never_declined_for_a_count(processes):
    keys = site(processes, "a", patients(500), OPEN, {"budgets.ward": {"epsilon": 30.0, "delta": 1e-5}})
    coordinator = Coordinator(processes, {"a": keys})
    data = {"derive": {"x": "age * 1e6"}, "schema": schema("x")}
    summary = {"analysis": {**MEANS, "columns": ["x"]}, "privacy": {"run_epsilon": 5.0, "delta": 1e-5}}
    clamped = tables(coordinator.run(run(summary, where=["age > 1"], **data)))
    assert 80 < clamped["summary"][0]["mean"] <= 100
    training = {**TRAINING, "local.steps": 1, "privacy": privacy("dp_sgd")}
    for condition in ["age < 1", "age < 0"]:
        coordinator.run(run(summary, where=[condition], **data))
        assert coordinator.run(run(training, where=[condition], **data)).error is None
    assert {entry["kind"] for entry in owner(processes, "history")} == {"answer", "update"}


def test_approval_and_history_show_every_expression_and_analysis(processes):
    Coordinator(processes, {"a": site(processes, "a", patients(100), OPEN, {"policy.runs": "approved"})})
    analyses = {"table": MEANS, "model": formula("crp ~ log(days) + old")["analysis"]}
    study = run({"analyses": analyses}, where=["age > 20"], derive={"old": "age > 65"})
    processes.run("starling", "run", "submit", write_toml(processes.folder / "run.toml", study))
    wait_until(lambda: owner(processes, "pending"), "the request")
    (request,) = owner(processes, "pending")
    processes.run("starling", "worker", "approve", request["id"], "--config=a.toml")
    processes.run("starling", "run", "watch", request["run"])
    entry = owner(processes, "history")[-1]
    assert sorted(entry["analyses"]) == ["model (glm)", "table (describe)"]
    assert 'Analysis "table"' in " ".join(request["reads"])
    for text in ["where age > 20", "old = age > 65", "log(days)"]:
        assert text in " ".join(request["reads"]) and text in " ".join(entry["expressions"])


def test_peers_apply_the_same_checks(processes):
    keys = site(processes, "a", patients(100), {"policy": {"expressions": False}, "model_readers": ["operator *"]})
    peers = Peers(processes, {"a": keys, "b": keys})
    gossip = {**TRAINING, "mode": "decentralised", "algorithm.kind": "dpsgd", "topology": {"kind": "ring", "nodes": 2}}
    assert "policy.expressions" in str(peers.run(run(gossip, where=["age > 30"])))
    keys["policy"]["expressions"] = True
    assert "expressions exclude" in str(peers.run(run(gossip, where=["age > 2"])))
    assert peers.run(run(gossip, where=["age > 30"])).error is None
