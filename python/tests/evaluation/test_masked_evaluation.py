"""Under `[secure]`, sites' metrics are pooled as masked sums."""

import numpy as np
import pytest
from scipy.special import expit

import starling
from evaluation.test_pooled_evaluation import LINEAR, Counter, pooled_figures, write_tables
from evaluation.test_pooled_scores import binary_figures
from harness.settings import merged
from harness.targets import Coordinator, json_lines, simulate
from starling import Scores, SiteMean
from starling.numpy import NumPy

pytestmark = pytest.mark.usefixtures("on_path")
MASKED = merged(LINEAR, {"secure": {}})
IID = {"data.partition.kind": "iid"}
FOLDER = "--data=all", "--clients=3"


def test_python_models_with_different_metrics_stop_early_on_pooled_auroc(processes, capfd):
    # The second site has no case, and the policy of the last withholds its scores.
    targets = [np.arange(rows) < cases for rows, cases in [(200, 90), (300, 0), (60, 9), (80, 30), (50, 2)]]

    def risks(index, number):
        noise = np.random.default_rng(index).normal(size=len(targets[index]))
        return expit(targets[index] * (2 - abs(number - 3) / 2) + index / 4 + noise)

    def site(index):
        def score(number):
            if (number, index) in [(1, 0), (2, 0), (2, 1), (2, 2)]:
                raise OSError("the file share is unavailable")
            rows = len(targets[index])
            return {
                "scores": Scores(risks(index, number), targets[index]),
                "rmse": (1e18 * rows, rows, "sqrt"),
                "typical": SiteMean(-index, rows),
                f"only_{index}": (1, rows),
            }

        return NumPy(Counter(score))

    config = {"threads": 1, "tells_scores": True, "secure": {"secret": processes.new_secret()}}
    keys = {"rounds": 9, "model": {"kind": "external", "name": "m"}, "cohort.min_workers": 5}
    evaluation = {"federated": True, "best": "auroc", "stop": {"after": 2}}
    with starling.LocalFederation() as federation:
        for index in range(5):
            federation.add_worker(site(index), config={**config, "policy": {"score_histograms": True}})
        run = federation.watch(federation.submit(merged(MASKED, keys, {"evaluation": evaluation})), timeout=300)
    assert (run.details["best"]["round"], run.committed) == (3, 6)
    expected = binary_figures(np.concatenate(targets[:4]), np.concatenate([risks(index, 3) for index in range(4)]))
    expected |= {"rmse": 1e9, "typical": -660 / 640}
    lines = run.details["metrics"]
    assert lines[3]["eval_metrics"] == pytest.approx(expected, abs=0.002)
    coverage = [{(one["sites"], one["rows"]) for one in line["evaluation"]["figures"].values()} for line in lines]
    assert coverage[:3] == [{(4, 640)}, {(3, 440)}, set()]
    assert all(line["evaluation"]["masked"] and not {"clients", "by_worker"} & line.keys() for line in lines)
    messages = capfd.readouterr().err
    for text in ["`only_4`: left out", "4 of 5 answering", "again at round 1", "too few sites", "the mean of"]:
        assert text in messages
    assert "the sites' metrics are missing" in messages
    assert "evaluation was lost in round 2" in run.warnings["scores_incomplete"]


def test_a_built_in_model_has_one_set_of_sites_even_after_restarts(processes):
    sites, secret = write_tables(processes.folder), processes.new_secret()
    sites = {name: {**keys, "secure": {"secret": secret}} for name, keys in {**sites, "d": sites["a"]}.items()}
    coordinator = Coordinator(processes, sites, relay=True)
    three = {"cohort.workers": ["relay.a", "relay.b", "relay.c"]}
    trained = coordinator.run(merged(MASKED, three))
    figures = trained.rounds[-1]["eval_metrics"]
    assert figures == pytest.approx(pooled_figures(processes, trained.models[0]), abs=0.002)
    sent = [line for line in json_lines(processes.folder / "state-a/disclosures.jsonl") if line["kind"] == "scores"]
    assert [line["masked"] for line in sent] == [True] * 4

    for name in "abc":
        processes.restart(name)
    only, model = merged(MASKED, {"rounds": 1, "evaluation.only": True}), f"--from={trained.summary['id']}"
    refused = coordinator.run(merged(only, {"cohort.min_workers": 4}), model)
    assert "evaluate the model with the same sites" in refused.error
    assert coordinator.run(merged(only, three), model).rounds[-1]["eval_metrics"] == figures


def test_masks_of_different_secrets_give_no_figures(processes):
    sites = write_tables(processes.folder)
    sites = {name: {**keys, "secure.secret": processes.new_secret()} for name, keys in sites.items()}
    model = simulate(processes, merged(LINEAR, IID), *FOLDER).models[0]
    only = merged(MASKED, {"rounds": 1, "evaluation.only": True})
    assert "masks do not cancel" in Coordinator(processes, sites).run(only, "--weights", model).error


def test_the_simulator_gives_the_figures_of_an_unmasked_run(processes):
    write_tables(processes.folder)
    keys = {"evaluation.best": "auroc", "algorithm.kind": "ditto"}
    plain, masked = (simulate(processes, merged(run, IID, keys), *FOLDER).rounds[-1] for run in (LINEAR, MASKED))
    personal = {f"personal/{name}": plain["clients"]["personal"][f"mean_{name}"] for name in ("loss", "accuracy")}
    # Masked histograms have fewer bins.
    ranks = {name: pytest.approx(plain["eval_metrics"][name], abs=0.002) for name in ("auroc", "average_precision")}
    assert {name: masked["eval_metrics"][name] for name in ranks} == ranks
    assert masked["eval_metrics"] == pytest.approx(
        plain["eval_metrics"] | personal | {name: masked["eval_metrics"][name] for name in ranks}
    )
    assert masked["best"] == pytest.approx(plain["best"], abs=0.002)
    assert masked["evaluation"]["masked"] and "clients" not in masked
