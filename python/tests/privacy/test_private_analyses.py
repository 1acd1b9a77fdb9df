"""Private regression and survival curves, simulated and on real sites that have a budget."""

import numpy as np
import pandas as pd
import pytest

from harness.consortium import DATA, LABEL, Consortium, Difference
from harness.pooled import logistic_risks, predicted_risks
from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, simulate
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


VARIABLES = {"chol": {"range": [100, 450]}, "died": {"values": ["0", "1"]}}
SUMMARY = merged(
    {"name": "r", "analysis.kind": "describe", "data": {"name": "ward", "variables": VARIABLES}},
    {"privacy": {"run_epsilon": 2.0, "delta": 1e-5}},
)
BY_REGRESSION = {"analysis": {"kind": "glm", "family": "logistic", "outcome": "died"}}
BOTH = {"analysis": None, "analyses": {"summary": {"kind": "describe"}, "risk": BY_REGRESSION["analysis"]}}


def write_sites(processes, unit=1.0, codes=("0", "1")):
    """Writes two tables. Only the second has the given unit and codes."""
    (processes.folder / "sites").mkdir(exist_ok=True)
    rng, configs = np.random.default_rng(0), {}
    for name, divisor, values in ("a", 1.0, ("0", "1")), ("b", unit, codes):
        table = pd.DataFrame(
            {"chol": rng.uniform(150, 330, 1500) / divisor, "died": rng.choice(values, 1500, p=[0.7, 0.3])}
        )
        table.to_csv(processes.folder / f"sites/{name}.csv", index=False)
        configs[name] = {
            "data.ward": {"kind": "table", "path": f"sites/{name}.csv"},
            "policy.analyses": ["describe", "glm"],
            "budgets.ward": {"epsilon": 3.0, "delta": 1e-5},
        }
    return configs


@pytest.mark.parametrize("analysis", [{}, BY_REGRESSION, BOTH], ids=["summary", "regression", "both"])
@pytest.mark.parametrize(
    ("difference", "expected"),
    [
        ({}, None),
        ({"unit": 38.67}, "`chol` are unreadable or outside"),
        ({"codes": ("1", "2")}, "`died` are not among"),
        ({"codes": ("alive", "dead")}, "`died` are not among"),
    ],
)
def test_values_outside_their_declarations_are_reported(processes, analysis, difference, expected):
    write_sites(processes, **difference)
    outcome = simulate(processes, merged(SUMMARY, analysis), "--data=sites")
    output = outcome.error or str(outcome.summary["summary"]["warnings"])
    assert expected in output if expected else "another unit" not in output and outcome.error is None


def test_an_owner_sees_the_difference_before_approving_and_the_run_stops_early(processes):
    sites = write_sites(processes, unit=38.67)
    coordinator = Coordinator(processes, {name: keys | {"policy.runs": "approved"} for name, keys in sites.items()})
    run, differences = coordinator.submit(merged(SUMMARY, {"cohort.min_workers": 2})), []
    for config in "--config=a.toml", "--config=b.toml":
        wait_until(lambda config=config: processes.query("worker", "pending", config), "the request")
        (request,) = processes.query("worker", "pending", config)
        differences.append([text.split(";")[0] for text in request["table_differences"]])
        processes.run("starling", "worker", "approve", request["id"], config)
    assert differences == [[], ["`chol`: 1500 of 1500 values are outside 100 to 450"]]
    assert "`chol` are unreadable or outside" in processes.wait_for_state(run, "failed")["reason"]
    (ledger,) = processes.query("privacy", "ledger", "show", "ward", "--state-dir=state-a")
    assert ledger["epsilon"] < 1.2


def test_a_filter_does_not_hide_another_unit_from_the_owner(processes):
    site = write_sites(processes, unit=38.67)["b"] | {"policy.runs": "approved", "policy.expressions": True}
    Coordinator(processes, {"b": site}).submit(merged(SUMMARY, {"data.where": ["chol >= 200"]}))
    wait_until(lambda: processes.query("worker", "pending", "--config=b.toml"), "the request")
    assert "1500 of 1500 values" in processes.query("worker", "pending", "--config=b.toml")[0]["table_differences"][0]


def test_unreadable_numbers_are_reported_and_missing_ones_are_not(processes):
    sites = write_sites(processes)
    table, coordinator = pd.read_csv(processes.folder / "sites/b.csv", dtype=str), Coordinator(processes, sites)
    for cell, is_warned in ("<120", True), ("", False):
        table.loc[:500, "chol"] = cell
        table.to_csv(processes.folder / "sites/b.csv", index=False)
        outcome = coordinator.run(merged(SUMMARY, {"cohort.min_workers": 2, "privacy.run_epsilon": 1.5}))
        assert ("`chol` are unreadable" in f"{outcome.error} {outcome.summary['summary']['warnings']}") == is_warned
    assert "rows were read" not in str(simulate(processes, merged(SUMMARY, BY_REGRESSION), "--data=sites").summary)


def test_percentages_have_intervals_and_each_analysis_gets_an_equal_share(processes):
    write_sites(processes)

    def summary(keys):
        report = Report.read(simulate(processes, merged(SUMMARY, keys), "--data=sites").models[0])
        return next(rows for name, rows in report.tables.items() if name.endswith("summary"))

    alone, shared = summary({"privacy.run_epsilon": 0.2}), summary(BOTH | {"privacy.run_epsilon": 0.2})
    well, dead = (row for row in alone if row["column"] == "died")
    assert dead["percent_lower"] < 30 < dead["percent_upper"] and 95 < well["percent"] + dead["percent"] <= 100 + 1e-9
    widths = [rows[0]["mean_upper"] - rows[0]["mean_lower"] for rows in (alone, shared)]
    # One round of 17 would widen it about four times.
    assert 1.1 < widths[1] / widths[0] < 1.7
