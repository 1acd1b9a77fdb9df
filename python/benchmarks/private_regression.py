"""Compares private logistic regression in `starling simulate` with diffprivlib.

Install `diffprivlib 'scikit-learn<1.6' pandas`, put the binary on `PATH`, and run
`python python/benchmarks/private_regression.py`. Each repeat generates a table with 12 inputs, some skewed or
correlated, whose risk is not exactly logistic. Starling splits the rows among sites that each add the whole noise, at
δ = 1e-5. diffprivlib gets the pooled rows, scaled by the same declared ranges, and its guarantee has δ = 0. It also
gets the best of several penalties, chosen on the test rows at no cost in privacy.

Prints the mean AUC on new rows. Exits with 1 if Starling is more than 0.01 behind diffprivlib at ε = 3.
"""

from __future__ import annotations

import argparse
import io
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
from diffprivlib.models import LogisticRegression as PrivateLogisticRegression
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

RANGES = {"age": (18, 100), "bmi": (12, 55), "pressure": (70, 220), "crp": (0, 150), "creatinine": (0, 5)}
RANGES |= {"sodium": (120, 160), "visits": (0, 12), "days": (0, 40)}
FLAGS = {"male": 0.5, "smoker": 0.25, "diabetes": 0.15, "emergency": 0.4}
INVERSE_PENALTIES = (0.01, 0.1, 1.0, 10.0)
TARGET_EPSILON, TARGET_GAP = 3.0, 0.01
RUN_FILE = """
name = "risk"
seed = {seed}
analysis = {{ kind = "glm", family = "logistic", outcome = "ill" }}
privacy = {{ epsilon = {epsilon}, delta = 1e-5 }}
data = {{ name = "table", schema = {{ version = 1, kind = "table", columns = [{columns}] }} }}
"""


def generate(rows: int, seed: int) -> pd.DataFrame:
    """Returns patients with the outcome `ill`."""
    random = np.random.default_rng(seed)
    z = random.normal(size=(6, rows))
    table = pd.DataFrame({"age": 62 + 14 * z[0], "bmi": 27 + 5 * z[1], "pressure": 132 + 9 * z[0] + 15 * z[2]})
    table["crp"], table["creatinine"] = np.exp(2.2 + z[3]), np.exp(0.1 * z[0] + 0.3 * z[4])
    table["sodium"] = 139 + 4 * z[5]
    table["visits"], table["days"] = random.poisson(1.3, rows), random.exponential(5, rows)
    for name, share in FLAGS.items():
        table[name] = (random.random(rows) < share).astype(int)
    risk = 0.7 * z[0] + 0.15 * z[1] ** 2 + 0.2 * z[2] + 0.5 * z[3] + 0.3 * z[4] + 0.3 * table["visits"]
    risk += 0.6 * table["smoker"] + 0.5 * table["diabetes"] + 0.3 * table["emergency"] * z[0] - 2.8
    table["ill"] = (random.logistic(size=rows) < risk).astype(int)
    return table.round(3)


def scaled(table: pd.DataFrame) -> pd.DataFrame:
    """Maps each input's declared range to [-1, 1]."""
    ranges = pd.DataFrame(RANGES | dict.fromkeys(FLAGS, (0, 1)))
    return (2 * (table[ranges.columns] - ranges.min()) / (ranges.max() - ranges.min()) - 1).clip(-1, 1)


def starling_risks(folder: Path, epsilon: float, sites: int, seed: int) -> list[float]:
    """Fits `train.csv`, and returns the exported model's risks for `test.csv`."""
    columns = [f'{{ name = "{name}", kind = "number", range = {list(ends)} }}' for name, ends in RANGES.items()]
    columns += [f'{{ name = "{name}", kind = "yes-no" }}' for name in (*FLAGS, "ill")]
    (folder / "run.toml").write_text(RUN_FILE.format(seed=seed, epsilon=epsilon, columns=", ".join(columns)))
    out = tempfile.mkdtemp(dir=folder)
    flags = ["--data=train.csv", f"--clients={sites}", f"--out={out}", "--reproducible-noise", "--json"]
    subprocess.check_output(["starling", "simulate", "run.toml", *flags], cwd=folder)
    predictions = subprocess.check_output(["starling", "predict", f"{out}/model.json", "--data=test.csv"], cwd=folder)
    return list(pd.read_csv(io.BytesIO(predictions))["p(yes)"])


def compare(folder: Path, test: pd.DataFrame, rows: int, epsilon: float, args: argparse.Namespace) -> float:
    """Prints one line of figures, and returns how far Starling's AUC is behind diffprivlib's."""
    figures, inputs = [], scaled(test).to_numpy()
    for seed in range(1, args.repeats + 1):
        train = generate(rows, seed)
        train.to_csv(folder / "train.csv", index=False)
        risks = starling_risks(folder, epsilon, args.sites, seed)
        private = {"epsilon": epsilon, "data_norm": np.sqrt(inputs.shape[1]), "random_state": seed, "max_iter": 1000}
        models = [LogisticRegression(C=1e9), *(PrivateLogisticRegression(C=c, **private) for c in INVERSE_PENALTIES)]
        scores = [model.fit(scaled(train).to_numpy(), train["ill"]).decision_function(inputs) for model in models]
        figures.append([np.mean(risks), *(roc_auc_score(test["ill"], score) for score in (risks, *scores))])
    risk, ours, exact, *theirs = np.mean(figures, axis=0)
    print(f"{rows:7,} {epsilon:4g} {ours:9.4f} {max(theirs):12.4f} {exact:9.4f} {risk:21.1%}", flush=True)
    return float(max(theirs) - ours)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares private logistic regression with diffprivlib.")
    parser.add_argument("--rows", type=int, nargs="+", default=[3_000, 21_000])
    parser.add_argument("--epsilon", type=float, nargs="+", default=[1.0, TARGET_EPSILON])
    parser.add_argument("--sites", type=int, default=3)
    parser.add_argument("--repeats", type=int, default=10)
    args = parser.parse_args()
    test = generate(20_000, 0)
    print(f"{args.sites} sites, {args.repeats} repeats, {test['ill'].mean():.1%} of the test rows are ill")
    print("   rows    ε  Starling  diffprivlib  no noise  Starling's mean risk")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        test.drop(columns="ill").to_csv(folder / "test.csv", index=False)
        gaps = [(epsilon, compare(folder, test, rows, epsilon, args)) for rows in args.rows for epsilon in args.epsilon]
    if any(epsilon == TARGET_EPSILON and gap > TARGET_GAP for epsilon, gap in gaps):
        sys.exit(f"Starling is more than {TARGET_GAP} behind diffprivlib at ε = {TARGET_EPSILON:g}")


if __name__ == "__main__":
    main()
