"""The text of a run with hundreds of rounds fits a screen or two, and its JSON keeps every round."""

import json

from harness import targets
from harness.settings import merged
from harness.sites import TRAINING, Sites


def test_a_long_run_is_shown_briefly_and_by_its_best_round(processes):
    sites = Sites(processes)
    sites.start("a", {})
    evaluation = {"federated": True, "details": True, "every": 10, "best": {"metric": "loss", "goal": "max"}}
    settings = {"rounds": 120, "cohort.min_workers": 1, "purpose": "Plan calls", "evaluation": evaluation}
    run = sites.submit(merged(TRAINING, settings))
    ended = targets.starling(processes, "run", "watch", run)
    watched, shown = ended.stdout + ended.stderr, processes.run("starling", "run", "show", run)
    whole = json.loads(processes.run("starling", "run", "show", run, "--json"))
    best = whole["best"]["round"]
    assert best < 119 and [record["round"] for record in whole["metrics"]] == list(range(120))
    assert sum(event["event"] == "round_committed" for event in sites.query("run", "watch", run)) == 120
    assert 8 < len(watched.splitlines()) < 30 and len(shown.splitlines()) < 60, watched + shown
    auroc = f"auroc {whole['metrics'][best]['eval_metrics']['auroc']:.4f}"
    for text in [watched, shown]:
        assert f"{auroc} (a constant: 0.5000) in round {best}, the best\n" in text and "last round: " not in text
    assert "108 of 120 rounds left out" in shown and f"figure, round {best} " in shown and "Plan calls" in shown
    assert f"{auroc}  Plan calls" in processes.run("starling", "run", "list")
