"""In a personalised run, the result is each site's own model of the selected round."""

import shutil

import pytest

from evaluation.test_one_result import (
    BEST,
    CHECK,
    NETWORK,
    assert_scored_at_sites,
    noisy_sites,
    reported,
    site_model,
)
from evaluation.test_summary import NAMES, codes
from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, simulate

LAYERS = {"personalisation.tensors": ["fc3.*"]}
KINDS = {
    "layers": LAYERS,
    "ditto": {"algorithm.kind": "ditto"},
    "fedslr": {"algorithm.kind": "fedslr", "local.lr": 0.1},
}


@pytest.mark.parametrize(
    ("kind", "is_masked"), [("layers", False), ("layers", True), ("ditto", False), ("ditto", True), ("fedslr", False)]
)
def test_sites_keep_the_scored_models_and_later_runs_use_them(processes, kind, is_masked):
    masks = {"secure": {}} if is_masked else {}
    configs = noisy_sites(processes, {"secure.secret": processes.new_secret()} if is_masked else None)
    coordinator = Coordinator(processes, configs)
    outcome = coordinator.run(merged(BEST, KINDS[kind], masks, {"evaluation.stop.after": 3}))
    run, summary = outcome.summary["id"], outcome.summary["summary"]
    assert summary["round"] == summary["best_round"] < outcome.rounds[-1]["round"]
    assert_scored_at_sites(processes, {name: site_model(processes, name, run) for name in NAMES}, summary)

    processes.restart("east")
    cohort = {"cohort.min_workers": 3}
    again = coordinator.run(merged(CHECK, masks, cohort), f"--from={run}")
    assert reported(again.summary["summary"]) == pytest.approx(reported(summary))
    if kind == "layers":
        still = merged(BEST, masks, cohort, {"name": "more", "rounds": 1, "local": {"steps": 1, "lr": 1e-9}})
        more = coordinator.run(still, f"--from={run}")
        assert reported(more.summary["summary"]) == pytest.approx(reported(summary), abs=0.002)


def test_a_site_that_was_scored_before_it_trained_keeps_that_model(processes):
    run = merged(BEST, LAYERS, {"rounds": 8, "local.steps": 600, "cohort": {"size": 1, "min_workers": 3}})
    outcome = Coordinator(processes, noisy_sites(processes)).run(merged(run, {"evaluation.stop.after": 7}))
    summary = outcome.summary["summary"]
    assert summary["round"] < 2 and "personalised_scores" in codes(summary, "notes")
    assert_scored_at_sites(processes, {name: site_model(processes, name, "r") for name in NAMES}, summary)


def test_a_site_without_its_personal_tensors_declines_and_other_starts_are_refused(processes):
    coordinator = Coordinator(processes, noisy_sites(processes))
    run = coordinator.run(merged(BEST, LAYERS)).summary["id"]
    for name in NAMES:
        site_model(processes, name, run)
    shutil.rmtree(processes.folder / "state-east/results" / run)
    summary = coordinator.run(CHECK, f"--from={run}").summary["summary"]
    assert_scored_at_sites(processes, {name: site_model(processes, name, run) for name in NAMES[1:]}, summary)
    assert f"lacks its personal tensors of run {run}" in str(summary["warnings"])
    more = coordinator.submit(merged(NETWORK, {"name": "more", "rounds": 1}), f"--from={run}")
    wait_until(lambda: processes.show(more)["summary"], "the end of the run")
    assert "lacks its personal tensors" in str(processes.show(more)["summary"])

    for keys, flags, problem in [
        (CHECK, [f"--from={run}", "--last"], "only of the result of a finished run"),
        (merged(NETWORK, {"personalisation.tensors": ["fc1.*"]}), [f"--from={run}"], "name the same tensors"),
        (merged(NETWORK, LAYERS, {"start_from": run}), [], "start_from"),
    ]:
        assert problem in coordinator.run(keys, *flags).error


@pytest.mark.parametrize("kind", ["layers", "ditto"])
def test_a_simulation_selects_and_reports_by_the_clients_own_models(processes, kind):
    noisy_sites(processes)
    run = merged(BEST, KINDS[kind], {"data.partition.kind": "natural", "evaluation": None}, {"evaluation.best": "loss"})
    outcome = simulate(processes, run, "--data=split", "--read=label=y")
    own = [line["clients"]["personal"] for line in outcome.rounds]
    best = min(range(len(own)), key=lambda round_: own[round_]["mean_loss"])
    summary = outcome.summary["summary"]
    assert summary["round"] == best < len(own) - 1
    assert reported(summary)["accuracy"] == pytest.approx(own[best]["mean_accuracy"])
    assert outcome.summary["accuracy"] == pytest.approx(own[best]["mean_accuracy"])
    assert outcome.summary["loss"] == pytest.approx(own[best]["mean_loss"])
    assert outcome.rounds[best]["eval_loss"] != pytest.approx(own[best]["mean_loss"], abs=0.001)
