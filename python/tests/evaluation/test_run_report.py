"""Reports, `run watch`, `run show` and the dashboard state what each figure covers, and what they leave out."""

import html
import json
import re
import urllib.request

import numpy as np
import pytest
from scipy.optimize import brentq
from scipy.stats import norm

import starling
from evaluation.test_pooled_evaluation import Counter
from harness import targets
from harness.processes import free_addresses
from harness.settings import merged, privacy, write_toml
from harness.sites import BUDGETED, SUMMARY, TRAINING, Sites
from starling.client import run_binary
from starling.numpy import NumPy

THREE = {"cohort.min_workers": 3}
EVALUATED = merged(TRAINING, THREE, {"evaluation": {"federated": True, "details": True}})


def visible(page):
    return " ".join(html.unescape(re.sub(r"<style>.*?</style>|<[^>]*>", " ", page, flags=re.DOTALL)).split())


def report(sites, run):
    return visible((sites.folder / sites.query("run", "report", run)[0]["file"]).read_text())


def watch(sites, settings):
    run = sites.submit(settings)
    ended = targets.starling(sites.processes, "run", "watch", run)
    return run, ended.stdout + ended.stderr


def many_metrics(index):
    cases = np.arange(100) % 2
    scores = starling.Scores(np.linspace(0.05, 0.6, 100) + 0.3 * cases, cases)
    return lambda number: {
        "loss": (50, 100),
        "zeta/9": starling.SiteMean(index - abs(number - 1), 100),
        "epsilon": (700, 100),
        "round": (900, 100),
        **{f"dice/{organ}": (organ, 100) for organ in range(200)},
        **({"scores": scores} if index else {}),
    }


@pytest.mark.usefixtures("on_path")
def test_every_display_labels_and_limits_hundreds_of_metrics(tmp_path):
    (address,) = free_addresses(1)

    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    def fetch(path):
        with browser.open(f"http://{address}/{path}") as reply:
            return reply.read().decode()

    with starling.LocalFederation({"page": {"listen": address}}) as federation:
        for index in range(3):
            federation.add_worker(
                NumPy(Counter(many_metrics(index))), config={"threads": 1, "tells_scores": index == 1}
            )
        evaluation = {"federated": True, "best": {"metric": "val_zeta/9", "goal": "max"}}
        settings = {"name": "r", "rounds": 3, "model": {"kind": "external", "name": "m"}, "evaluation": evaluation}
        run = federation.submit(merged(settings, THREE))
        target = [run.id, f"--coordinator={federation.url}", f"--identity={federation.folder}/ca/operator.pem"]
        watched, shown = (run_binary(["run", command, *target]).decode() for command in ["watch", "show"])
        page, token = json.loads(run_binary(["login", "--web", "--json", *target[1:]]))["url"].split("/sign-in?")
        browser.open(urllib.request.Request(f"{page}/sign-in", token.encode(), {"Origin": page})).close()
        file = federation.export_report(run, tmp_path / "report.html")
        with pytest.raises(starling.StarlingError, match="--force"):
            federation.export_report(run, file)
        pages = [visible(page) for page in [file.read_text(), fetch(f"runs/{run.id}"), fetch("compare")]]
        overview, prometheus = visible(fetch("")), fetch("metrics")

    for text in [watched, shown, *pages]:
        for part in ["zeta/9", "mean over 3 sites, 300 rows", "2 of 3 sites, 200 rows", "of 208 metrics left out"]:
            assert part in text
        assert "eval/epsilon" in text and "eval/round" in text and "dice/199" not in text
    for text in [watched, shown, *pages[:2]]:
        assert "round 1, val_zeta/9 1.0000 (mean over 3 sites, 300 rows)" in text
    assert watched.count("2 of 3 sites, 200 rows") == 3, "once in each round"
    assert "(all) covers 2 of 3 sites, 200 rows" in shown and "rounds 0 to 2 cover 3 sites, 300 rows; " in shown
    assert "round 1, the best" in pages[0] and "round 2, the last evaluated" in pages[0]
    assert "val_zeta/9 1.0000 round 1, the best" in overview
    assert prometheus.count("starling_eval_metric{") == 208
    assert f'starling_round{{run="{run.id}"}} 2' in prometheus and "starling_epsilon{" not in prometheus


def test_compare_keeps_a_built_in_column_whose_name_a_model_uses(processes):
    settings = {"name": "r", "rounds": 1, "model.kind": "linear", "simulation.clients": 2}
    settings["data"] = {"name": "digits", "partition": {"kind": "iid"}}
    processes.run("starling", "simulate", write_toml(processes.folder / "run.toml", merged(settings)), "--out=out")
    [file] = processes.folder.glob("out/**/metrics.jsonl")
    record = json.loads(file.read_text()) | {"eval_metrics": {"final_accuracy": 7.0, "seed": 8.0}}
    file.write_text(json.dumps(record) + "\n")
    values = json.loads(processes.run("starling", "compare", "out", "--json"))[0]["values"]
    assert values["final_accuracy"] == [record["eval_accuracy"]]
    assert (values["eval/final_accuracy"], values["eval/seed"]) == ([7.0], [8.0])


def gaussian_epsilon(mu, delta=1e-5):
    """The exact ε of a Gaussian mechanism (Balle and Wang, 2018)."""
    return brentq(lambda e: norm.cdf(mu / 2 - e / mu) - np.exp(e) * norm.cdf(-mu / 2 - e / mu) - delta, 0, 50)


def test_a_private_report_separates_its_cost_and_hides_participation(processes):
    sites = Sites(processes)
    sites.start("abc", {})
    central = {"unit": "client", "adjacency": "add_remove", "mechanism": "central_gaussian", "clip_norm": 1.0}
    noise = {"noise_multiplier": 4.0, "delta": 1e-5, "sampling": {"kind": "everyone"}}
    for runs in [1, 2]:
        run, watched = watch(sites, merged(TRAINING, THREE, {"cohort.population": 3, "privacy": central | noise}))
        assert "participants hidden" in watched and not re.search(r"\b0 (workers|updates|B)", watched)
        text = report(sites, run)
        costs = list(map(float, re.findall(r"ε of (?:this run|the data set) ([\d.]+)", text)))
        assert costs == pytest.approx([gaussian_epsilon(np.sqrt(3 * count) / 4) for count in (1, runs)], abs=2e-3)
        assert "hides which sites trained" in text and "rounds with an update" not in text


def test_secure_and_noised_evaluations_are_labelled(processes):
    sites = Sites(processes)
    for name in "abc":
        sites.write_table(name, rows=3000)
    sites.start("abc", {"secure.secret": processes.new_secret(), "tells_scores": True})
    for is_noised in [False, True]:
        protection = {"privacy": privacy("dp_sgd", noise_multiplier=1.0), "local.batch": None} if is_noised else {}
        run, watched = watch(sites, merged(EVALUATED, {"secure": {}}, protection))
        text = report(sites, run)
        assert "[3 sites, " in watched and "(all) covers 3 sites" in processes.run("starling", "run", "show", run)
        assert "ROC, class 1" in text and "Confusion matrix" in text and "no results by site" in text
        assert ("cover sampling only" in text) == ("rows, noised" in watched) == is_noised


def test_a_run_that_fails_before_its_first_round_gets_fitting_advice(processes):
    sites = Sites(processes)
    sites.write_table("b", header="c_reactive,ill")
    sites.start("abc", BUDGETED)
    training = merged(TRAINING, {"privacy": privacy("dp_sgd", noise_multiplier=4.0), "cohort.min_updates": 3})
    for settings in [SUMMARY, training]:
        run, watched = watch(sites, merged(settings, THREE))
        assert "no site was charged" in watched and "charged again" not in watched and "--from" not in watched
        text = report(sites, run)
        assert "did not finish" in text and "ε of this run 0.0000" in text


def test_finished_and_waiting_runs_and_analyses_have_reports(processes):
    sites = Sites(processes)
    sites.start("abc", {})
    run, watched = watch(sites, EVALUATED)
    assert "auroc" in watched and "AUC" not in watched and "calibration error" not in watched
    text = report(sites, run)
    assert "Results by class" in text and " b 3 0 " in text
    assert "recorded no coverage" not in text
    sites.stop(*"abc")
    sites.start("abc", BUDGETED)
    assert "Sites: a, b, c" in report(sites, watch(sites, merged(SUMMARY, THREE))[0])
    assert "provisional" in report(sites, sites.submit(merged(TRAINING, {"cohort.min_workers": 4})))
