"""Private regression and survival curves, simulated and on real sites that have a budget."""

import numpy as np
import pytest

from harness.consortium import DATA, LABEL, Consortium, Difference
from harness.pooled import logistic_risks, predicted_risks
from starling import Report

COLUMNS = [
    {"name": "age", "kind": "number", "range": [0, 120]},
    {"name": "weight", "kind": "number", "range": [30, 130]},
    {"name": "sex", "kind": "category", "values": ["female", "male"]},
    {"name": "smoker", "kind": "yes-no"},
    {"name": LABEL, "kind": "yes-no"},
]
LOGISTIC = {"kind": "glm", "family": "logistic", "outcome": LABEL}
CURVES = {"kind": "kaplan-meier", "time": "weight", "event": LABEL, "by": "sex", "step": 10, "until": 90}
SITE = {"policy.analyses": ["glm", "kaplan-meier"], f"budgets.{DATA}": {"epsilon": 4.0, "delta": 1e-5}}


@pytest.fixture
def consortium(tmp_path, program):
    return Consortium(tmp_path, program, [Difference.SIZES, Difference.COLUMN_ORDER, Difference.NO_POSITIVES])


def run_file(analysis):
    data = {"name": DATA, "schema": {"version": 1, "kind": "table", "columns": COLUMNS}}
    privacy = {"epsilon": 3.0, "delta": 1e-5}
    return {"name": "study", "analysis": analysis, "data": data, "privacy": privacy, "cohort": {"min_workers": 5}}


def test_predict_gives_the_pooled_risks_from_a_private_model(consortium):
    outcome = consortium.simulate(run_file(LOGISTIC))
    assert outcome.error is None
    risks = predicted_risks(consortium, outcome.models[0].with_name("model.json"))
    assert np.abs(risks - logistic_risks(consortium.pooled(), consortium.pooled("test"), 1e-6)).mean() < 0.02


@pytest.mark.parametrize("secure", [{}, {"secure": {}}], ids=["plain", "secure"])
@pytest.mark.parametrize(
    ("analysis", "table", "column"), [(LOGISTIC, "coefficients", "estimate"), (CURVES, "survival", "survival")]
)
@pytest.mark.long
def test_sites_with_a_budget_give_the_pooled_answer(consortium, analysis, table, column, secure):
    private = consortium.deploy(run_file(analysis) | secure, config=lambda _: SITE)
    exact_run = {key: value for key, value in run_file(analysis).items() if key not in ("privacy", "cohort")}
    exact = consortium.simulate(exact_run, "--clients=1")
    assert (private.error, exact.error) == (None, None)
    rows, pooled_rows = (Report.read(outcome.models[0]).tables[table] for outcome in (private, exact))
    for row, pooled in zip(rows, pooled_rows, strict=True):
        # Real noise has no seed, so the tolerance is about six standard errors.
        assert abs(row[column] - pooled[column]) <= 1.5 * (row["upper"] - row["lower"]) + 0.01
