"""The unedited file from `init run --epsilon` gives a useful model, or says that it did not."""

import io
import json
import sys

import numpy as np
import pandas as pd
import pytest
import tomllib
from safetensors import safe_open

from harness.paths import ROOT
from harness.settings import merged
from harness.targets import Coordinator, Peers, simulate, starling

SITES = {"north": 2400, "east": 1200, "south": 400}
# Real sites draw noise that no seed controls. With this many times the rows, it is far below the tolerances.
LARGE = 8
BUDGET = {"budgets.visits": {"epsilon": 3.0, "delta": 1e-5}}


def table(rows, target, seed):
    rng = np.random.default_rng(seed)
    year, income, smoker = rng.integers(1995, 2005, rows), rng.lognormal(10, 0.6, rows), rng.random(rows) < 0.3
    area = np.where(np.arange(rows) % 300, rng.choice(["town", "country"], rows, p=[0.6, 0.4]), "island")
    signal = 0.4 * (year - 2000) + income / 15_000 + 1.5 * smoker + (area == "town") - 2.7
    outcomes = {
        "number": (5000 + 100 * (signal + rng.normal(size=rows))).round(1),
        "two": np.where(1.5 * signal + rng.logistic(size=rows) > 1, "Yes", "No"),
        "several": np.take(["low", "middle", "high"], np.digitize(signal + 0.5 * rng.logistic(size=rows), [-1, 1])),
    }
    outcomes["shuffled"] = rng.permutation(outcomes["two"])
    columns = {"year": year, "net income": np.where(rng.random(rows) < 0.05, np.nan, income.round())}
    return pd.DataFrame(columns | {"smoker": smoker, "area": area, "y": outcomes[target]})


def generate(processes, target, *flags, model="linear", size=1):
    flags = (*flags, f"--model={model}") if model else flags
    (processes.folder / "visits").mkdir()
    for seed, (site, rows) in enumerate(SITES.items()):
        table(size * rows, target, seed).to_csv(processes.folder / f"visits/{site}.csv", index=False)
    ended = starling(processes, "init", "run", "visits", "--target=y", "--epsilon=3", *flags)
    assert ended.returncode == 0 and "ε does not cover" in ended.stdout + ended.stderr, ended
    return tomllib.loads((processes.folder / "run.toml").read_text())


def skill(processes, model, target):
    new = table(2000, target, 9)
    new.drop(columns="y").to_csv(processes.folder / "new.csv", index=False)
    predicted = pd.read_csv(io.StringIO(starling(processes, "predict", model, "--data=new.csv").stdout))
    truth = new[["y"]].set_axis(["prediction"], axis=1)
    if target != "number":
        truth = pd.get_dummies(new.y, dtype=float).rename(columns=lambda name: f"p({name})")
    return 1 - ((predicted[truth.columns] - truth) ** 2).mean().sum() / truth.var().sum()


def warnings(outcome):
    assert outcome.error is None, outcome.error
    return {warning["cause"]["code"]: warning["text"] for warning in outcome.summary["summary"]["warnings"]}


def metadata(model, key):
    with safe_open(model, "numpy") as file:
        return json.loads(file.metadata()[key])


def has_surveyed_scale(schema):
    """The target's deviation is 210, and its range implies 1,732."""
    return 150 < schema["label"]["std"] < 400


def site_configs(processes):
    source = lambda site: {"kind": "table", "path": processes.folder / f"visits/{site}.csv"}  # noqa: E731
    return {site: merged({"data.visits": source(site)}, BUDGET) for site in SITES}


@pytest.mark.parametrize(
    ("target", "model", "least"),
    [
        ("number", "linear", 0.65),
        ("two", "linear", 0.45),
        ("several", "linear", 0.35),
        ("number", "network", 0.65),
        ("two", None, 0.3),
    ],
)
def test_the_generated_run_is_useful_and_has_no_warning(processes, target, model, least):
    outcome = simulate(processes, generate(processes, target, model=model), "--data=visits")
    assert warnings(outcome) == {}
    actual = skill(processes, outcome.models[0].with_name("model.safetensors" if model else "model.json"), target)
    assert actual > least
    scores = {score["metric"]: score["value"] for score in outcome.summary["summary"]["scores"]}
    assert scores["r2" if target == "number" else "brier_skill"] == pytest.approx(actual, abs=0.2)


def test_a_surveyed_model_warns_about_a_larger_unit(processes):
    (model,) = simulate(processes, generate(processes, "two"), "--data=visits").models
    new = table(200, "two", 9)
    new["net income"] /= 1000
    new.to_csv(processes.folder / "new.csv", index=False)
    assert "far below the model's mean" in starling(processes, "predict", model, "--data=new.csv").stderr


def test_declarations_have_no_categories_and_wide_ranges(processes):
    run = generate(processes, "two")
    assert run["data"]["variables"] == {
        "year": {"range": [1900, 2100]},
        "net income": {"range": [0, 1_000_000]},
        "smoker": {"values": ["False", "True"]},
        "area": {"values": "survey"},
        "y": {"values": ["No", "Yes"], "target": True},
    }
    north = processes.folder / "visits/north.csv"
    north.write_text(north.read_text() + "1850,987654321,True,Zenzi's farm,No\n")
    processes.run("starling", "init", "run", "visits", "--target=y", "--epsilon=3", "--model=linear", "--force")
    assert tomllib.loads((processes.folder / "run.toml").read_text()) == run


def test_a_header_may_have_a_line_break(processes):
    table(500, "two", 0).rename(columns={"year": "visit\nyear"}).to_csv(processes.folder / "visits.csv", index=False)
    processes.run("starling", "init", "run", "visits.csv", "--target=y", "--epsilon=3")
    assert "visit year" in tomllib.loads((processes.folder / "run.toml").read_text())["data"]["variables"]


def test_a_range_that_is_100_times_too_wide_costs_little(processes):
    run = generate(processes, "number")
    wide = {"year": [1000, 4000], "net income": [0, 4e7], "y": [0, 300_000]}
    widened = merged(run, {f"data.variables.{name}.range": ends for name, ends in wide.items()})
    usual, surveyed = (
        skill(processes, simulate(processes, it, "--data=visits").models[0], "number") for it in (run, widened)
    )
    assert surveyed > usual - 0.03
    assert "privacy.survey" in simulate(processes, merged(widened, {"privacy.survey": False}), "--data=visits").error


@pytest.mark.parametrize(("column", "values"), [("area", ["country", "town"]), ("y", ["No", "Yes"])])
def test_a_run_stops_after_the_survey_if_a_site_has_undeclared_codes(processes, column, values):
    run = merged(generate(processes, "two"), {"rounds": 2, f"data.variables.{column}.values": values})
    east = processes.folder / "visits/east.csv"
    pd.read_csv(east).assign(**{column: lambda rows: "code " + rows[column]}).to_csv(east, index=False)
    outcome = Coordinator(processes, site_configs(processes)).run(run)
    assert f"values of `{column}` are not among its declared values (at east)" in outcome.error
    (ledger,) = processes.query("privacy", "ledger", "show", "visits", "--state-dir=state-north")
    assert ledger["budget"]["remaining"] > 2.2


@pytest.mark.parametrize("route", ["simulator", "coordinator", "peers", "trees", "masked trees", "simulated trees"])
def test_the_survey_finds_what_the_analyst_s_table_lacks_and_no_rare_value(processes, route):
    (processes.folder / "visits").mkdir()
    for seed, site in enumerate(SITES):
        rows = table(3000, "several", seed)
        rows.loc[:9, "area"] = "Zenzi's farm"
        if site == "north":
            rows = rows[rows.y != "high"].replace({"area": {"town": "country"}})
        rows.to_csv(processes.folder / f"visits/{site}.csv", index=False)
    flags = ["--mode=decentralised"] if route == "peers" else [] if "trees" in route else ["--model=linear"]
    generating = "init", "run", "visits/north.csv", "--dataset=visits", "--target=y", "--epsilon=3", "--sites=3"
    processes.run("starling", *generating, *flags)
    text = (processes.folder / "run.toml").read_text()
    assert not any(value in text for value in ("Zenzi", "country", "middle"))
    run = merged(tomllib.loads(text), {"analysis.count": 8} if "trees" in route else {"rounds": 5})
    secret = {"secure.secret": processes.new_secret()} if "masked" in route else {}
    sites = {
        site: merged(keys, secret, {"policy.analyses": ["trees"]}) for site, keys in site_configs(processes).items()
    }
    if route.startswith("simulat"):
        outcome = simulate(processes, run, "--data=visits")
    elif route == "peers":
        readable = {site: keys | {"model_readers": ["operator admin"]} for site, keys in sites.items()}
        outcome = Peers(processes, readable).run(run, agree=True)
    else:
        outcome = Coordinator(processes, sites, merged(BUDGET)).run(run)
        assert ("secure" in outcome.summary["spec"]) == bool(secret)
        ledger = processes.folder / "state-south/ledger/visits.jsonl"
        independent = json.loads(processes.run(sys.executable, ROOT / "deploy/privacy/recompute.py", ledger))
        assert 2.8 < independent["epsilon"] <= 3.0 and independent["threshold_delta"] == pytest.approx(1e-8)
    assert outcome.error is None, outcome.error
    model = outcome.models[0]
    if "trees" in route:
        if route.startswith("simulated"):
            trees = model.with_name("model.json")
        else:
            processes.run("starling", "run", "export", "visits", "--model", "--to=trees.json")
            trees = processes.folder / "trees.json"
        assert "town" in trees.read_text() and "Zenzi" not in trees.read_text() + model.read_text()
        assert json.loads(model.read_text())["rows_used"] > 6500
    else:
        schema = metadata(model, "schema")
        assert schema["label"]["values"] == ["high", "low", "middle"]
        assert schema["columns"][0]["values"] == ["country", "town", "(rare values)"]


def test_classes_that_the_noise_hides_stop_the_run_with_advice(processes):
    table(90, "several", 0).to_csv(processes.folder / "visits.csv", index=False)
    processes.run("starling", "init", "run", "visits.csv", "--target=y", "--epsilon=0.5")
    run = tomllib.loads((processes.folder / "run.toml").read_text())
    assert "list the `values` of `y`" in simulate(processes, run, "--data=visits.csv").error


def test_the_shortest_run_of_dp_sgd_reports_the_bias_of_a_small_norm(processes):
    run = merged(generate(processes, "two"), {"evaluation": None, "privacy.clip_norm": 0.05, "local.lr": 1.0})
    run["data"]["variables"] = {name: run["data"]["variables"][name] for name in ("area", "y")}
    assert "`privacy.clip_norm`" in warnings(simulate(processes, run, "--data=visits"))["biased_predictions"]


def test_peers_run_the_generated_file_and_share_its_evaluation(processes):
    run = merged(generate(processes, "number", "--mode=decentralised", model=None, size=LARGE), {"rounds": 30})
    outcome = Peers(processes, site_configs(processes)).run(run, agree=True)
    assert warnings(outcome) == {} and skill(processes, outcome.models[0], "number") > 0.6
    assert outcome.summary["summary"]["scores"][0]["metric"] == "r2"


def test_a_shuffled_outcome_is_reported(processes):
    assert "no_better_than_constant" in warnings(simulate(processes, generate(processes, "shuffled"), "--data=visits"))


def test_a_bias_from_clipping_names_the_norm(processes):
    run = merged(generate(processes, "two"), {"privacy.clip_norm": 0.05, "local.lr": 1.0, "privacy.run_epsilon": 30.0})
    run["data"]["variables"] = {name: run["data"]["variables"][name] for name in ("area", "y")}
    run["privacy"]["survey"] = True
    assert "`privacy.clip_norm`" in warnings(simulate(processes, run, "--data=visits"))["biased_predictions"]


def test_understated_costs_are_reported_although_most_are_zero(processes):
    rng = np.random.default_rng(1)
    age = rng.normal(size=8000)
    cost = np.where(rng.logistic(size=8000) + age > 3, rng.lognormal(7, 0.5, 8000), 0)
    pd.DataFrame({"age": age, "y": cost}).round(2).to_csv(processes.folder / "visits.csv", index=False)
    processes.run("starling", "init", "run", "visits.csv", "--target=y", "--epsilon=50", "--model=linear")
    run = tomllib.loads((processes.folder / "run.toml").read_text())
    assert "biased_predictions" in warnings(simulate(processes, run, "--data=visits.csv"))


def test_a_diverged_private_model_is_reported_without_an_evaluation(processes):
    changes = {"evaluation": {"central": False}, "local.lr": 3.0, "rounds": 5}
    outcome = simulate(processes, merged(generate(processes, "number"), changes), "--data=visits")
    assert "no_better_than_constant" in warnings(outcome)


def test_real_sites_pay_for_the_survey_within_the_runs_epsilon(processes):
    run = merged(generate(processes, "number", size=LARGE), {"rounds": 30, "privacy.delta": 1e-5})
    federation = Coordinator(processes, site_configs(processes), merged(BUDGET))
    outcome = federation.run(run)
    assert warnings(outcome) == {} and skill(processes, outcome.models[0], "number") > 0.6
    guarantee = metadata(outcome.models[0], "privacy")
    assert (guarantee["epsilon"], guarantee["delta"], guarantee["unit"]) == (3.0, 1e-5, "record")
    assert "ranges and categories" in guarantee["not_covered"]
    assert has_surveyed_scale(metadata(outcome.models[0], "schema"))
    processes.run("starling", "privacy", "ledger", "export", "visits", "--to=coordinator.jsonl")
    at_site = processes.folder / "state-south/ledger/visits.jsonl"
    for ledger in "coordinator.jsonl", at_site:
        independent = processes.run(sys.executable, ROOT / "deploy/privacy/recompute.py", ledger)
        assert 2.8 < json.loads(independent)["epsilon"] <= 3.0
    assert at_site.read_text().count("/evaluation") == 3
    assert processes.query("worker", "history", "--state-dir=state-south")[0]["epsilon"] > 1
    assert len(processes.query("worker", "results", "--state-dir=state-south")) == 1
    for file in "site.html", "site.safetensors":
        processes.run("starling", "worker", "export", "visits", "--state-dir=state-south", "--to", file)
    assert metadata(processes.folder / "site.safetensors", "privacy") == guarantee
    page = (processes.folder / "site.html").read_text()
    assert "at most 3.0000 at δ = 1e-5" in page and guarantee["not_covered"] in page and "cover 0 rows" not in page


def test_no_site_pays_for_a_survey_if_another_lacks_the_budget(processes):
    run, sites = generate(processes, "number"), site_configs(processes)
    sites["east"] = merged(sites["east"], {"budgets.visits.epsilon": 1.0})
    assert "east" in Coordinator(processes, sites).run(run).error
    assert not list(processes.folder.glob("state-*/noised-scores/*"))


def test_peers_agree_on_surveyed_scales(processes):
    run = generate(processes, "number", size=LARGE)
    gossip = {"mode": "decentralised", "algorithm": {"kind": "dfedavg"}, "topology": {"kind": "full", "nodes": 3}}
    run = merged(run, gossip, {"rounds": 3, "evaluation": None, "cohort": None, "share_result": None})
    outcome = Peers(processes, site_configs(processes)).run(run)
    assert outcome.error is None, outcome.error
    first, *others = (metadata(model, "schema") for model in outcome.models)
    assert others == [first] * 2 and has_surveyed_scale(first)
