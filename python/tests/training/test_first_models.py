"""Tests the files that `starling init run` writes, and that a simulation's files are self-contained."""

import io
import json
import struct

import numpy as np
import pandas as pd
import pytest


def patients(rows, rate, seed, words=("False", "True")):
    rng = np.random.default_rng(seed)
    relapse = rng.random(rows) < rate
    inputs = {name: rng.normal(0.8 * relapse, 1).round(3) for name in "abc"}
    # The target is not the column that the reader would guess.
    return pd.DataFrame({"relapse": np.where(relapse, words[1], words[0]), **inputs})


def write_sites(folder, words=("False", "True")):
    (folder / "sites").mkdir()
    sizes = {"north": (1500, 0.02), "east": (900, 0.2), "south": (600, 0.9)}
    for seed, (name, site) in enumerate(sizes.items()):
        patients(*site, seed, words).to_csv(folder / f"sites/{name}.csv", index=False)
    test = pd.concat(patients(*site, 10 + seed, words) for seed, site in enumerate(sizes.values()))
    test.to_csv(folder / "test.csv", index=False)


def predict(processes, model, data="test.csv"):
    return pd.read_csv(io.StringIO(processes.run("starling", "predict", model, "--data", data)), dtype=str)


@pytest.mark.parametrize(
    ("model", "file", "words"),
    [
        ("network", "model.safetensors", ("False", "True")),
        ("linear", "model.safetensors", ("N", "Y")),
        ("trees", "model.json", ("No", "Yes")),
    ],
)
def test_a_default_model_is_calibrated_on_skewed_sites_and_keeps_the_spelling(processes, model, file, words):
    write_sites(processes.folder, words)
    said = processes.run("starling", "init", "run", "sites", "--target", "relapse", "--model", model)
    assert ("--model trees" in said) == (model == "network")
    assert "  starling simulate run.toml --data sites\n" in said
    text = (processes.folder / "run.toml").read_text()
    # The other key is the default of that kind of run.
    assert "min_workers = 3" in text and ("share_result = true" if model == "trees" else "require_all = true") in text
    processes.run("starling", "simulate", "run.toml", "--data", "sites", "--out", "out", "--strict")
    assert "3 of 3 contributed" in (processes.folder / "out/report.html").read_text()

    found = predict(processes, f"out/{file}")
    assert set(found.prediction) == set(words)
    assert abs(found[f"p({words[1]})"].astype(float).mean() - (found.relapse == words[1]).mean()) < 0.03
    (scores,) = processes.query("evaluate", f"out/{file}", "--data", "test.csv")
    assert scores["accuracy"] == pytest.approx((found.prediction == found.relapse).mean())
    assert scores["accuracy"] > 0.78


@pytest.mark.parametrize("flags", [[], ["--secure"], ["--model", "trees"]])
def test_one_table_is_split_among_three_sites(processes, flags):
    patients(600, 0.4, 0).to_csv(processes.folder / "all.csv", index=False)
    processes.run("starling", "init", "run", "all.csv", "--target", "relapse", *flags)
    ended = processes.attempt("starling", "simulate", "run.toml", "--data", "all.csv")
    assert "3 of 3 contributed" in ended.stdout
    assert "at random among 3 sites" in ended.stderr
    assert "guess" not in ended.stderr


@pytest.mark.parametrize("option", ["label=c", "exclude=relapse", "use=a,b,c"])
def test_the_target_never_overrides_the_owner(processes, option):
    patients(300, 0.4, 0).to_csv(processes.folder / "all.csv", index=False)
    processes.run("starling", "init", "run", "all.csv", "--target", "relapse")
    ended = processes.attempt("starling", "simulate", "run.toml", "--data", "all.csv", "--read", option)
    assert ended.returncode != 0
    assert "relapse" in ended.stderr.splitlines()[-1]


def test_a_model_without_spellings_still_predicts_yes_and_no(processes):
    write_sites(processes.folder)
    processes.run("starling", "init", "run", "sites", "--target", "relapse", "--model", "linear")
    processes.run("starling", "simulate", "run.toml", "--data", "sites", "--out", "out")
    content = (processes.folder / "out/model.safetensors").read_bytes()
    end = 8 + struct.unpack("<Q", content[:8])[0]
    header = json.loads(content[8:end])
    schema = json.loads(header["__metadata__"]["schema"])
    assert schema.pop("spellings") == {"relapse": ["False", "True"]}
    header["__metadata__"]["schema"] = json.dumps(schema, separators=(",", ":"))
    older = content[:8] + json.dumps(header, separators=(",", ":")).encode().ljust(end - 8) + content[end:]
    (processes.folder / "older.safetensors").write_bytes(older)
    assert set(predict(processes, "older.safetensors").prediction) == {"no", "yes"}

    (processes.folder / "gaps.csv").write_text("a,b,c\n-2,-2,-2\n,,\n3,3,3\n")
    assert list(predict(processes, "out/model.safetensors", "gaps.csv").prediction) == ["False", "False", "True"]


def test_many_whole_numbers_are_a_quantity_with_a_warning(processes):
    table = patients(900, 0.4, 0).assign(minute=np.arange(900) % 60)
    table.to_csv(processes.folder / "all.csv", index=False)
    (written,) = processes.query("init", "run", "all.csv", "--target", "minute")
    assert written["task"] == "regression"
    assert any("predicts=classes" in note for note in written["notes"])


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ("model.kind = 'xgboost'", "--model trees"),
        ("model.kind = 'linear'\nprivacy.run_epsilon = 1", 'unit = "record"'),
    ],
)
def test_common_mistakes_name_the_next_step(processes, keys, advice):
    (processes.folder / "run.toml").write_text(f"name = 'r'\nrounds = 1\ndata.name = 'd'\n{keys}\n")
    assert advice in processes.attempt("starling", "run", "check", "run.toml").stderr


def test_nothing_that_was_given_is_dropped_silently(processes):
    write_sites(processes.folder)
    said = processes.attempt("starling", "init", "run", "sites", "--target", "relapse", "--read", "exclude=c")
    assert "cannot hold reading options (exclude)" in said.stdout + said.stderr
    ended = processes.attempt(
        "starling", "simulate", "run.toml", "--data", "sites/north.csv", "--data", "sites/east.csv"
    )
    assert ended.returncode == 64
    assert "in a folder" in ended.stderr


def test_a_target_with_whole_numbers_at_one_site_is_a_quantity(processes):
    (processes.folder / "sites").mkdir()
    for seed, name in enumerate(["east", "north"]):
        rows = patients(200, 0.5, seed)
        rows.assign(dose=rows.b if seed else rows.index % 3).to_csv(processes.folder / f"sites/{name}.csv", index=False)
    processes.run("starling", "init", "run", "sites", "--target", "dose")
    assert 'predicts = "number"' in (processes.folder / "run.toml").read_text()


def test_the_default_network_is_stable_with_inputs_far_from_their_mean(processes):
    write_sites(processes.folder)
    rows = pd.read_csv(processes.folder / "sites/north.csv")
    rows.loc[:2, ["a", "b"]] = [[400, -400], [-400, 400], [400, 400]]
    rows.to_csv(processes.folder / "sites/north.csv", index=False)
    pooled = pd.concat(map(pd.read_csv, (processes.folder / "sites").iterdir()))
    assert pooled.a.max() > 30 * pooled.a.std()
    processes.run("starling", "init", "run", "sites", "--target", "relapse")
    processes.run("starling", "simulate", "run.toml", "--data", "sites", "--out", "out")
    losses = [
        json.loads(line)["train_loss"] for line in (processes.folder / "out/metrics.jsonl").read_text().splitlines()
    ]
    assert max(losses[1:]) < losses[0] and min(losses) < 0.85 * losses[0]
