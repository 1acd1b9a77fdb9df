"""The comparison with training alone is fair, and held-out scores are not inflated without a warning."""

import json
import signal
import subprocess
import sys
import zipfile

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file

from algorithms.test_rule import LIVE
from evaluation.test_summary import NAMES, PEERS, RUN, TREES, codes, simulate_sites, sites, write_table
from harness.processes import wait_until
from harness.settings import merged, write_toml
from harness.targets import Coordinator, Peers, json_lines, simulate, starling

NETWORK = merged(RUN, {"rounds": 6, "model": {"kind": "mlp", "hidden": [4]}, "local": {"steps": 2, "lr": 0.05}})


def scores(site):
    return {score["metric"]: score for score in site["scores"]}


def test_with_one_site_every_algorithm_gives_the_same_model_alone(processes):
    write_table(processes.folder / "one.csv")
    kinds = [entry["kind"] for entry in processes.query("algorithm", "list")]
    assert {"fedadam", "scaffold", "fednova", "fedlesam"} <= set(kinds)
    for kind in kinds:
        run = merged(NETWORK, {"algorithm.kind": kind})
        outcome = simulate(processes, run, "--data=one.csv", "--read=label=y", "--clients=1", "--compare")
        assert not outcome.error, kind
        loss = scores(outcome.summary["comparison"][0])["loss"]
        assert [loss["alone"], loss["pooled"]] == pytest.approx([loss["federated"]] * 2, rel=1e-3), kind


def test_the_best_round_is_compared_with_the_best_round_alone(processes):
    write_table(processes.folder / "one.csv", 60, lambda a, b, noise: np.where(noise > 0, "ill", "well"))
    run = merged(NETWORK, {"rounds": 40, "model.hidden": [32], "local.steps": 50, "local.lr": 0.2})
    flags = "--data=one.csv", "--read=label=y", "--clients=1", "--compare"
    # A split by content would be cross-validated.
    outcome = simulate(processes, merged(run, {"evaluation.best": "loss", "data.held_out": "every-tenth"}), *flags)
    summary = outcome.summary
    loss = scores(summary["comparison"][0])["loss"]
    assert summary["best"]["value"] < 0.9 * outcome.rounds[-1]["eval_loss"]
    assert [loss["alone"], loss["federated"]] == pytest.approx([summary["best"]["value"]] * 2, rel=1e-2)
    assert summary["summary"]["best_round"] == summary["best"]["round"]


def test_a_real_site_alone_gets_the_model_of_a_run_of_one_site(processes):
    east = merged(sites(processes)["east"], {"report_metrics": True})
    Coordinator(processes, {"east": east})
    run = merged(NETWORK, {"algorithm": {"kind": "fedadam", "server_lr": 0.5}, "evaluation.best": "loss"})

    def compare(name, *flags):
        file = write_toml(processes.folder / "run.toml", merged(run, {"name": name, "share_result": True}))
        processes.run("starling", "run", "submit", file, "--watch", *flags)
        export = "worker", "export", name, "--config=east.toml", f"--out={name}.safetensors"
        wait_until(lambda: not starling(processes, *export).returncode, "the model")
        return processes.query("worker", "compare", name, "--config=east.toml")[0]

    first = compare("first")
    assert scores(first)["loss"]["alone"] == pytest.approx(scores(first)["loss"]["federated"], rel=1e-3)
    assert "warnings" not in first
    assert "started from other weights" in compare("second", "--from=first")["warnings"][0]


@pytest.mark.parametrize("place", ["masked", "peers"])
def test_a_masked_run_and_a_run_between_peers_can_be_compared(place, processes):
    if place == "peers":
        Peers(processes, sites(processes)).run(merged(NETWORK, PEERS), agree=True)
    else:
        secret = processes.new_secret()
        keys = {name: {"secure.secret": secret} for name in NAMES}
        Coordinator(processes, sites(processes, keys)).run(merged(NETWORK, {"secure": {}, "share_result": True}))
    compare = "worker", "compare", RUN["name"], "--config=east.toml"
    wait_until(lambda: not starling(processes, *compare).returncode, "the model")
    loss = scores(processes.query(*compare)[0])["loss"]
    assert loss["alone"] != loss["federated"] and loss["alone"] == pytest.approx(loss["federated"], rel=0.3)


@pytest.mark.parametrize("run", [RUN, merged(TREES, {"analysis.columns": None})], ids=["linear", "trees"])
def test_a_column_that_only_some_sites_have_is_named(run, processes):
    sites(processes)
    pd.read_csv(processes.folder / "sites/east.csv").drop(columns="b").to_csv(
        processes.folder / "sites/east.csv", index=False
    )
    results = simulate_sites(processes, run, "--compare").summary
    assert codes(results["summary"])
    (warning,) = results["comparison"][1]["warnings"]
    assert "a site that also uses b may do better alone" in warning


def test_a_site_that_cannot_train_alone_does_not_hide_the_others(processes):
    sites(processes)
    write_table(processes.folder / "sites/east.csv", outcome=lambda a, b, noise: "well")
    east, north, _ = simulate_sites(processes, TREES, "--compare").summary["comparison"]
    assert not east["scores"] and east["warnings"][0].startswith("training alone failed")
    assert north["scores"] and "warnings" not in north


def write_visits(processes):
    for name, config in sites(processes, rows=60).items():
        table = pd.read_csv(path := config["data"]["ward"]["path"])
        table["patient_id"] = [f"{name}-{row:04}" for row in range(60)]
        table.loc[table.index.repeat(5)].to_csv(path, index=False)


@pytest.mark.parametrize("run", [RUN, TREES], ids=["linear", "trees"])
def test_people_on_both_sides_of_the_split_are_reported(run, processes):
    write_visits(processes)
    warnings = simulate_sites(processes, run, "--compare").summary["summary"]["warnings"]
    assert any("`--read person=patient_id`" in warning["text"] for warning in warnings)
    assert "data_suspect" not in codes(simulate_sites(processes, run, "--read=person=patient_id").summary["summary"])
    assert "--read person=patient_id" in processes.run("starling", "init", "run", "sites", "--target=y")


def test_cross_validation_reports_people_in_several_folds(processes):
    write_visits(processes)
    model = {"kind": "glm", "family": "logistic", "outcome": "y", "columns": ["a", "b"]}
    analyses = {"risk": model, "check": {"kind": "validate", "model": "risk", "folds": 3}}
    run = {"name": "r", "data.name": "ward", "analyses": analyses}
    outcome = simulate(processes, run, "--data=sites")
    assert not outcome.error and "data_suspect" in codes(outcome.summary["summary"])


def test_sites_that_each_number_their_people_get_no_warning(processes):
    for config in sites(processes).values():
        path = config["data"]["ward"]["path"]
        pd.read_csv(path).assign(patient_id=range(1, 401)).to_csv(path, index=False)
    assert "data_suspect" not in codes(simulate_sites(processes, RUN).summary["summary"])


@pytest.mark.parametrize("rows", [["--data=sites"], ["--data=sites/east.csv", "--held-out"]])
def test_evaluating_without_the_person_column_of_training_is_reported(rows, processes):
    write_visits(processes)
    (model,) = simulate_sites(processes, RUN, "--read=person=patient_id").models
    assert "`--read person=patient_id`" in starling(processes, "evaluate", model, *rows).stderr
    assert "seems to identify" not in starling(processes, "evaluate", model, *rows, "--read=person=patient_id").stderr


def test_an_evaluation_says_when_it_uses_every_row(processes):
    sites(processes)
    (model,) = simulate_sites(processes, RUN).models
    assert "evaluated on every row" in starling(processes, "evaluate", model, "--data=sites/east.csv").stderr


GLM = merged(TREES, {"analysis.kind": "glm", "analysis.family": "logistic"})


@pytest.mark.parametrize("run", [RUN, TREES, GLM], ids=["linear", "trees", "glm"])
def test_predictions_for_other_units_and_codes_have_a_warning(run, processes):
    sites(processes)
    (model,) = simulate_sites(processes, run).models
    model = model if run is RUN else model.with_name("model.json")
    table = pd.read_csv(processes.folder / "sites/east.csv")

    def warnings(rows):
        rows.to_csv(processes.folder / "new.csv", index=False)
        ended = starling(processes, "predict", model, "--data=new.csv")
        assert not ended.returncode, ended.stderr
        return "".join(line for line in ended.stderr.splitlines() if line.startswith("warning"))

    assert not warnings(table)
    assert "`missing_values`" in warnings(table.assign(a=table["a"].mask(table.index < 10, -999)))
    if run is RUN:
        assert "column a is over 20 standard deviations" in warnings(table.head(3).assign(a=[0.1, -999, 0.2]))
        assert not warnings(table.assign(a=table["a"].mask(table.index == 0, 31.5)))
        assert "column b is about" in warnings(table.assign(b=table["b"] + 5))


@pytest.mark.parametrize("others", [["north"], ["north", "south"]])
def test_a_table_saved_as_text_does_not_replace_the_other_sites(others, processes):
    for name in others:
        write_table(processes.folder / f"sites/{name}.csv")
    write_table(processes.folder / "sites/east.txt")
    file = write_toml(processes.folder / "run.toml", RUN)
    ended = starling(processes, "simulate", file, "--data=sites", "--read=label=y", "--strict")
    assert ended.returncode == 4 and "east.txt" in ended.stderr
    assert f"rows: {400 * len(others)} read" in ended.stdout


def test_archives_next_to_one_file_of_records_are_named(processes):
    table = pd.read_csv(write_table(processes.folder / "table.csv"))
    (processes.folder / "sites").mkdir()
    table.to_json(processes.folder / "sites/north.jsonl", orient="records", lines=True)
    table.to_csv(processes.folder / "sites/east.csv.zip", index=False)
    file = write_toml(processes.folder / "run.toml", RUN)
    ended = starling(processes, "simulate", file, "--data=sites", "--read=label=y", "--strict")
    assert ended.returncode == 4 and "east.csv.zip" in ended.stderr


def write_in_format(table, path):
    if path.suffix == ".npz":
        x, y = table.drop(columns="y").to_numpy(float), table["y"].to_numpy(str)
        np.savez(path, x_train=x[:300], y_train=y[:300], x_test=x[300:], y_test=y[300:])
    elif path.suffix in (".json", ".jsonl"):
        table.to_json(path, orient="records", lines=path.suffix == ".jsonl")
    elif path.suffix == ".parquet":
        table.to_parquet(path)
    else:
        table.to_csv(path, index=False)


@pytest.mark.parametrize(
    ("read", "other", "named"),
    [
        ("train.csv", "east.csv.zip", True),
        ("train.csv", "test.jsonl", True),
        ("train.csv", "test.parquet", True),
        ("test.csv", "train.csv.zip", True),
        ("north.npz", "east.csv.zip", True),
        ("train.npz", "east.csv.zip", True),
        ("north.csv", "east.json", True),
        ("train.csv", "train.csv.zip", False),
        ("train.csv", "train.parquet", False),
    ],
)
def test_a_table_in_another_format_next_to_one_split_is_named(read, other, named, processes):
    table = pd.read_csv(write_table(processes.folder / "table.csv"))
    (processes.folder / "sites").mkdir()
    for name in read, other:
        write_in_format(table, processes.folder / "sites" / name)
    folder, file = (processes.query("data", path, "--digest")[0] for path in ("sites", f"sites/{read}"))
    assert (f"not read: {other}" in folder["line"]) == named
    assert [folder[key] for key in ("digest", "held_out")] == [file[key] for key in ("digest", "held_out")]


@pytest.mark.parametrize("orient", ["columns", "index", "split", "table", "values"])
@pytest.mark.parametrize(("rows", "columns", "indent"), [(2, 1, None), (10, None, 2), (10_000, None, None)])
def test_a_skipped_json_table_is_named_in_every_layout(orient, rows, columns, indent, processes):
    table = pd.read_csv(write_table(processes.folder / "sites/north.csv", max(rows, 100)))
    east = table.iloc[:rows, :columns].rename(index="patient {}".format)
    east.to_json(processes.folder / "sites/east.json", orient=orient, indent=indent)
    assert "not read: east.json" in processes.query("data", "sites")[0]["line"]


@pytest.mark.parametrize(
    ("name", "metadata"),
    [
        ("about.json", {"rows": 400, "licence": "CC BY 4.0"}),
        ("datapackage.json", {"resources": [{"path": "north.csv"}]}),
        ("dataset_infos.json", {"default": {"features": {"y": {"names": ["no", "yes"]}}}}),
    ],
)
def test_metadata_is_not_named_as_a_table(name, metadata, processes):
    write_table(processes.folder / "sites/north.csv")
    (processes.folder / "sites" / name).write_text(json.dumps(metadata, indent=2))
    assert name not in processes.query("data", "sites")[0]["line"]


@pytest.mark.parametrize(("read", "other"), [("csv", "jsonl"), ("csv", "csv.zip"), ("jsonl", "json")])
def test_a_skipped_table_in_the_folder_of_a_client_is_named(read, other, processes):
    table, sites = pd.read_csv(write_table(processes.folder / "table.csv")), processes.folder / "sites"
    for site in "east", "north":
        (sites / site).mkdir(parents=True)
        write_in_format(table, sites / site / f"2025.{read}")
    (sites / "east/about.json").write_text('{"rows": 400}')
    plain = processes.query("data", "sites", "--digest")[0]
    assert "not read" not in plain["line"]

    write_in_format(table, sites / f"north/2026.{other}")
    found = processes.query("data", "sites", "--digest")[0]
    note = f"not read: north/2026.{other}"
    assert note in found["line"]
    assert sum(note in line for line in processes.query("schema", "sites")[0]["notes"]) == 1
    assert found["digest"] == plain["digest"]


def test_a_folder_inside_a_client_is_named_but_not_the_summary_of_its_site(processes):
    (processes.folder / "sites").mkdir()
    for table in "east/2025.csv", "north/2025.csv", "north/2026/may.csv":
        write_table(processes.folder / "sites" / table)
    processes.query("schema", "sites/east", "--summary", "sites/east/site-1.json")
    assert (processes.folder / "sites/east/site-1.json").exists()
    line = processes.query("data", "sites")[0]["line"]
    assert "not read: north/2026" in line and "site-1.json" not in line


def write_splits(folder):
    for split, rows in ("train", 400), ("test", 100):
        write_table(folder / f"{split}.csv", rows)
    return folder


def test_a_table_next_to_both_splits_is_named_but_not_their_download_or_metadata(processes):
    folder, east = write_splits(processes.folder / "sites"), processes.folder / "east"
    plain = processes.query("data", "sites", "--digest")[0]

    def pack(source, name):
        with zipfile.ZipFile(folder / name, "w") as archive:
            for split in "train.csv", "test.csv":
                archive.write(source / split, f"data/{split}")

    pack(folder, "download.zip")
    (folder / "info.json").write_text('{"rows": 500}')
    table = pd.read_csv(folder / "train.csv")
    write_in_format(table, folder / "train-00000-of-00001.parquet")
    assert processes.query("data", "sites", "--digest")[0]["line"] == plain["line"]

    write_table(east / "train.csv", 300)
    write_table(east / "test.csv", 50)
    for other in "east.csv.zip", "east.parquet", "east.jsonl", "east.json", "east.zip":
        if other == "east.zip":
            pack(east, other)
        else:
            write_in_format(table, folder / other)
        found = processes.query("data", "sites", "--digest")[0]
        assert found["line"].count(other) == 1 and "not read" in found["line"]
        assert [found[key] for key in ("digest", "held_out")] == [plain[key] for key in ("digest", "held_out")]
        (folder / other).unlink()


@pytest.mark.parametrize("target", ["coordinator", "peers"])
def test_a_site_logs_the_table_that_it_skips_and_keeps_its_name(target, processes):
    folder = write_splits(processes.folder / "east-data")
    write_in_format(pd.read_csv(folder / "train.csv"), folder / "annex.parquet")
    configs = sites(processes, {"east": {"data.ward.path": folder, "data.ward.test": folder}})
    if target == "peers":
        outcome = Peers(processes, configs).run(merged(RUN, PEERS))
    else:
        outcome = Coordinator(processes, configs).run(RUN)
    assert not outcome.error and "not read: annex.parquet" in processes.log("east")
    assert "annex" not in processes.log("north" if target == "peers" else "coordinator")


BATCH_NORM = """
import torch, starling
from starling.torch import Torch
torch.manual_seed(0)
x = torch.randn(200, 3) + 5
rows = lambda part: torch.utils.data.TensorDataset(x[part], (x[part].sum(1) > 15).long())
loss = lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))
starling.work(Torch(model, loss, train=rows(slice(100)), test=rows(slice(100, None))))
"""
FIRST_IS_BEST = merged(
    {"name": "r", "rounds": 3, "model": {"kind": "custom", "name": "m"}, "local": {"steps": 2, "lr": 0.1}},
    # The loss falls, so its maximum is in the first round.
    {"data.partition.kind": "iid", "evaluation.best": {"metric": "loss", "goal": "max"}},
)


def test_the_best_model_of_a_simulation_has_the_buffers_of_its_round(processes):
    (processes.folder / "model.py").write_text(BATCH_NORM)
    outcome = simulate(processes, FIRST_IS_BEST, f"--model={sys.executable} model.py", "--clients=2", "--compare")
    assert not outcome.error and outcome.summary["best"]["round"] == 0
    best, last = load_file(outcome.models[0]), load_file(outcome.models[0].with_name("last.safetensors"))
    assert best.keys() == last.keys()
    # Two steps with a momentum of 0.1 move the mean 19 % of the way from 0 to 5.
    assert best["0.running_mean"] == pytest.approx([0.95] * 3, abs=0.1)
    assert all(score["scores"] for score in outcome.summary["comparison"])


@pytest.mark.parametrize("fault", [None, "absent", "damaged"])
def test_a_resumed_simulation_keeps_the_best_buffers_or_says_why_not(fault, processes):
    (processes.folder / "model.py").write_text(BATCH_NORM)
    file, out = write_toml(processes.folder / "run.toml", FIRST_IS_BEST | {"rounds": 200}), processes.folder / "out"
    command = "simulate", file, f"--model={sys.executable} model.py", "--clients=2", f"--out={out}"
    with subprocess.Popen(["starling", *command], cwd=processes.folder, env=processes.environment) as first:
        wait_until(lambda: len(json_lines(out / "metrics.jsonl")) > 2, "three rounds")
        first.send_signal(signal.SIGINT)
    blobs = [path for path in out.rglob("vectors/*") if path.is_file()]
    (buffers,) = [
        path for path in blobs if np.allclose(np.fromfile(path, "<f4")[:3], 0.95, atol=0.1) and path.stat().st_size < 40
    ]
    if fault == "absent":
        buffers.unlink()
    elif fault == "damaged":
        buffers.write_bytes(bytes(buffers.stat().st_size))

    ended = starling(processes, *command)
    if fault == "damaged":
        assert ended.returncode and "damaged" in ended.stderr
    else:
        assert not ended.returncode, ended.stderr
        assert ("0.running_mean" in load_file(out / "model.safetensors")) == (fault is None)
        assert ("lacks its buffers" in ended.stderr) == (fault == "absent")


def test_a_server_step_in_python_is_refused_before_training(processes):
    sites(processes)
    (processes.folder / "idea.py").write_text(LIVE)
    run = merged(RUN, {"algorithm": {"kind": "custom", "class": "idea.py:Live"}})
    assert "--compare cannot run a server step in Python" in simulate_sites(processes, run, "--compare").error
    assert not list(processes.folder.rglob("metrics.jsonl"))


def test_a_site_refuses_to_compare_a_server_step_in_python(processes):
    (processes.folder / "idea.py").write_text(LIVE)
    east = merged(sites(processes)["east"], {"algorithms.custom": "allowed"})
    command = [sys.executable, "-m", "starling.rule", "serve", "idea.py:Live"]
    coordinator = Coordinator(processes, {"east": east}, {"algorithms": {"Live": {"command": command}}})
    algorithm = {"kind": "custom", "class": f"{processes.folder}/idea.py:Live"}
    assert not coordinator.run(merged(NETWORK, {"algorithm": algorithm, "share_result": True})).error
    compare = "worker", "compare", RUN["name"], "--config=east.toml"
    wait_until(lambda: "server step is Python code" in starling(processes, *compare).stderr, "the refusal")
