"""Runs of different kinds share a standing privacy budget, at a site and at the coordinator."""

import json
import re
import shutil
from urllib.request import ProxyHandler, build_opener

import numpy as np
import pytest
import tomllib

from harness.paths import ROOT
from harness.processes import free_addresses, wait_until
from harness.settings import merged, privacy
from harness.targets import Coordinator, simulate, starling

SAMPLES = ROOT / "deploy" / "samples"
WITH_SCHEMA = ROOT / "cli" / "tests" / "fixtures" / "private-with-schema.toml"
SAMPLE = merged(tomllib.loads(WITH_SCHEMA.read_text()), {"cohort": None})
SUMMARY = merged({"name": "summary", "analysis.kind": "describe", "data": SAMPLE["data"], "privacy.delta": 1e-5})
SITE = {"data.ward": {"kind": "table", "path": SAMPLES / "ward-2.csv"}, "policy.analyses": ["describe"]}
BUDGET = {"budgets": {"ward": {"epsilon": 3.0, "delta": 1e-5}}}
AT_SITE = "--state-dir", "state-a"


def costing(run, epsilon, **keys):
    return merged(run, {"privacy.run_epsilon": epsilon}, {f"privacy.{key}": value for key, value in keys.items()})


def ledger(processes, *flags):
    return json.loads(processes.run("starling", "privacy", "ledger", "show", "--json", *flags))


@pytest.mark.parametrize("holder", ["site", "coordinator"])
@pytest.mark.long
def test_three_runs_share_a_budget_and_a_refusal_says_what_fits(processes, holder):
    is_site = holder == "site"
    site = merged(SITE, BUDGET, {} if is_site else {"budgets.ward.epsilon": 8.0})
    federation = Coordinator(processes, {"a": site}, {} if is_site else BUDGET)
    flags = AT_SITE if is_site else ()
    for run in SUMMARY, SAMPLE, merged(SAMPLE, {"local.steps": 40, "privacy.sampling.rate": 0.02}):
        assert federation.run(costing(run, 1.0)).error is None
    shown = ledger(processes, *flags)
    assert shown["budget"]["rule"] == "gaussian_filter"
    assert 1.7 < shown["epsilon"] < shown["budget"]["charged"] < 2.0
    text = processes.run("starling", "privacy", "ledger", "show", *flags)
    assert text.split()[-1] == f"{shown['budget']['remaining']:g}"

    refused = federation.run(costing(SAMPLE, 2.9))
    advice = re.search(r"above the budget of 3 .*run_epsilon = (\d\.?\d?)`", refused.error + refused.messages)
    assert advice, refused
    assert ledger(processes, *flags) == shown
    assert federation.run(costing(SAMPLE, float(advice[1]))).error is None
    assert 2.9 < ledger(processes, *flags)["budget"]["charged"] <= 3.0


def test_the_history_gives_the_enforced_total_at_the_owners_delta(processes):
    assert Coordinator(processes, {"a": SITE | BUDGET}).run(costing(SUMMARY, 0.3, delta=1e-3)).error is None
    last = json.loads(processes.run("starling", "worker", "history", "--json", "--config=a.toml").splitlines()[-1])
    assert last["delta"] == 1e-5
    assert last["epsilon"] == ledger(processes, *AT_SITE)["budget"]["charged"] > 0.4


def test_a_first_run_may_take_the_whole_budget_and_a_reset_allows_another_adjacency(processes):
    federation = Coordinator(processes, {"a": SITE | BUDGET}, BUDGET)
    assert federation.run(costing(SAMPLE, 3.0, adjacency="replace_one")).error is None
    assert "ledger reset" in federation.run(costing(SUMMARY, 1.0)).error
    processes.kill("a")
    for flags in (), AT_SITE:
        processes.run("starling", "privacy", "ledger", "reset", "ward", "--reason=new records", *flags)
    processes.start("a", "starling", "worker", "--config=a.toml")
    assert federation.run(costing(SAMPLE, 1.0)).error is None
    for flags in (), AT_SITE:
        shown = ledger(processes, *flags)
        assert shown["adjacency"] == "zero_out" and shown["budget"]["charged"] == pytest.approx(1.0, abs=0.05)


def test_the_coordinators_budget_covers_central_noise_and_survives_a_restart(processes):
    listen, page = free_addresses(2)
    federation = Coordinator(processes, {"a": SITE}, BUDGET | {"listen": listen, "page": {"listen": page}})
    assert "has a privacy budget for `ward`" in federation.run(merged(SAMPLE, {"privacy": None})).error
    sampled = privacy("central_gaussian", sampling={"kind": "poisson", "rate": 0.5})
    for section in sampled, privacy("dp_ftrl"), privacy("central_discrete_gaussian"):
        run = merged(SAMPLE, {"rounds": 3, "algorithm": None, "privacy": section, "cohort.population": 2})
        outcome = federation.run(costing(run, 1.0, noise_multiplier=None))
        assert outcome.error is None
    shown = ledger(processes)
    html = build_opener(ProxyHandler({})).open(f"http://{page}/runs/{outcome.summary['id']}").read().decode()
    assert f"{shown['budget']['charged']:.6f} of 3" in html and "1 at δ = 1e-5, after all rounds" in html
    processes.restart("coordinator")
    wait_until(lambda: starling(processes, "run", "list").returncode == 0, "the coordinator")
    assert ledger(processes) == shown


def test_privacy_noise_with_steps_agrees_with_run_epsilon(processes):
    flags = "--rounds=5 --steps=4 --epsilon=3 --delta=1e-5 --sampling-rate=0.25 --json"
    planned = json.loads(processes.run("starling", "privacy", "noise", *flags.split()))
    checked = json.loads(processes.run("starling", "run", "check", WITH_SCHEMA, "--json"))
    assert planned["noise_multiplier"] == pytest.approx(checked["privacy"]["noise_multiplier"], rel=1e-4)


def test_the_private_sample_gives_calibrated_risks(processes):
    random, rows = np.random.default_rng(1), 6000
    age, temperature, crp = random.uniform(18, 100, rows), random.normal(37.8, 0.8, rows), random.gamma(2, 20, rows)
    cough, smoker = random.integers(0, 3, rows), (random.random(rows) < 0.3).astype(int)
    logit = -2.3 + 0.02 * (age - 59) + 0.6 * (temperature - 37.8) + 0.02 * (crp - 40) + 0.4 * (cough + smoker)
    truth = 1 / (1 + np.exp(-logit))
    diagnosis = np.where(random.random(rows) < truth, "pneumonia", "other")
    categories = np.take(["none", "dry", "productive"], cough), np.take(["no", "yes"], smoker), diagnosis
    table = np.column_stack([age.round(), temperature.round(1), crp.round(1), *categories])
    header = "age,temperature,crp,cough,smoker,diagnosis"
    np.savetxt(processes.folder / "ward.csv", table, "%s", ",", header=header, comments="")

    shipped = tomllib.loads((SAMPLES / "run-ward-private.toml").read_text())

    def risks(keys):
        run = merged(shipped, {"data.partition.kind": "iid"}, keys)
        (model,) = simulate(processes, run, "--data=ward.csv", "--clients=3").models
        lines = starling(processes, "predict", model, "--data=ward.csv", "--json").stdout.splitlines()
        return np.array([json.loads(line)["probabilities"]["pneumonia"] for line in lines])

    sample, clipped = risks({}), risks({"privacy.clip_norm": 0.5})
    print(f"mean risk: truth {truth.mean():.3f}, sample {sample.mean():.3f}, clip_norm = 0.5 {clipped.mean():.3f}")
    assert sample.mean() == pytest.approx(truth.mean(), abs=0.02)
    for fifth in np.split(np.argsort(sample), 5):
        assert sample[fifth].mean() == pytest.approx(truth[fifth].mean(), abs=0.04)
    assert clipped.mean() < 0.7 * truth.mean()


def test_a_runs_page_does_not_present_later_runs_as_its_own_cost(processes):
    (page,) = free_addresses(1)
    federation = Coordinator(processes, {"a": SITE | BUDGET}, {"page": {"listen": page}})
    capped = merged(SUMMARY, {"privacy.epsilon": 1.0})
    first = federation.run(capped).summary["id"]
    assert "run_epsilon" in federation.run(capped).error
    assert federation.run(costing(SUMMARY, 2.0)).error is None
    html = build_opener(ProxyHandler({})).open(f"http://{page}/runs/{first}").read().decode()
    assert "by all runs together, which is above this run's limit of 1" in html


@pytest.mark.parametrize("evidence", ["coordinator", "configuration"])
def test_a_lost_state_directory_does_not_renew_the_budget(processes, evidence):
    federation = Coordinator(processes, {"a": SITE | BUDGET})
    assert federation.run(costing(SUMMARY, 2.5)).error is None
    processes.kill("a")
    (processes.folder / "state-a").rename(processes.folder / "saved")
    if evidence == "coordinator":
        (processes.folder / ".a.toml.a.ledgers").unlink()
    else:
        (processes.folder / "a.toml").rename(processes.folder / "renamed.toml")
        assert "ledger of `ward` lacks" in starling(processes, "doctor", "--worker-config=renamed.toml").stdout
        processes.kill("coordinator")
        shutil.rmtree(processes.folder / "coordinator")
        federation.serve()
    federation.start_workers({"a": SITE | BUDGET})
    refused = federation.run(costing(SUMMARY, 0.5))
    assert "ledger of `ward` lacks" in refused.error and str(processes.folder) not in refused.error

    processes.kill("a")
    if evidence == "coordinator":
        processes.run("starling", "privacy", "ledger", "reset", "ward", "--reason=the disk failed", *AT_SITE)
    else:
        shutil.rmtree(processes.folder / "state-a")
        (processes.folder / "saved").rename(processes.folder / "state-a")
    federation.start_workers({"a": SITE | BUDGET})
    assert federation.run(costing(SUMMARY, 0.5)).error is None


def test_a_new_name_for_the_same_table_does_not_renew_the_budget(processes):
    federation = Coordinator(processes, {"a": SITE | BUDGET})
    assert federation.run(costing(SUMMARY, 2.5)).error is None

    def run_as(name):
        processes.kill("a")
        keys = {
            f"data.{name}": SITE["data.ward"],
            f"budgets.{name}": BUDGET["budgets"]["ward"],
            "policy.analyses": ["describe"],
        }
        federation.start_workers({"a": keys})
        return federation.run(merged(costing(SUMMARY, 0.5), {"data.name": name})).error

    processes.kill("a")
    federation.start_workers({"a": {"data.digits.kind": "digits"}})
    for name in "second", "third":
        assert "charged to the privacy ledger of `ward`" in run_as(name)
    assert run_as("ward") is None
    processes.run(
        "starling", "init", "site", SAMPLES / "ward-2.csv", "--name=b", "--out=a.toml", "--force", "--preset=private"
    )
    assert tomllib.loads((processes.folder / "a.toml").read_text())["state_dir"].endswith("/state-a")


def test_a_first_run_that_stops_early_leaves_the_rest_of_the_budget(processes):
    rng, names = np.random.default_rng(0), [f"x{column}" for column in range(12)]
    rows = [",".join(map(str, [*rng.random(12).round(2), ["ill", "well"][row % 2]])) for row in range(30)]
    (processes.folder / "a.csv").write_text("\n".join([",".join([*names, "y"]), *rows]))
    site = merged(SITE, BUDGET, {"data.ward.path": "a.csv", "policy.analyses": ["describe", "glm"]})
    variables = {name: {"range": [0, 1]} for name in names} | {"y": {"values": ["well", "ill"], "target": True}}
    summary = merged(SUMMARY, {"data": {"name": "ward", "variables": variables}})
    regression = merged(summary, {"analysis": {"kind": "glm", "family": "logistic", "outcome": "y"}})
    federation = Coordinator(processes, {"a": site})
    assert "rows" in federation.run(costing(regression, 3.0)).error
    assert ledger(processes, *AT_SITE)["budget"]["charged"] < 1.5
    assert "budget of 3" not in (federation.run(costing(summary, 2.0)).error or "")
    assert 2.0 < ledger(processes, *AT_SITE)["budget"]["charged"] < 3.0
    assert "budget of 3" in federation.run(costing(summary, 2.5)).error


def test_an_owners_release_obeys_the_sites_budget(processes):
    Coordinator(processes, {"a": SITE | BUDGET})
    processes.kill("a")
    release = "privacy", "release", "--what=records", "--data", SAMPLES / "ward-2.csv", *AT_SITE
    refused = starling(processes, *release, "--name=precise", "--deviation=0.5")
    assert refused.returncode and "budget of 3" in refused.stderr
    processes.run("starling", *release, "--name=rough", "--deviation=10")
    shown = ledger(processes, *AT_SITE)
    assert (shown["dataset"], shown["releases"]) == ("ward", 1)
    shutil.rmtree(processes.folder / "state-a")
    refused = starling(processes, *release, "--name=again", "--deviation=10")
    assert refused.returncode and "has no record" in refused.stderr and not refused.stdout
    processes.run("starling", *release, "--name=again", "--deviation=10", "--accept-lost-state")


def test_weights_keep_a_small_site_from_spoiling_dp_sgd(processes):
    rng, names = np.random.default_rng(0), [f"x{column}" for column in range(12)]

    def write(name, rows):
        x = rng.uniform(-1, 1, (rows, 12)).round(3)
        y = np.where(rng.logistic(size=rows) < 1.5 * x[:, :3].sum(axis=1), "ill", "well")
        lines = [",".join([*names, "y"]), *(",".join(map(str, [*row, label])) for row, label in zip(x, y, strict=True))]
        (processes.folder / f"{name}.csv").write_text("\n".join(lines))
        return {"data.ward": {"kind": "table", "path": f"{name}.csv"}}

    federation = Coordinator(processes, {"large": write("large", 2000), "small": write("small", 20)})
    write("test", 1000)
    variables = {name: {"range": [-1, 1]} for name in names} | {"y": {"values": ["ill", "well"], "target": True}}
    run = merged(SAMPLE, {"data": {"name": "ward", "variables": variables}, "cohort.min_workers": 2})

    def loss(keys):
        settings = costing(merged(run, keys), 2.0)
        model = federation.run(settings).models[0]
        return processes.query("evaluate", "--model", model, "--run", federation.run_file(settings), "--data=test.csv")[
            0
        ]["loss"]

    # A constant has a loss of 0.69, and the true model 0.52.
    assert loss({"algorithm.weighting": None}) < 0.62 < loss({"algorithm.weighting": "uniform"})
    unknown_sizes = federation.run_file(merged(run, {"privacy.adjacency": "add_remove"}))
    assert "which hides the sizes" in starling(processes, "run", "check", unknown_sizes).stderr


@pytest.mark.parametrize(("steps", "period"), [(1, "round"), (2, "step")])
def test_calibration_says_how_often_units_are_sampled(processes, steps, period):
    flags = f"--rounds 2 --steps {steps} --sampling-rate 0.1 --epsilon 3 --delta 1e-5 --accountant rdp"
    assert f"probability 0.1 each {period}" in processes.run("starling", "privacy", "noise", *flags.split())
