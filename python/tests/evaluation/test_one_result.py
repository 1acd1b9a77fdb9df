"""A run has one result: the model that users get is the model that was scored, on the rows that are named."""

import json
import random

import numpy as np
import pandas as pd
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file
from sklearn.metrics import accuracy_score, brier_score_loss, roc_auc_score

from evaluation.test_summary import NAMES, RUN, TREES, codes, simulate_sites, sites, write_table
from harness.processes import wait_until
from harness.settings import merged, write_toml
from harness.targets import Coordinator, Peers, simulate, starling

#: It overfits the noisy tables of `noisy_sites` within a few rounds.
NETWORK = merged(RUN, {"rounds": 12, "model": {"kind": "mlp", "hidden": [48, 48]}, "local": {"steps": 150, "lr": 0.3}})
BEST = merged(NETWORK, {"evaluation.best": "loss"})
CHECK = merged(NETWORK, {"name": "check", "rounds": 1, "local": None, "evaluation.only": True})
FOUR = (*NAMES, "west")
EXACT_SUM = {"mode": "decentralised", "topology": {"kind": "full", "nodes": 3}, "evaluation.share_scores": True}


def noisy(a, b, noise):
    return np.where(a + 4 * noise > 0, "ill", "well")


def noisy_sites(processes, keys=None, names=NAMES):
    """Returns sites with 40 training rows and a `test` table, which the simulator finds in the folder `split`."""
    (processes.folder / "split/test").mkdir(parents=True)
    configs = {}
    for name in names:
        train = write_table(processes.folder / f"split/train/{name}.csv", 40, noisy)
        test = pd.read_csv(write_table(processes.folder / f"other-{name}.csv", 200, noisy))
        test.to_csv(test_path := processes.folder / f"split/test/{name}.csv", index=False)
        source = {"kind": "table", "path": train, "test": test_path, "label": "y"}
        configs[name] = merged({"data.ward": source}, keys or {})
    return configs


def predictions(model, tables):
    """Applies a network's file with NumPy. Returns whether each row is a case, and its log odds."""
    rows = pd.concat(map(pd.read_csv, tables))
    with safe_open(model, "np") as file:
        schema = json.loads(file.metadata()["schema"])
    values = np.stack([(rows[column["name"]] - column["mean"]) / column["std"] for column in schema["columns"]], 1)
    tensors = load_file(model)
    layers = sorted(name.removesuffix(".weight") for name in tensors if name.endswith(".weight"))
    # Each number is followed by an input that marks a missing value, if the schema has one.
    if tensors[f"{layers[0]}.weight"].shape[1] != values.shape[1]:
        values = np.stack([values, np.zeros_like(values)], 2).reshape(len(rows), -1)
    for layer in layers:
        logits = values @ tensors[f"{layer}.weight"].T + tensors[f"{layer}.bias"]
        values = np.maximum(logits, 0)
    return rows.y == schema["label"]["values"][1], logits[:, 1] - logits[:, 0]


def independent_scores(processes, model):
    """Scores a network's file on all `test` tables with scikit-learn."""
    is_case, odds = predictions(model, sorted((processes.folder / "split/test").iterdir()))
    brier = brier_score_loss(is_case, 1 / (1 + np.exp(-odds)))
    return {"accuracy": accuracy_score(is_case, odds > 0), "auroc": roc_auc_score(is_case, odds), "brier": brier}


def reported(summary):
    return {score["metric"]: score["value"] for score in summary["scores"]}


def assert_scored(processes, model, summary):
    expected = independent_scores(processes, model)
    # Masked histograms have 2,048 bins.
    assert reported(summary) == pytest.approx({name: expected[name] for name in ("accuracy", "auroc")}, abs=0.002)


def site_model(processes, name, run, round_=None):
    """Exports the model that a site has kept of a run, once it has arrived."""
    file = processes.folder / f"{name}-{run}.safetensors"

    def has_arrived():
        ended = starling(
            processes, "worker", "export", run, f"--config={name}.toml", "--out", file, "--force", "--json"
        )
        return not ended.returncode and round_ in (None, json.loads(ended.stdout)["round"])

    wait_until(has_arrived, "the site's model")
    return file


def assert_scored_at_sites(processes, models, summary):
    """Scores each site's model on that site's `test` table."""
    found = [predictions(model, [processes.folder / f"split/test/{name}.csv"]) for name, model in models.items()]
    is_case, odds = (np.concatenate(part) for part in zip(*found, strict=True))
    assert reported(summary)["accuracy"] == pytest.approx(accuracy_score(is_case, odds > 0))
    # An overfitted network has many scores in the outermost bins.
    assert reported(summary)["auroc"] == pytest.approx(roc_auc_score(is_case, odds), abs=0.01)


def same_weights(one, other):
    return all(np.array_equal(values, load_file(other)[name]) for name, values in load_file(one).items())


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("route", ["simulator", "coordinator", "masked", "peers"])
def test_scoring_the_exported_file_gives_the_reported_score(processes, route, seed):
    draw = random.Random(f"{route} {seed}")
    selection = [{"best": "none"}, {}, {"best": draw.choice(["loss", "auroc"]), "stop": {"after": 2}}][seed]
    evaluation = {**RUN["evaluation"], "every": draw.choice([1, 2]), **selection}
    run = merged(NETWORK, {"seed": draw.randrange(99), "evaluation": evaluation})
    configs = noisy_sites(processes, {"secure.secret": processes.new_secret()} if route == "masked" else None)
    if route == "simulator":
        # With a partition, no round is selected by default.
        keys = {"data.partition.kind": "natural", "evaluation.best": selection.get("best", "loss")}
        outcome = simulate(processes, merged(run, keys), "--data=split", "--read=label=y")
    elif route == "peers":
        outcome = Peers(processes, configs).run(merged(run, EXACT_SUM), agree=True)
    else:
        outcome = Coordinator(processes, configs).run(merged(run, {"secure": {} if route == "masked" else None}))
    summary = outcome.summary["summary"]
    assert_scored(processes, outcome.models[0], summary)
    assert summary.get("best_round") == (summary["round"] if seed else None)
    assert (summary["round"] < 11) == bool(seed) and summary["scored_rows"] == "held_out"


def test_exports_sites_and_later_runs_get_the_best_round_unless_the_last_is_asked_for(processes):
    coordinator = Coordinator(processes, noisy_sites(processes))
    outcome = coordinator.run(BEST)
    summary, (model,) = outcome.summary["summary"], outcome.models
    assert summary["round"] == summary["best_round"] == outcome.summary["best"]["round"]

    at_site = "worker", "export", "r", "--config=east.toml", "--out=site.safetensors"
    wait_until(lambda: not starling(processes, *at_site).returncode, "the site's model")
    processes.run("starling", "run", "export", "r", "--best", "--out=best.safetensors")
    assert all(same_weights(model, processes.folder / f"{name}.safetensors") for name in ("site", "best"))
    (last,) = processes.query("run", "export", "r", "--last", "--out=last.safetensors")
    assert (last["round"], last["summary"]["scores"]) == (11, [])

    for flags, file in [(["--from=r"], model), (["--from=r", "--last"], processes.folder / "last.safetensors")]:
        assert_scored(processes, file, coordinator.run(CHECK, *flags).summary["summary"])


@pytest.mark.parametrize("personal", [{}, {"personalisation.tensors": ["*bias"]}])
def test_the_last_round_can_be_the_best(processes, personal):
    run = merged(RUN, personal, {"rounds": 3, "local.steps": 3, "evaluation.best": "loss"})
    outcome = Coordinator(processes, noisy_sites(processes)).run(run)
    summary = outcome.summary["summary"]
    assert summary["round"] == outcome.summary["best"]["round"] == 2
    assert_scored_at_sites(processes, {name: site_model(processes, name, "r") for name in NAMES}, summary)


def test_a_site_gets_only_the_round_that_the_run_has_announced(processes):
    Coordinator(processes, noisy_sites(processes)).run(merged(BEST, {"share_result": False}))
    export = "worker", "export", "r", "--config=east.toml", "--out=site.safetensors", "--force"
    wait_until(lambda: not starling(processes, *export).returncode, "the site's model")
    assert processes.query(*export)[0]["round"] == 11


def test_a_simulation_and_evaluate_print_the_figures_of_the_summary(processes):
    noisy_sites(processes)
    outcome = simulate(processes, merged(BEST, {"data.partition.kind": "natural"}), "--data=split", "--read=label=y")
    results, (model,) = outcome.summary, outcome.models
    scores = reported(results["summary"])
    assert (results["accuracy"], results["by_class"][1]["auc"]) == (scores["accuracy"], scores["auroc"])
    assert results["loss"] == pytest.approx(results["best"]["value"])
    assert not same_weights(model, model.with_name("last.safetensors"))
    pd.concat(map(pd.read_csv, (processes.folder / "split/test").iterdir())).to_csv(processes.folder / "all.csv")
    (evaluated,) = processes.query("evaluate", model, "--data=all.csv")
    assert evaluated["scores"] == results["summary"]["scores"]
    assert evaluated["figures"]["brier"] == pytest.approx(independent_scores(processes, model)["brier"], abs=1e-4)


@pytest.mark.parametrize("model", ["network", "trees"])
def test_an_evaluation_scores_the_rows_that_its_model_held_out(processes, model):
    keys = {"policy": {"analyses": ["trees"], "trusts_coordinator": True}}
    coordinator = Coordinator(processes, sites(processes, dict.fromkeys(NAMES, keys), outcome=noisy))
    run = merged(NETWORK, {"rounds": 2}) if model == "network" else merged(TREES, {"analysis.count": 5})
    trained = coordinator.run(merged(run, {"data.held_out": "content"})).summary["summary"]
    file = "model.safetensors" if model == "network" else "model.json"
    processes.run("starling", "run", "export", "r", f"--out={file}", *["--model"] * (model == "trees"))

    def evaluate(run, flag):
        check = coordinator.submit(run, flag)
        processes.run("starling", "run", "watch", check)
        return processes.show(check)["summary"]

    for flag in "--from=r", f"--weights={file}":
        found = evaluate(CHECK, flag)
        assert reported(found) == pytest.approx(reported(trained)) and found["scored_rows"] == "held_out"

    found = evaluate(merged(CHECK, {"data.held_out": "unknown"}), "--from=r")
    assert found["scored_rows"] == "unknown" and "unknown_split" in codes(found, "notes")


def test_the_scores_of_a_model_without_a_stored_split_are_not_called_held_out(processes):
    configs = sites(processes)
    (model,) = simulate_sites(processes, merged(NETWORK, {"rounds": 1, "data.held_out": "every-tenth"})).models
    Coordinator(processes, configs).run(CHECK, f"--weights={model}")
    shown = processes.run("starling", "run", "show", "check")
    assert "may have been trained on the scored rows" in shown and "held out" not in shown


def test_a_signed_evaluation_of_other_rows_is_refused_with_the_key(processes):
    coordinator = Coordinator(processes, sites(processes))
    coordinator.run(merged(NETWORK, {"rounds": 1, "data.held_out": "every-tenth"}))
    processes.run("starling", "run", "key", "create", "--to=key.pem")
    file = write_toml(processes.folder / "check.toml", CHECK)
    refused = starling(processes, "run", "submit", file, "--from=r", "--signing-key=key.pem")
    assert refused.returncode and 'write `held_out = "every-tenth"`' in refused.stderr


@pytest.mark.parametrize("change", ["lost", "late"])
@pytest.mark.parametrize(("route", "seed"), [("coordinator", 0), ("coordinator", 1), ("masked", 0)])
def test_the_reported_score_is_that_of_the_delivered_models_when_the_sites_change(processes, route, seed, change):
    draw = random.Random(f"{route} {seed} {change}")
    configs = noisy_sites(processes, {"secure.secret": processes.new_secret()} if route == "masked" else None, FOUR)
    personal = {"personalisation.tensors": ["fc3.*"]} if seed == (change == "lost") else {}
    keys = {"rounds": draw.choice([1, 6]), "seed": draw.randrange(99), "secure": {} if route == "masked" else None}
    first = FOUR[:3] if change == "late" else FOUR
    coordinator = Coordinator(processes, {name: configs[name] for name in first})
    run = coordinator.run(merged(BEST, keys, personal, {"cohort.rejoin_s": 1})).summary["id"]
    if change == "late":
        coordinator.start_workers({"west": configs["west"]})
    else:
        west_model = site_model(processes, "west", run)
        processes.kill("west")
    processes.run("starling", "run", "extend", run, "--rounds=6")
    processes.run("starling", "run", "watch", run)
    summary = processes.show(run)["summary"]
    is_earlier = summary["round"] < keys["rounds"]
    scored = first if is_earlier else FOUR if change == "late" else FOUR[:3]
    processes.run("starling", "run", "export", run, "--out=shared.safetensors")
    models = dict.fromkeys(scored, processes.folder / "shared.safetensors")
    for name in scored if personal else ():
        is_gone = name == "west" and change == "lost"
        models[name] = west_model if is_gone else site_model(processes, name, run, summary["round"])
    assert_scored_at_sites(processes, models, summary)
    assert ("selection_restarted" in codes(summary, "notes")) != is_earlier


@pytest.mark.parametrize("is_private", [False, True])
def test_a_table_of_alternating_pairs_holds_out_both_classes_without_any_key(processes, is_private):
    sites(processes, rows=1000, outcome=lambda a, b, noise: np.resize(["ill", "well"], len(a)))
    (exact,) = simulate_sites(processes, merged(RUN, {"rounds": 1})).models
    with safe_open(exact, "np") as file:
        schema = {key: json.loads(file.metadata()["schema"])[key] for key in ("version", "kind", "label", "columns")}
    privacy = {"mechanism": "dp_sgd", "unit": "record", "adjacency": "zero_out", "clip_norm": 1.0}
    privacy |= {"noise_multiplier": 1.0, "delta": 1e-5, "sampling": {"kind": "everyone"}}
    run = merged(RUN, {"evaluation": None}, {"privacy": privacy, "data.schema": schema} if is_private else {})
    outcome = simulate_sites(processes, run)
    assert outcome.error is None
    assert min(row["examples"] for row in outcome.summary["by_class"]) > 100
    (evaluated,) = processes.query("evaluate", outcome.models[0], "--data=sites", "--read=label=y", "--held-out")
    assert evaluated["accuracy"] == outcome.summary["accuracy"]
    assert evaluated["loss"] == pytest.approx(outcome.summary["loss"])


def test_peers_do_not_call_rows_held_out_that_their_weights_may_have_seen(processes):
    configs = sites(processes)
    (model,) = simulate_sites(processes, merged(RUN, {"data.held_out": "every-tenth"})).models
    peers = Peers(processes, {name: merged(keys, {"weights": model}) for name, keys in configs.items()})
    summary = peers.run(merged(RUN, EXACT_SUM), agree=True).summary["summary"]
    assert summary["scored_rows"] == "unknown" and not summary["warnings"]
