"""Networks, trees and regressions report the same figures, also at sites with the preset `consortium`."""

import numpy as np
import pandas as pd
import pytest
import tomllib

from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, simulate

SITES = {"north": 900, "east": 500, "south": 40}
GLM = {"kind": "glm", "family": "logistic", "outcome": "ill"}
FIGURES = {"accuracy", "loss", "auroc", "average_precision", "f1", "calibration_error", "brier"}


def write_tables(folder, outcome):
    folder.mkdir()
    for site, rows in SITES.items():
        random = np.random.default_rng(list(site.encode()))
        a, b, noise = random.normal(size=(3, rows))
        table = pd.DataFrame({"a": a.round(3), "b": b.round(3), "ill": outcome(a + b, noise)})
        table.to_csv(folder / f"{site}.csv", index=False)


def is_ill(risk, noise):
    return np.where(risk + noise / 2 > 1.5, "yes", "no")


def generated(processes, model):
    file = processes.folder / f"{model}.toml"
    processes.run("starling", "init", "run", "d", "--target=ill", "--secure", f"--model={model}", f"--out={file}")
    shorter = {"analysis.count": 8, "analysis.depth": 2, "analysis.rate": 0.6} if model == "trees" else {"rounds": 80}
    return merged(tomllib.loads(file.read_text()), shorter)


def start_federation(processes, east="pooled", is_masked=True):
    processes.run("starling", "init", "site", "d/north.csv", "--target=ill", "--preset=consortium", "--out=preset.toml")
    policy = tomllib.loads((processes.folder / "preset.toml").read_text())["policy"] | {"runs": "all"}
    assert policy["score_histograms"] == "pooled"
    secure = {"secure": {"secret": processes.new_secret()}} if is_masked else {}
    sites = {
        site: {
            "data": {"d": {"kind": "table", "path": f"d/{site}.csv", "label": "ill"}},
            "policy": policy | ({"score_histograms": east} if site == "east" else {}),
            **secure,
        }
        for site in SITES
    }
    return Coordinator(processes, sites)


def codes(findings):
    return {finding["cause"]["code"] for finding in findings}


def scores(summary):
    return {score["metric"]: score["value"] for score in summary["scores"]}


def own_evaluation(processes, name):
    def find():
        runs = processes.query("worker", "results", "--state-dir=state-north")
        return [run for run in runs if run["name"] == name and run["state"] == "finished"]

    wait_until(find, "the result at north")
    return find()[0]["summary"]["own_evaluation"]


def test_every_model_gets_the_same_figures_although_one_site_has_few_cases(processes):
    write_tables(processes.folder / "d", is_ill)
    coordinator, trees = start_federation(processes), generated(processes, "trees")
    glm = trees | {"analysis": GLM, "data": {"name": "d", "held_out": "content"}}
    runs = {"network": generated(processes, "network"), "trees": trees, "glm": glm}
    found = {}
    for name, run in runs.items():
        outcome = coordinator.run(run | {"name": name})
        assert outcome.error is None
        summary, last = outcome.summary["summary"], outcome.rounds[-1]
        assert not codes(summary["warnings"]), summary
        assert not {"no_better_than_constant", "biased_predictions"} & {it["check"] for it in summary["unchecked"]}
        assert {"loss", "accuracy", *last["eval_metrics"]} == FIGURES and last["federated_loss"] > 0
        found[name] = scores(summary)
        assert found[name].keys() == {"accuracy", "auroc"} and found[name]["auroc"] > 0.9

        own = own_evaluation(processes, name)
        assert 50 < own["rows"] < 130 and scores(own)["auroc"] > 0.85 and not own["warnings"]

    check = runs["network"] | {"name": "check", "evaluation": {"only": True}}
    processes.run("starling", "run", "export", "glm", "--model", "--to=glm.json")
    for name, flag in {"trees": "--from=trees", "glm": "--weights=glm.json"}.items():
        run = coordinator.submit(check, flag)
        processes.run("starling", "run", "watch", run, "--strict")
        assert scores(processes.show(run)["summary"]) == pytest.approx(found[name], abs=1e-6)


@pytest.mark.parametrize(
    ("analysis", "held_out"), [(GLM, None), ({"kind": "trees", "outcome": "ill", "count": 2, "depth": 2}, "content")]
)
def test_a_masked_fit_is_evaluated_only_by_its_own_sites(processes, analysis, held_out):
    write_tables(processes.folder / "d", is_ill)
    secret, paths = processes.new_secret(), {"a": "north", "b": "east", "c": "north", "d": "east"}
    keys = {"policy.analyses": ["glm", "trees"], "secure.secret": secret}
    sites = {site: keys | {"data.d": {"kind": "table", "path": f"d/{path}.csv"}} for site, path in paths.items()}
    coordinator, three = Coordinator(processes, sites), {"cohort.workers": list("abc"), "cohort.min_workers": 3}
    run = merged({"name": "fit", "data.name": "d", "secure": {}}, {"data.held_out": held_out})
    assert coordinator.run(merged(run, three, {"analysis": analysis})).error is None
    check = merged(run, {"name": "check", "evaluation.only": True})
    assert "with the same sites" in coordinator.run(merged(check, {"cohort.min_workers": 4}), "--from=fit").error
    assert processes.wait_for_state(coordinator.submit(merged(check, three), "--from=fit"), "finished")


def test_the_report_of_an_unmasked_run_says_how_to_get_its_roc_plot(processes):
    write_tables(processes.folder / "d", is_ill)
    coordinator, run = start_federation(processes, is_masked=False), generated(processes, "network")
    del run["secure"]
    assert "auroc" not in scores(coordinator.run(run | {"name": "plain", "rounds": 10}).summary["summary"])
    processes.run("starling", "run", "report", "plain", "--to=report.html")
    assert "starling init run --secure" in (processes.folder / "report.html").read_text()


@pytest.mark.parametrize("east", ["pooled", False])
def test_a_useless_model_is_reported_unless_a_policy_prevents_it(processes, east):
    write_tables(processes.folder / "d", lambda _, noise: np.where(noise > 1, "yes", "no"))
    coordinator = start_federation(processes, east)
    for model in "network", "trees":
        summary = coordinator.run(generated(processes, model)).summary["summary"]
        texts = {warning["cause"]["code"]: warning["text"] for warning in summary["warnings"]}
        if east:
            assert "no_better_than_constant" in texts and "checks_skipped" not in texts, texts
        else:
            assert "`policy.score_histograms`" in texts["checks_skipped"] and "auroc" not in scores(summary)


def test_the_figures_of_a_numeric_outcome_are_those_of_the_exported_model(processes):
    write_tables(processes.folder / "d", lambda risk, noise: (1000 + 20 * risk + 10 * noise).round(2))
    outcome = simulate(processes, generated(processes, "trees"), "--data=d")
    rows = outcome.summary["report"]["tables"]["evaluation"]
    figures = {row["metric"]: row["value"] for row in rows}
    assert figures.keys() == {"loss", "mae", "rmse", "r2", "mean_error", "mean_outcome"}
    model = outcome.models[0].with_name("model.json")
    local = [processes.query("evaluate", model, f"--data=d/{site}.csv", "--held-out")[0] for site in SITES]
    count = sum(site["examples"] for site in local)
    assert rows[0]["rows"] == count
    assert figures["mae"] == pytest.approx(sum(site["mae"] * site["examples"] for site in local) / count)
    assert scores(outcome.summary["summary"])["r2"] == figures["r2"] > 0.7
