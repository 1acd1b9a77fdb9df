"""Every result says what it left out, and whether it is any good."""

import json
import shlex
import signal
import sys
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from safetensors import safe_open

from harness.generated import running
from harness.generated.case import Case, Site
from harness.generated.tasks import read_answer, run_file
from harness.generated.verdict import check
from harness.processes import wait_until
from harness.settings import merged, write_toml
from harness.targets import Coordinator, Peers, simulate, starling
from starling import Client

NAMES = "east", "north", "south"
RUN = {
    "name": "r",
    "rounds": 4,
    "model.kind": "linear",
    "data.name": "ward",
    "local": {"steps": 20, "lr": 0.1},
    "evaluation": {"federated": True, "details": True},
}
REGRESSION = merged(RUN, {"data.predicts": "number"})
PEERS = {
    "mode": "decentralised",
    "algorithm.kind": "dfedavg",
    "topology": {"kind": "full", "nodes": 3},
    "evaluation.details": None,
}
TREES = {"name": "r", "data": {"name": "ward"}, "analysis": {"kind": "trees", "outcome": "y", "columns": ["a", "b"]}}


def write_table(path, rows=400, outcome=lambda a, b, noise: np.where(a + b + noise > 0, "ill", "well"), without=0):
    a, b, noise = np.random.default_rng(list(path.name.encode())).normal(size=(3, rows))
    table = pd.DataFrame({"a": a, "b": b, "y": outcome(a, b, noise / 2)})
    table.loc[: without - 1, "y"] = None
    path.parent.mkdir(exist_ok=True)
    table.to_csv(path, index=False)
    return path


def sites(processes, keys=None, **table):
    def config(name):
        path = write_table(processes.folder / f"sites/{name}.csv", **table)
        return merged({"data.ward": {"kind": "table", "path": path, "label": "y"}}, (keys or {}).get(name, {}))

    return {name: config(name) for name in NAMES}


def simulate_sites(processes, run, *flags):
    run = run if "analysis" in run else merged(run, {"data.partition.kind": "natural"})
    return simulate(processes, run, "--data=sites", "--read=label=y", *flags)


def codes(summary, kind="warnings"):
    return [finding["cause"]["code"] for finding in summary[kind]]


def approve(processes, site):
    config = f"--config={site}.toml"
    wait_until(lambda: processes.query("worker", "pending", config), "the request")
    processes.run("starling", "worker", "approve", processes.query("worker", "pending", config)[0]["id"], config)


def test_a_result_that_lacks_sites_says_so_wherever_it_appears(processes, on_path, capsys):
    undecided = {name: {"policy.runs": "approved"} for name in NAMES[:2]}
    coordinator = Coordinator(processes, sites(processes, undecided))
    outcome = coordinator.run(merged(RUN, {"cohort.timeout_s": 3}))
    summary, lack = outcome.summary["summary"], "the result lacks 2 of 3 sites"
    absent = [(site["site"], site["cause"]["code"]) for site in summary["sites"]["absent"]]
    assert absent == [("east", "approval_pending"), ("north", "approval_pending")]
    assert codes(summary) == ["sites_missing"]
    for command in ["list"], ["show", "r"], ["watch", "r"], ["export", "r", "--out=m.safetensors"]:
        ended = starling(processes, "run", *command)
        assert ended.returncode == 0 and lack in ended.stdout + ended.stderr, command
    with safe_open(processes.folder / "m.safetensors", "np") as model:
        assert model.metadata()["missing_sites"] == lack
    processes.run("starling", "run", "report", "r", "--out=report.html")
    assert lack in (processes.folder / "report.html").read_text()
    assert starling(processes, "run", "watch", "r", "--strict").returncode == 4
    assert lack in Client(f"http://{coordinator.address}").watch("r").warnings["sites_missing"]
    assert lack in capsys.readouterr().err

    def at_site():
        return "".join(starling(processes, "worker", "results", "--config=south.toml", "--json").stdout)

    wait_until(lambda: lack in at_site(), "the site's summary")
    assert "north" not in at_site()


def test_a_run_that_requires_all_sites_waits_for_the_last_approval(processes):
    coordinator = Coordinator(processes, sites(processes, {"east": {"policy.runs": "approved"}}))
    run = coordinator.submit(merged(RUN, {"cohort": {"timeout_s": 1, "require_all": True}}))
    # A later run without the requirement outlasts the timeout.
    assert not coordinator.run(merged(RUN, {"name": "other", "cohort.timeout_s": 2})).error
    waiting = processes.show(run)
    assert waiting["committed"] == 0 and "east" in waiting["reason"]
    approve(processes, "east")
    summary = processes.wait_for_state(run, "finished")["summary"]
    assert (summary["sites"]["contributed"], codes(summary)) == (3, [])


def test_a_run_whose_data_no_site_can_describe_fails_instead_of_waiting(processes):
    coordinator = Coordinator(processes, sites(processes))
    for name in NAMES:
        (processes.folder / f"sites/{name}.csv").write_text("a,b\n1,2\n")
    run = coordinator.submit(RUN)
    reason = processes.wait_for_state(run, "failed")["reason"]
    assert "every site has refused the run" in reason and all(name in reason for name in NAMES)


@pytest.mark.parametrize("place", ["coordinator", "peers"])
def test_scores_that_lack_a_contributing_site_are_a_warning(place, processes):
    configs = sites(processes, {"east": {"policy.min_records": 100}})
    if place == "peers":
        configs["east"]["model_readers"] = ["operator admin"]
        Peers(processes, configs).run(merged(RUN, PEERS), agree=True)
        (result,) = processes.query("worker", "results", "--config=north.toml")
    else:
        result = Coordinator(processes, configs).run(RUN).summary
    warnings = {warning["cause"]["code"]: warning["text"] for warning in result["summary"]["warnings"]}
    assert warnings["scores_incomplete"].startswith("the scores lack 1 of 3 contributing sites: east (")


@pytest.mark.parametrize("model", ["linear", "trees"])
def test_predictions_follow_a_threshold(model, processes):
    write_table(processes.folder / "ward.csv")
    processes.run("starling", "init", "run", "ward.csv", "--target=y", f"--model={model}")
    processes.run("starling", "simulate", "run.toml", "--data=ward.csv", "--sites=3", "--out=out")
    (file,) = (processes.folder / "out").rglob("model.json" if model == "trees" else "model.safetensors")
    rows = processes.query("predict", file, "--data=ward.csv", "--threshold=ill=0.2")
    assert all((row["prediction"] == "ill") == (row["probabilities"]["ill"] >= 0.2) for row in rows)
    assert any(0.2 <= row["probabilities"]["ill"] < 0.5 for row in rows)
    assert "ill, well" in starling(processes, "predict", file, "--data=ward.csv", "--threshold=0.2").stderr


def test_a_peer_shows_its_owner_the_rows_that_it_left_out(processes):
    Peers(processes, sites(processes, without=100)).run(merged(RUN, PEERS), agree=True)
    (result,) = processes.query("worker", "results", "--config=east.toml")
    assert "rows_dropped" in codes(result["summary"])


@pytest.mark.parametrize("place", ["simulated", "real"])
def test_rows_are_balanced_by_cause_and_column(place, processes):
    configs = sites(processes, without=100)
    outcome = simulate_sites(processes, RUN) if place == "simulated" else Coordinator(processes, configs).run(RUN)
    summary = outcome.summary["summary"]
    left_out = [{"code": "missing_value", "column": "y", "rows": 300}]
    held_out = summary["rows"]["held_out"]
    assert summary["rows"] == {"read": 1200, "used": 900 - held_out, "held_out": held_out, "left_out": left_out}
    assert 60 < held_out < 120
    assert codes(summary) == ["rows_dropped"]


def test_a_count_below_the_policy_stays_at_the_site(processes):
    configs = sites(processes, {name: {"policy.min_records": 10} for name in NAMES}, without=3)
    rows = Coordinator(processes, configs).run(RUN).summary["summary"]["rows"]
    assert (rows["read"], rows["left_out"]) == (None, [])
    (result,) = processes.query("worker", "results", "--config=east.toml")
    assert result["summary"]["rows"]["left_out"][0]["rows"] == 3


@pytest.mark.parametrize("place", ["simulated", "real", "masked", "peers"])
def test_a_useless_model_is_a_warning(place, processes):
    keys = dict.fromkeys(NAMES, {"secure.secret": processes.new_secret()} if place == "masked" else {})
    configs = sites(processes, keys, rows=1000, outcome=lambda a, b, noise: noise)
    if place == "peers":
        outcome = Peers(processes, configs).run(merged(REGRESSION, PEERS), agree=True)
    elif place == "simulated":
        outcome = simulate_sites(processes, REGRESSION)
        assert "--strict" in simulate_sites(processes, REGRESSION, "--strict").error
    else:
        outcome = Coordinator(processes, configs).run(merged(REGRESSION, {"secure": {} if keys["east"] else None}))
    assert "no_better_than_constant" in codes(outcome.summary["summary"])


def test_a_run_without_evaluation_says_so_and_sampling_is_no_warning(processes):
    run = merged(RUN, {"evaluation": None, "rounds": 1, "cohort.size": 1}, {"evaluation.federated": False})
    summary = Coordinator(processes, sites(processes)).run(run, "--strict").summary["summary"]
    assert (summary["sites"]["not_sampled"], codes(summary)) == (2, [])
    # These sites send no profiles, so nothing can show whether an input gives the outcome away.
    assert codes(summary, "notes") == ["not_evaluated", "checks_skipped"]


def test_a_declared_mean_cannot_flatter_a_useless_model(processes):
    sites(processes, rows=1000, outcome=lambda a, b, noise: 37 + noise)
    columns = [{"name": name, "kind": "number", "range": [-4, 4]} for name in "ab"]
    label = {"name": "y", "kind": "number", "range": [25, 45]}
    run = merged(REGRESSION, {"data.schema": {"version": 1, "kind": "table", "columns": columns, "label": label}})
    assert codes(simulate_sites(processes, run).summary["summary"]) == ["no_better_than_constant"]


def test_an_absent_site_is_still_expected_after_a_restart(processes):
    coordinator = Coordinator(processes, sites(processes))
    processes.kill("east")
    processes.send_signal("coordinator", signal.SIGTERM)
    wait_until(lambda: processes.has_exited("coordinator"), "the shutdown")
    coordinator.serve(coordinator.address)
    summary = coordinator.run(merged(RUN, {"cohort": {"min_workers": 2, "size": 2}})).summary["summary"]
    assert [site["site"] for site in summary["sites"]["absent"]] == ["east"]


def test_an_asynchronous_run_reports_only_a_site_that_falls_silent(processes):
    run = merged(RUN, {"rounds": 12, "async": {"kind": "fedasync"}, "evaluation": None})
    coordinator = Coordinator(processes, sites(processes))
    assert codes(simulate_sites(processes, run).summary["summary"]) == []
    name = coordinator.submit(merged(run, {"rounds": 300, "cohort.min_workers": 3}))
    processes.wait_for("round=", "east")
    processes.kill("east")
    (warning,) = processes.wait_for_state(name, "finished")["summary"]["warnings"]
    assert "east" in warning["text"]


def test_the_simulator_names_a_site_without_labels_and_accepts_a_locally_rare_class(processes):
    sites(processes)
    write_table(processes.folder / "sites/east.csv", outcome=lambda a, b, noise: ["ill"] * 3 + ["well"] * 397)
    for run in RUN, merged(RUN, {"data.variables.y.target": True}):
        outcome = simulate_sites(processes, run)
        assert "data_suspect" not in codes(outcome.summary["summary"]) and "not reported (ill)" not in outcome.messages
    write_table(processes.folder / "sites/east.csv", 30, without=30)
    assert "east is left out" in json.dumps(simulate_sites(processes, RUN).summary["summary"]["warnings"])


def test_a_personalised_run_is_judged_by_its_personalised_models(processes):
    sites(processes, rows=1500)
    write_table(processes.folder / "sites/east.csv", 3000, lambda a, b, noise: np.where(a + b < 0, "ill", "well"))
    summary = simulate_sites(processes, merged(RUN, {"algorithm.kind": "ditto"})).summary["summary"]
    # The outcome is reversed at east, which only a personalised model can fit.
    assert codes(summary) == ["site_difference"] and summary["scores"][0]["value"] > 0.7


def test_class_weights_are_judged_by_balanced_accuracy(processes):
    sites(processes, rows=3000, outcome=lambda a, b, noise: np.digitize(a + 2 * noise, [-2.3, 2.3]).astype(str) + "c")
    run = merged(RUN, {"data.class_weights": {"0c": 14.0, "2c": 14.0}})
    summary = simulate_sites(processes, run).summary["summary"]
    assert codes(summary) == []
    assert any("so they are not risks" in note["text"] for note in summary["notes"])


def test_trees_show_their_validation_rows_and_loss(processes):
    sites(processes, rows=1000)
    summary = simulate_sites(processes, merged(TREES, {"analysis.early_stopping": 3})).summary["summary"]
    assert summary["rows"]["held_out"] > 0 and summary["scores"][0]["metric"] == "log_loss"
    assert summary["scores"][0]["constant"] == pytest.approx(np.log(2), abs=0.01) and not codes(summary)
    sites(processes, rows=1000, outcome=lambda a, b, noise: np.where(noise > 0, "ill", "well"))
    useless = simulate_sites(processes, merged(TREES, {"analysis.early_stopping": 3})).summary["summary"]
    assert "no_better_than_constant" in codes(useless)


def test_text_that_is_lost_to_short_speakers_is_a_warning(processes):
    speeches = [
        f"SPEAKER {name}:\n{'to be or not ' * (100 if name in 'AB' else 8)}\n\n" for name in "ABABCDEFGHIJKLMNOP"
    ]
    (processes.folder / "play.txt").write_text("".join(speeches))
    assert "% of the text is left out" in "".join(starling(processes, "data", "play.txt").stdout)


def test_a_peer_tells_its_owner_that_its_loss_has_diverged(processes):
    configs = sites(processes, outcome=lambda a, b, noise: a + b + noise)
    Peers(processes, configs).run(
        merged(REGRESSION, PEERS, {"rounds": 6, "local": {"steps": 2, "lr": 2.5, "batch": 400}}), agree=True
    )
    (result,) = processes.query("worker", "results", "--config=east.toml")
    assert "diverged" in codes(result["summary"])


def test_a_cancelled_run_and_a_selecting_combiner_are_warnings(processes):
    coordinator = Coordinator(processes, sites(processes))
    run = coordinator.submit(
        merged(RUN, {"rounds": 10**5, "combiner": {"kind": "krum", "byzantine": 0}, "cohort.min_updates": 3})
    )
    wait_until(lambda: processes.show(run)["committed"] > 1, "two rounds")
    processes.run("starling", "run", "cancel", run)
    assert {"ended_early", "updates_discarded"} <= set(codes(processes.show(run)["summary"]))


def test_several_analyses_report_the_one_that_drops_most_rows(processes):
    sites(processes, outcome=lambda a, b, noise: a + noise, without=100)
    analyses = {"all": {"kind": "describe"}, "fit": {"kind": "glm", "family": "linear", "formula": "y ~ a"}}
    summary = simulate(
        processes, {"name": "r", "data": {"name": "ward"}, "analyses": analyses}, "--data=sites"
    ).summary["summary"]
    assert (summary["rows"]["used"], codes(summary)) == (900, ["rows_dropped"])


def test_a_file_next_to_the_only_table_is_not_skipped_silently(processes):
    table = pd.read_csv(write_table(processes.folder / "sites/east.csv"))
    table.to_json(processes.folder / "sites/north.jsonl", orient="records", lines=True)
    assert codes(simulate_sites(processes, TREES).summary["summary"]) == ["not_read"]


def test_an_untrained_text_model_is_a_warning(processes):
    (processes.folder / "text.txt").write_text("the ward is quiet and the night is long. " * 300)
    run = {
        "name": "r",
        "rounds": 1,
        "model": {"kind": "char-lstm", "hidden": 8, "layers": 1},
        "data": {"name": "t", "partition": {"kind": "iid"}},
    }
    outcome = simulate(processes, merged(run, {"local": {"steps": 1, "lr": 1e-9}}), "--data=text.txt", "--clients=2")
    assert "no_better_than_constant" in codes(outcome.summary["summary"]), outcome.error


def test_rows_that_are_drawn_twice_count_once(processes):
    write_table(processes.folder / "all.csv", outcome=lambda a, b, noise: np.where(a > 1.5, "ill", "well"))
    run = merged(RUN, {"data.partition": {"kind": "dirichlet", "alpha": 1000.0, "replacement": True}})
    summary = simulate(processes, run, "--data=all.csv", "--read=label=y", "--clients=3").summary["summary"]
    assert summary["rows"]["used"] < 250 and "unexplained" not in codes(summary)


def test_a_comparison_trains_alone_only_as_long_as_the_run(processes):
    write_unequal_sites(processes)
    stopped = merged(REGRESSION, {"rounds": 50, "evaluation": {"best": "loss", "stop": {"after": 1, "by": 10.0}}})
    first = simulate_sites(processes, stopped, "--compare")
    second = simulate_sites(processes, merged(stopped, {"rounds": len(first.rounds)}), "--compare")
    assert len(first.rounds) < 50 and first.summary["comparison"] == second.summary["comparison"]


LARGE = Case(
    seed=0,
    task="mean",
    place="coordinator",
    sites=tuple(Site(f"site-{rows}", rows, 0.0, 0.0, "csv", None) for rows in (100_000_000, 3_000_000, 50)),
    scale=1e5,
    centre=5.0,
    graph=None,
    weighting="examples",
    masks=None,
)
# The simulator keeps a placeholder for each row.
SIMULATED = replace(LARGE, place="simulator", sites=(*LARGE.sites[1:], replace(LARGE.sites[0], rows=1000)))


@pytest.mark.parametrize("place", ["simulator", "coordinator", "relay"])
@pytest.mark.parametrize("masks", [None, "sized"])
def test_large_sites_prices_and_losses_give_the_pooled_answer(place, masks, processes):
    case = SIMULATED if place == "simulator" else LARGE
    assert check(replace(case, place=place, masks=masks), processes) == "answer"


def test_masks_name_the_key_and_a_value_for_large_updates(processes):
    assert "`secure.range = 1048576`" in running.run(replace(SIMULATED, masks="default"), processes).error


def test_a_range_that_would_round_the_updates_away_is_an_error(processes):
    case = replace(SIMULATED, scale=1e-3)
    run = merged(run_file(case), {"secure": {"range": 1e12, "weight": 10**9}})
    outcome = simulate(processes, run, "--model", shlex.join(running.MEAN_MODEL), "--clients=3")
    assert "lower `secure.range`" in outcome.error


def test_a_site_that_is_far_from_all_others_is_rejected_and_named(processes):
    case = replace(LARGE, sites=(*LARGE.sites, Site("far", 1000, 1e5, 0.0, "csv", None)))
    outcome = running.run(case, processes)
    (absent,) = outcome.summary["summary"]["sites"]["absent"]
    assert (absent["site"], absent["cause"]["code"]) == ("far", "update_rejected")
    assert read_answer(case, outcome.models[0], processes) < max(run_file(LARGE)["model"]["options"]["means"])


def write_unequal_sites(processes):
    """Every site has the same relation, so the small one gains from the others."""
    configs = sites(processes, rows=3000, outcome=lambda a, b, noise: np.sin(2 * a) + b + noise)
    write_table(processes.folder / "sites/east.csv", 250, lambda a, b, noise: np.sin(2 * a) + b + noise)
    return configs


@pytest.mark.parametrize("run", [REGRESSION, TREES], ids=["linear", "trees"])
def test_the_simulator_compares_each_site_alone_federated_and_pooled(run, processes):
    write_unequal_sites(processes)
    comparison = simulate_sites(processes, run, "--compare").summary["comparison"]
    # Training holds out rows by their content, so that a small table is cross-validated.
    rows = {"east": 250, "north": 3000, "south": 3000}
    share = 1 if run is REGRESSION else 10
    assert {site["site"]: site["rows"] * share for site in comparison} == rows
    for score in (score for site in comparison for score in site["scores"]):
        low, high = score["interval"]
        assert low < score["federated"] - score["alone"] < high
        assert score["pooled"] == pytest.approx(score["federated"], rel=0.2)


TORCH = """
import torch, starling
from starling.torch import Torch
torch.manual_seed(0)
x = torch.randn(900, 20)
rows = lambda part: torch.utils.data.TensorDataset(x[part], (x[part].sum(1) > 0).long())
loss = lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
measure = lambda model, batch: {"accuracy": ((model(batch[0]).argmax(1) == batch[1]).sum(), len(batch[1]))}
starling.work(Torch(torch.nn.Linear(20, 2), loss, train=rows(slice(90)), test=rows(slice(90, None)), measure=measure))
"""


def test_small_sites_of_a_torch_model_gain_from_joining(processes):
    (processes.folder / "model.py").write_text(TORCH)
    run = {"name": "r", "rounds": 5, "model": {"kind": "custom", "name": "m"}, "local": {"steps": 10, "lr": 0.3}}
    run["data"] = {"partition": {"kind": "iid"}}
    outcome = simulate(processes, run, f"--model={sys.executable} model.py", "--clients=6", "--compare")
    assert not outcome.error
    accuracies = [
        score for site in outcome.summary["comparison"] for score in site["scores"] if score["metric"] == "accuracy"
    ]
    assert len(accuracies) == 6 and sum(score["interval"][0] > 0 for score in accuracies) >= 4


def test_a_site_compares_the_federated_model_with_its_own_and_sends_nothing(processes):
    configs = write_unequal_sites(processes)
    test = write_table(processes.folder / "test.csv", 1000, lambda a, b, noise: np.sin(2 * a) + b + noise)
    configs["east"] = merged(configs["east"], {"data.ward.test": test})
    policy = {"policy": {"analyses": ["trees"], "trusts_coordinator": True}}
    coordinator = Coordinator(processes, {name: merged(config, policy) for name, config in configs.items()})
    assert not coordinator.run(merged(REGRESSION, {"name": "linear"})).error
    assert not coordinator.run(TREES).error
    processes.run("starling", "run", "export", "r", "--model", "--out=trees.json")
    wait_until(
        lambda: not starling(processes, "worker", "export", "linear", "--config=east.toml", "--out=m").returncode,
        "the model",
    )
    processes.kill("coordinator")
    (linear,) = processes.query("worker", "compare", "linear", "--config=east.toml")
    assert (linear["site"], linear["rows"]) == ("east", 1000)
    run = write_toml(processes.folder / "trees.toml", TREES)
    (trees,) = processes.query("worker", "compare", run, "--model=trees.json", "--config=east.toml")
    assert all(score["interval"][1] < 0 for score in trees["scores"]), json.dumps(trees)
