"""A real federation reports pooled figures with their coverage, and compares only comparable rounds."""

import io

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit

import starling
from evaluation.test_pooled_scores import binary_figures
from harness.peer_sites import PeerSites
from harness.settings import merged
from harness.targets import Coordinator, simulate
from peers.test_peer_sites import PAIR
from starling import Scores, SiteMean
from starling.numpy import NumPy

pytestmark = pytest.mark.usefixtures("on_path")


class Counter:
    """Its one weight counts the rounds, and `score` maps the round to metrics."""

    def __init__(self, score):
        self.weight, self.score = np.zeros(1), score

    def get_weights(self):
        return [self.weight]

    def set_weights(self, weights):
        (self.weight,) = weights

    def fit(self, config):
        self.weight = self.weight + 1
        return {"examples": 100}

    def evaluate(self):
        return self.score(round(self.weight[0]) - 1)


def federate(scores, rounds=1, configs=None, **evaluation):
    with starling.LocalFederation() as federation:
        for index, score in enumerate(scores):
            federation.add_worker(NumPy(Counter(score)), config={"threads": 1, **(configs or {}).get(index, {})})
        settings = {
            "name": "r",
            "rounds": rounds,
            "model": {"kind": "external", "name": "m"},
            "cohort": {"min_workers": len(scores)},
            "evaluation": {"federated": True, **evaluation},
        }
        return federation.watch(federation.submit(settings), timeout=120)


def test_scores_are_pooled_and_every_missing_score_is_explained(capfd):
    random = np.random.default_rng(0)
    # The second site has no case, the third too few, and the fourth refuses histograms.
    targets = [np.arange(rows) < cases for rows, cases in [(200, 90), (300, 0), (50, 2), (40, 20)]]
    risks = [expit(site + index + random.normal(size=len(site))) for index, site in enumerate(targets)]

    def site(index):
        rows = len(targets[index])
        return lambda _: {
            "scores": Scores(risks[index], targets[index]),
            "loss": (rows, rows),
            "typical": SiteMean(index, rows),
            "round": (7 * rows, rows),
            f"only_{index}": (1, rows),
            "bad name": (1, rows),
            "patient 4711": (1, 1),
            "sometimes": (np.nan if index == 0 else 1, rows),
            **{f"dice/{organ}": (1, rows) for organ in range(104)},
        }

    configs = {at: {"tells_scores": at == 0, "policy": {"score_histograms": at < 3}} for at in range(4)}
    with pytest.warns(UserWarning, match="eval/round"):
        run = federate(list(map(site, range(4))), configs=configs, best="drift")
    (found,), summary = run.metrics, run.details["metrics"][0]["evaluation"]
    expected = binary_figures(np.concatenate(targets[:2]), np.concatenate(risks[:2]))
    assert {name: found[name] for name in expected} == pytest.approx(expected, abs=0.002)
    coverage = {name: (figure["kind"], figure["sites"], figure["rows"]) for name, figure in summary["figures"].items()}
    assert coverage["auroc"] == ("pooled", 2, 500) and coverage["sometimes"] == ("pooled", 3, 390)
    assert coverage["loss"] == coverage["dice/103"] == ("pooled", 4, 590)
    assert coverage["typical"] == ("site_mean", 4, 590)
    assert (found["round"], found["eval/round"]) == (0, 7)
    assert [name for name in found if name.startswith("only_")] == ["only_0"]
    assert "4711" not in str(run.details)
    messages = capfd.readouterr().err
    for text in [
        "`only_1`, `only_2`, `only_3`: withheld",
        "`typical`: the mean of the sites' values",
        "`bad name`: left out",
        "`sometimes`: left out",
        "policy.min_records",
        "`drift` does not show whether larger or smaller is better",
        "`drift` was not reported",
    ]:
        assert text in messages

    # The interval of DeLong et al., from all pairs of rows.
    is_case, risk = np.concatenate(targets[:2]), np.concatenate(risks[:2])
    wins = risk[is_case, None] > risk[~is_case]
    error = np.sqrt(sum(wins.mean(axis).var(ddof=1) / wins.shape[1 - axis] for axis in (0, 1)))
    interval = wins.mean() + np.array([-1.96, 1.96]) * error
    assert summary["curves"]["roc"][0]["interval"] == pytest.approx(interval, abs=1e-4)


def test_a_round_without_the_hard_site_neither_wins_nor_stops_the_run(capfd):
    def easy(number):
        return {"loss": (10 + abs(number - 5), 100)}

    def hard(number):
        if number in (0, 2, 3):
            raise OSError("the file share is unavailable")
        return {"loss": (90 + abs(number - 5), 100)}

    run = federate([easy, easy, hard], rounds=12, best="val_loss", stop={"after": 2})
    assert (run.details["best"]["round"], run.committed) == (5, 8)
    messages = capfd.readouterr().err
    assert all(f"start again at round {number}" in messages for number in (1, 2, 4))


def write_tables(folder):
    """Writes three sites with different rates of illness. Each holds out a copy of its table."""
    random, sites = np.random.default_rng(1), {}
    (folder / "all").mkdir()
    for index, name in enumerate("abc"):
        crp = random.normal(index / 2, size=600 - 100 * index)
        ill = np.where(random.random(len(crp)) < expit(crp), "yes", "no")
        pd.DataFrame({"crp": crp, "ill": ill}).to_csv(folder / f"all/{name}.csv", index=False)
        path = f"all/{name}.csv"
        sites[name] = {"data.d": {"kind": "table", "path": path, "test": path, "label": "ill"}}
    return sites


def pooled_figures(processes, model):
    pooled = pd.concat(map(pd.read_csv, sorted(processes.folder.glob("all/*.csv"))))
    pooled.to_csv(processes.folder / "pooled.csv", index=False)
    predicted = pd.read_csv(io.StringIO(processes.run("starling", "predict", "--model", model, "--data=pooled.csv")))
    return binary_figures(pooled.ill == "yes", predicted.iloc[:, -1].to_numpy())


DETAILS = {"federated": True, "details": True}
LINEAR = {"name": "r", "rounds": 2, "model.kind": "linear", "data.name": "d", "evaluation": DETAILS}


def test_a_built_in_model_is_pooled_behind_a_relay_and_in_the_simulator(tmp_path, processes):
    run = merged(LINEAR, {"cohort.min_workers": 3, "evaluation.best": "auroc"})
    coordinator = Coordinator(processes, write_tables(tmp_path), relay=True)
    real = coordinator.run(run)
    assert real.error is None
    best = real.rounds[real.summary["best"]["round"]]
    assert best["eval_metrics"] == pytest.approx(pooled_figures(processes, real.models[0]), abs=0.002)
    selected = coordinator.run(merged(LINEAR, {"cohort.workers": ["relay.a"]}))
    assert selected.error is None
    assert selected.rounds[-1]["federated_loss"] is None and "clients" not in selected.rounds[-1]
    assert "report_metrics" in selected.messages
    outcome = simulate(processes, merged(run, {"data.partition.kind": "natural"}), "--data=all")
    assert outcome.error is None
    assert outcome.rounds[-1]["evaluation"].pop("curves")["calibration"]
    simulated = outcome.rounds[outcome.summary["best"]["round"]]
    assert outcome.summary["federated"] == simulated["evaluation"] and "client_metrics" not in real.rounds[-1]
    auroc = simulated["evaluation"]["figures"]["auroc"]
    rows = outcome.summary["summary"]["rows"]["held_out"]
    assert (auroc["sites"], auroc["rows"], simulated["best"]["metric"]) == (3, rows, "auroc")


def test_peers_pool_the_scores_of_their_final_model(tmp_path, processes):
    sites = PeerSites(processes)
    sites.create(merged(PAIR, {"topology.nodes": 3, "evaluation": DETAILS}), write_tables(tmp_path))
    sites.start("abc")
    pooled = [sites.result(name)["pooled"] for name in "abc"]
    expected = pooled_figures(processes, sites.model("abc"))
    assert {name: pooled[0]["metrics"][name] for name in expected} == pytest.approx(expected, abs=0.002)
    assert pooled[0]["evaluation"]["figures"]["auroc"]["rows"] == 1500
