"""For each task, the run file, the pooled answer and the way to read Starling's answer."""

import io
import json
import math
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
from safetensors.numpy import load_file

from harness.generated.case import Case
from harness.generated.tables import Array, sample
from harness.processes import Processes
from harness.settings import Settings, merged

DATA = "visits"
# The inputs at which a trained model is compared with the pooled one.
PROBES = np.array([[0.0, 50.0], [1.0, 50.0], [0.0, 60.0]])


@dataclass(frozen=True)
class PooledRows:
    """The rows with an outcome of the sites that are present, and their weights in the answer."""

    inputs: Array
    outcomes: Array
    weights: Array
    repeats: Array


def _pool(case: Case) -> PooledRows:
    tables = [sample(case, site).complete() for site in case.present]
    weights = [table.repeats / (table.repeats.sum() if case.weighting == "uniform" else 1) for table in tables]
    values = np.concatenate([table.values for table in tables])
    repeats = np.concatenate([table.repeats for table in tables]).astype(float)
    return PooledRows(values[:, :-1], values[:, -1], np.concatenate(weights), repeats)


def _with_intercept(inputs: Array) -> Array:
    return np.column_stack([np.ones(len(inputs)), inputs])


def site_means(case: Case) -> list[float]:
    """Returns the update of each site in the task `mean`."""
    return [case.scale * (case.centre + site.shift + number / 10) for number, site in enumerate(case.sites)]


def _gradient_descent(case: Case) -> Settings:
    """With one full-batch step in each round, FedAvg is gradient descent on the pooled rows."""
    rows = _pool(case)
    centred = rows.inputs - np.average(rows.inputs, axis=0, weights=rows.repeats)
    inputs = _with_intercept(centred / np.sqrt(np.average(centred**2, axis=0, weights=rows.repeats)))
    curvatures = np.linalg.eigvalsh(inputs.T * rows.weights @ inputs / rows.weights.sum())
    return {
        "rounds": 8 + math.ceil(4 * curvatures[-1] / curvatures[0]),
        "model.kind": "linear",
        "data": {"name": DATA, "predicts": "number"},
        "local": {
            "steps": 1,
            "batch": max(site.rows for site in case.sites),
            "lr": 0.9 / (curvatures[0] + curvatures[-1]),
        },
        "evaluation": {"federated": True, "details": True},
    }


def run_file(case: Case) -> Settings:
    """Returns the settings of a case's run."""
    run: Settings
    names = case.names
    if case.task == "describe":
        run = {"data.name": DATA, "analysis": {"kind": "describe", "columns": names.columns}}
        if case.preset and not case.masks:
            # Without masks, the presets allow neither quantiles nor histograms.
            run["analysis"] |= {"quantiles": [], "bins": 0}
    elif case.task == "regression":
        run = {
            "data.name": DATA,
            "analysis": {"kind": "glm", "family": "linear", "outcome": names.outcome, "columns": list(names.inputs)},
        }
    elif case.task == "training":
        run = _gradient_descent(case)
    elif case.task == "classification":
        run = merged(_gradient_descent(case), {"rounds": 6, "data.predicts": "classes", "local.lr": 1.0})
    else:
        options = {"rows": [site.rows for site in case.sites], "means": site_means(case)}
        run = {"rounds": 200 if case.graph else 2, "model": {"kind": "custom", "name": "mean", "options": options}}
    if case.graph:
        graph = {"kind": case.graph, "nodes": len(case.sites), "weighting": case.weighting.replace("uniform", "peers")}
        run |= {"mode": "decentralised", "algorithm.kind": "dfedavg", "topology": graph}
        if case.task == "training" and case.graph != "full":
            # Differently curved losses bias the mean, unless the peers mix until they agree.
            run |= {"rounds": 2 * run["rounds"], "algorithm.kind": "dfedsam-mgs"}
            run |= {"algorithm.rho": 0.0, "algorithm.repeats": 64}
    elif not case.is_analysis:
        run["algorithm"] = {"kind": "fedavg", "weighting": case.weighting}
    if case.masks:
        bounds = {"range": 2 * max(map(abs, site_means(case))), "weight": max(site.rows for site in case.sites)}
        run["secure"] = bounds if case.masks == "sized" else {}
    if any(site.absence == "never approves" for site in case.sites):
        run["cohort.timeout_s"] = 5
    return merged({"name": "generated", "seed": case.seed}, run)


def pooled_answer(case: Case) -> tuple[Array, float]:
    """Returns the answer for the sites that are present, and the error that is tolerated."""
    if case.task == "mean":
        means = [mean for mean, site in zip(site_means(case), case.sites, strict=True) if not site.absence]
        weights = [1 if case.weighting == "uniform" else site.rows for site in case.present]
        return np.array([np.average(means, weights=weights)]), 1e-4 * max(map(abs, means))
    rows = _pool(case)
    if case.task == "describe":
        mean = np.average(rows.outcomes, weights=rows.weights)
        variance = rows.weights @ (rows.outcomes - mean) ** 2 / (rows.weights.sum() - 1)
        return np.array([mean, np.sqrt(variance)]), 1e-6 * case.scale
    return _predict(rows, PROBES), (1e-6 if case.is_analysis else 0.02) * case.scale


def _predict(rows: PooledRows, inputs: Array) -> Array:
    """Returns the predictions of the least-squares fit to `rows`."""
    root = np.sqrt(rows.weights)
    coefficients = np.linalg.lstsq(_with_intercept(rows.inputs) * root[:, None], rows.outcomes * root, rcond=None)[0]
    return np.asarray(_with_intercept(inputs) @ coefficients)


def held_out_bias(case: Case) -> float:
    """Returns the pooled model's mean error on the held-out rows, in standard deviations of their outcome."""
    values = np.concatenate([sample(case, site, is_held_out=True).complete().values for site in case.present])
    errors = _predict(_pool(case), values[:, :-1]) - values[:, -1]
    return float(abs(errors.mean()) / values[:, -1].std()) if len(values) > 1 else 0.0


def read_answer(case: Case, result: Path, processes: Processes) -> Array:
    """Reads the answer from a report or a model file."""
    if case.task == "mean":
        return np.asarray(load_file(result)["array_0"], float)
    if case.task == "training":
        pd.DataFrame(PROBES, columns=case.names.inputs).to_csv(processes.folder / "probes.csv", index=False)
        output = processes.run("starling", "predict", result, "--data", "probes.csv")
        return np.asarray(pd.read_csv(io.StringIO(output))["prediction"], float)
    tables = json.loads(result.read_text())["tables"]
    if case.task == "describe":
        (outcome,) = (row for row in tables["summary"] if row["column"] == case.names.outcome)
        return np.array([outcome["mean"], outcome["sd"]])
    return np.asarray(_with_intercept(PROBES) @ np.array([row["estimate"] for row in tables["coefficients"]]))
