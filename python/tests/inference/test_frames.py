"""A frame or an array gives the predictions of its file, or a message that names the cause."""

import numpy as np
import pandas as pd
import pytest

import starling
from harness.targets import simulate

pytestmark = pytest.mark.usefixtures("on_path")
LINEAR = {"name": "r", "rounds": 10, "model": {"kind": "linear"}, "data": {"name": "t"}}
TREES = {"name": "r", "data": {"name": "t"}, "analysis": {"kind": "trees", "outcome": "y", "count": 5}, "secure": {}}


def train(processes, run, file):
    (model,) = simulate(processes, run, f"--data={file}", "--read=label=y", "--clients=3").models
    return starling.load(model if "model" in run else model.with_name("model.json"))


def test_an_array_is_read_in_the_training_order_or_refused(processes):
    x = np.random.default_rng(0).normal(size=(400, 12))
    y = (x[:, 2] > x[:, 10]).astype(int)
    np.savez(processes.folder / "t.npz", x=x, y=y)
    model = train(processes, LINEAR, "t.npz")
    assert model.score(x, y) > 0.9
    assert (model.predict(pd.DataFrame({"x": list(x)})) == model.predict(x)).all()
    frame = pd.DataFrame({"weight": x[:, 2], "age": x[:, 10]})
    frame.assign(y=y).to_csv(processes.folder / "t.csv", index=False)
    with pytest.raises(ValueError, match="order of its training table"):
        train(processes, LINEAR, "t.csv").predict(frame.to_numpy())
    trees = train(processes, TREES, "t.csv")
    assert (trees.predict(frame.to_numpy()) == trees.predict(frame)).all()


def test_what_pandas_changes_is_restored_or_named(processes):
    random, file = np.random.default_rng(0), processes.folder / "t.csv"
    pain, code = random.choice(["None", "Mild", "Severe"], 600), random.choice(["02134", "00501", "94110"], 600)
    labels = np.where((pain == "None") | (code == "02134"), "Yes", "No")
    pd.DataFrame({"pain": pain, "code": code, "y": labels}).to_csv(file, index=False)
    model = train(processes, TREES, "t.csv")
    assert model.score(file, np.char.lower(labels)) == 1
    assert model.score(pd.read_csv(file, keep_default_na=False), labels) == 1
    with pytest.warns(starling.PredictionWarning, match="`pain` has missing values but never the level `None`"):
        model.predict(pd.read_csv(file))
    with pytest.raises(ValueError, match="'maybe'"):
        model.score(file, ["maybe"] * 600)
