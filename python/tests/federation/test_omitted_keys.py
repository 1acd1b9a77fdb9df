"""The shortest run files and site files give the pooled answer, or a message that names the cause."""

import json
import urllib.error
import urllib.request

import numpy as np
import pandas as pd
import pytest
import tomllib

from harness.processes import wait_until
from harness.settings import merged, privacy
from harness.targets import Coordinator, Peers, simulate, starling
from starling import load

SITES = "a", "b", "c"
TRAINING = {"name": "r", "rounds": 3, "model.kind": "linear", "data.name": "t", "cohort.min_workers": 3}
ANALYSIS = {"name": "r", "data.name": "t", "cohort.min_workers": 3}


def write_sites(processes, visits):
    """Writes 100 patients with this many visits at each site, and returns the pooled rows."""
    (processes.folder / "sites").mkdir()
    tables = []
    for site, count in zip(SITES, visits, strict=True):
        rng, people = np.random.default_rng(ord(site)), np.repeat(np.arange(100), count)
        dose, usual = rng.normal(size=(2, 100))[:, people]
        sbp = 130 + 5 * dose + 10 * usual + rng.normal(0, 4, len(people))
        ids = [f"{site}{person:04}" for person in people]
        tables.append(pd.DataFrame({"patient_id": ids, "dose": dose, "sbp": sbp}).round(2))
        tables[-1].to_csv(processes.folder / f"sites/{site}.csv", index=False)
    return pd.concat(tables, ignore_index=True)


def sites(*layers):
    table = {"kind": "table", "label": "sbp"}
    return {name: merged({"data.t": table | {"path": f"sites/{name}.csv"}, "policy": {}}, *layers) for name in SITES}


def standard_errors(rows):
    """Returns the errors of least squares, clustered as by R's `vcovCL(type = "HC1")` if people repeat."""
    x, n, people = np.c_[np.ones(len(rows)), rows.dose], len(rows), rows.patient_id.nunique()
    inverse = np.linalg.inv(x.T @ x)
    residuals = rows.sbp.to_numpy() - x @ inverse @ x.T @ rows.sbp.to_numpy()
    if people == n:
        return np.sqrt(np.diag(inverse) * (residuals @ residuals) / (n - 2))
    scores = pd.DataFrame(x * residuals[:, None]).groupby(rows.patient_id).sum().to_numpy()
    return np.sqrt(np.diag(inverse @ scores.T @ scores @ inverse) * people / (people - 1) * (n - 1) / (n - 2))


@pytest.mark.parametrize("visits", [(8, 3, 1), (1, 1, 1)])
def test_standard_errors_cluster_by_person_where_people_repeat(processes, visits):
    rows = write_sites(processes, visits)
    expected = standard_errors(rows)
    run = merged(ANALYSIS, {"secure": {}, "analysis": {"kind": "glm", "family": "linear", "outcome": "sbp"}})
    keys = {"data.t.person": "patient_id", "policy.analyses": ["glm"], "secure.secret": processes.new_secret()}
    simulated = simulate(processes, run, "--data=sites", "--read=person=patient_id")
    for outcome in simulated, Coordinator(processes, sites(keys)).run(run):
        assert outcome.error is None
        report = json.loads(outcome.models[0].read_text())
        assert [row["std_error"] for row in report["tables"]["coefficients"]] == pytest.approx(expected, rel=1e-6)
        assert " ".join(report["notes"]).count("clustered by person") == (2 if len(rows) > 300 else 0)


def test_the_methods_of_a_weighted_cox_model_name_one_estimator(processes):
    write_sites(processes, (8, 8, 8))
    for path in (processes.folder / "sites").iterdir():
        pd.read_csv(path).assign(died=lambda rows: rows.index % 2, w=lambda rows: 1 + rows.index % 3).to_csv(
            path, index=False
        )
    cox = {"kind": "cox", "time": "sbp", "event": "died", "weights": "w"}
    outcome = simulate(processes, merged(ANALYSIS, {"analysis": cox}), "--data=sites", "--read=person=patient_id")
    assert outcome.error is None, outcome.error
    text = outcome.models[0].read_text()
    assert "with standard errors clustered by person" in text and "with sandwich" not in text


def test_a_simulated_regression_warns_about_people_that_nothing_names(processes):
    write_sites(processes, (8, 8, 8))
    run = merged(ANALYSIS, {"analysis": {"kind": "glm", "family": "linear", "outcome": "sbp"}})
    for keys, flags, warns in [
        ({}, [], True),
        ({}, ["--read=person=patient_id"], False),
        ({"analysis.errors": "model"}, [], False),
    ]:
        outcome = simulate(processes, merged(run, keys), "--data=sites", *flags)
        assert outcome.error is None and ("standard errors may be too small" in outcome.messages) == warns


@pytest.mark.usefixtures("on_path")
@pytest.mark.parametrize("kind", ["fedavg", "fedprox", "feddyn", "scaffold", "fedyogi"])
def test_the_shortest_run_is_calibrated_on_unequal_sites(processes, kind):
    (processes.folder / "sites").mkdir()
    rng, tables = np.random.default_rng(0), []
    for site, rows, risk in zip(SITES, (3400, 300, 300), (-1.8, 1.0, 1.0), strict=True):
        crp = rng.normal(size=rows).round(2)
        tables.append(pd.DataFrame({"crp": crp, "ill": np.where(rng.logistic(risk + crp) > 0, "yes", "no")}))
        tables[-1].to_csv(processes.folder / f"sites/{site}.csv", index=False)
    # The server's momentum takes longer to settle.
    pooled, rounds = pd.concat(tables), 100 if kind == "fedyogi" else 40
    outcome = simulate(processes, merged(TRAINING, {"rounds": rounds, "algorithm.kind": kind}), "--data=sites")
    risks = load(outcome.models[0]).predict_proba(pooled[["crp"]])[:, 1]
    assert risks.mean() == pytest.approx((pooled.ill == "yes").mean(), abs=0.025)


def test_a_built_in_model_is_scored_and_selected_on_every_route(processes):
    write_sites(processes, (1, 1, 1))
    peers = {"mode": "decentralised", "topology": {"kind": "full", "nodes": 3}, "cohort": None}
    outcomes = (
        simulate(processes, merged(TRAINING), "--data=sites"),
        simulate(processes, merged(TRAINING), "--data=sites/a.csv"),
        Coordinator(processes, sites()).run(merged(TRAINING)),
        Peers(processes, sites({"model_readers": ["operator admin"]})).run(merged(TRAINING, peers), agree=True),
    )
    for outcome in outcomes:
        assert outcome.error is None
        losses = [line["eval_loss" if "members" in line else "federated_loss"] for line in outcome.rounds]
        assert min(losses) > 0
        assert outcome.summary["summary"]["best_round"] == np.argmin(losses)


def test_a_site_without_a_policy_declines_a_filter(processes):
    write_sites(processes, (1, 1, 1))
    coordinator = Coordinator(processes, {})
    table = f"data.t = {{ kind = 'table', path = '{processes.folder}/sites/a.csv', label = 'sbp' }}"
    (processes.folder / "a.toml").write_text(f"name = 'a'\ncoordinator = 'http://{coordinator.address}'\n{table}")
    processes.start("a", "starling", "worker", "--config=a.toml")
    wait_until(lambda: coordinator.query("worker", "list"), "the worker")
    assert "policy.expressions" in coordinator.run(merged(TRAINING, {"cohort": None, "data.where": ["dose > 2"]})).error


@pytest.mark.parametrize("answer", [{}, {"data.t.person": "patient_id"}, {"data.t.exclude": ["patient_id"]}])
def test_a_budget_needs_the_owner_s_word_on_repeated_identifiers(processes, answer):
    write_sites(processes, (8, 8, 8))
    variables = {"dose": {"range": [-9, 9]}, "sbp": {"range": [0, 300], "target": True}}
    run = merged(TRAINING, {"data.variables": variables, "local.steps": 1, "privacy": privacy("dp_sgd")})
    outcome = Coordinator(processes, sites({"budgets.t": {"epsilon": 50, "delta": 1e-5}}, answer)).run(run)
    assert ("`patient_id` seems to identify people" in processes.log("a")) == (not answer)
    assert (outcome.error is None) == bool(answer), outcome.error
    assert "patient_id" not in f"{outcome.error} {outcome.messages}"


@pytest.mark.parametrize("has_secret", [True, False])
def test_a_generated_run_is_masked_if_it_can_be(processes, has_secret):
    write_sites(processes, (1, 1, 1))
    runs = {}
    for model in "linear", "trees":
        processes.run("starling", "init", "run", "sites", "--target=sbp", "--dataset=t", f"--model={model}", "--force")
        runs[model] = tomllib.loads((processes.folder / "run.toml").read_text())
    coordinator = Coordinator(processes, sites({"secure.secret": processes.new_secret()} if has_secret else {}))
    outcome = coordinator.run(merged(runs["linear"], {"rounds": 2}))
    assert outcome.error is None and ("secure" in outcome.summary["spec"]) == has_secret
    if not has_secret:
        submitted = starling(processes, "run", "submit", coordinator.run_file(runs["trees"]), "--json")
        assert "lacks the federation's secret" in submitted.stderr
        run = json.loads(submitted.stdout)["id"]
        wait_until(lambda: "lacks the federation's secret" in processes.show(run)["reason"], "the reason")


@pytest.mark.parametrize("flag", ["--epsilon=2", "--model=network", "--model=trees"])
def test_a_column_that_a_site_leaves_out_is_named_before_any_approval(processes, flag):
    write_sites(processes, (1, 1, 1))
    processes.run("starling", "init", "run", "sites", "--target=sbp", "--dataset=t", flag)
    budget = {"budgets.t": {"epsilon": 3, "delta": 1e-5}}
    own = budget if "epsilon" in flag else {"secure.secret": processes.new_secret()}
    configs = sites({"policy.runs": "approved", "policy.analyses": ["trees"]}, own)
    configs["c"] = merged(configs["c"], {"data.t.use": ["sbp"]})
    coordinator = Coordinator(processes, configs)
    run = coordinator.query("run", "submit", "run.toml")[0]["id"]
    wait_until(lambda: "refused by c (the run uses column `dose`" in processes.show(run)["reason"], "the reason")


def test_with_tls_only_health_and_metrics_need_no_sign_in(processes):
    processes.create_authority()
    config = {"data_dir": "store", "tls.authority": "ca/authority.pem", "dashboard.listen": "127.0.0.1:0"}
    processes.start_server("coordinator", "coordinator", merged(config), "--dashboard-address-file=dashboard")
    address = processes.address("coordinator", "dashboard")

    def is_served(path):
        try:
            with urllib.request.urlopen(f"http://{address}/{path}") as answer:
                return "sign-in" not in answer.url
        except urllib.error.HTTPError as error:
            assert error.code in (401, 403), path
            return False

    paths = "", "runs.json", "runs/r", "runs/r/log.json", "workers", "workers.json", "compare", "catalogue"
    assert not any(map(is_served, paths)) and is_served("metrics") and is_served("health.json")
