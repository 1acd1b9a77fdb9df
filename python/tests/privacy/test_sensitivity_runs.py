"""Sequences of masked runs whose cohorts differ by a few people at one site, with and without pooled differences."""

import json

import numpy as np
import pandas as pd
import pytest

from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, simulate
from starling import Report

MODEL = {"kind": "glm", "family": "linear", "formula": "response ~ dose + age"}
META = {"analyses": {"model": MODEL, "meta": {"kind": "meta-analysis", "model": "model"}}}
# The patients aged 80 or more, those aged 79, and those aged 20.
AGES = {"a": (25, 0, 10), "b": (15, 0, 10), "c": (3, 2, 1), "d": (10, 0, 10)}
ACROSS = "pooled-across-runs"


def patients(name):
    random = np.random.default_rng(ord(name))
    ages = np.repeat([85, 79, 20], AGES[name])
    age = np.concatenate([ages, random.integers(30, 79, 150 - len(ages))])
    rows = pd.DataFrame({"age": age, "dose": random.uniform(1, 9, 150), "response": random.normal(20, 4, 150)}).round(2)
    ward = np.where((age >= 80) | (age < 50), "east", "west")
    return rows.assign(ward=ward, arm=np.where(np.isin(age, [20, 79]), "rare", "usual"))


def start(processes, compare_incomplete_rows=False, **counts):
    (processes.folder / "all").mkdir()
    policy = {"analyses": ["glm", "describe"], "expressions": True, "site_variable": True}
    policy |= {"compare_incomplete_rows": compare_incomplete_rows, "pool_levels": True}
    shared = {"policy": policy, "secure.secret": processes.new_secret()}
    for name in counts:
        patients(name).to_csv(processes.folder / f"all/{name}.csv", index=False)
    own = {
        name: {"data.ward": {"kind": "table", "path": f"all/{name}.csv"}, "policy.counts": scope}
        for name, scope in counts.items()
    }
    return Coordinator(processes, {name: merged(shared, keys) for name, keys in own.items()})


def run(*where, sites="abc", analyses=None):
    data = {"name": "ward", **({"where": list(where)} if where else {})}
    cohort = {"workers": list(sites), "min_workers": len(sites)}
    return {"name": "r", "secure": {}, "cohort": cohort, "data": data, **(analyses or {"analysis": MODEL})}


def assert_declined(coordinator, file, cause, sites="site `c`"):
    log = coordinator.folder / "c.log"
    seen = len(log.read_text())
    error = coordinator.run(file).error
    assert error and f"{sites} declined" in error and "an earlier run by only a few people" in error
    wait_until(lambda: cause in log.read_text()[seen:], lambda: f"`{cause}` in:\n{log.read_text()[seen:]}")


def test_sensitivity_runs_count_their_differences_over_all_sites(processes):
    coordinator = start(processes, a=ACROSS, b=ACROSS, c=ACROSS)
    coordinator.query("run", "check", coordinator.run_file(run()), "--sites")
    assert coordinator.run(run()).error is None
    younger = coordinator.run(run("age < 80"))
    assert younger.error is None
    rows = pd.concat(map(patients, "abc")).query("age < 80")
    expected = np.linalg.lstsq(np.c_[np.ones(len(rows)), rows.dose, rows.age], rows.response)[0]
    coefficients = json.loads(younger.models[0].read_text())["tables"]["coefficients"]
    assert [row["estimate"] for row in coefficients] == pytest.approx(expected)
    assert_declined(coordinator, run("age < 79"), "at all sites together")

    meta = coordinator.run(run(analyses=META))
    assert meta.error is None
    simulated = simulate(processes, {**run(analyses=META), "cohort": {}}, "--data=all", f"--policy=counts={ACROSS}")
    assert simulated.error is None
    assert Report.read(meta.models[0]).tables == Report.read(simulated.models[0]).tables
    # The sums of site `c` are now known for all of its rows.
    assert_declined(
        coordinator, run("age < 80", analyses=META), "fewer than 5 complete rows that the expressions exclude"
    )
    assert_declined(coordinator, run("age > 20"), "this site's rows")
    assert coordinator.run(run("age < 80")).error is None


def test_a_meta_analysis_of_derived_groups_can_follow_a_sensitivity_run(processes):
    coordinator = start(processes, compare_incomplete_rows=True, a=ACROSS, b=ACROSS, c=ACROSS)
    model = {"model": {**MODEL, "formula": "response ~ dose + band"}}

    def banded(*where, analyses=model):
        file = run(*where, analyses={"analyses": analyses})
        return {**file, "data": {**file["data"], "derive": {"band": "cut(age, c(0, 50, Inf))"}}}

    assert coordinator.run(banded()).error is None
    assert coordinator.run(banded("age < 80")).error is None
    assert coordinator.run(banded(analyses={**META["analyses"], **model})).error is None
    assert_declined(coordinator, banded("age > 20"), "if either run shows this site's own sums")


def test_runs_without_expressions_are_remembered_with_their_groups(processes):
    coordinator = start(processes, compare_incomplete_rows=True, a=ACROSS, b=ACROSS, c=ACROSS)
    model = {"model": {"kind": "glm", "family": "linear", "outcome": "response", "columns": ["dose"]}}
    study = {
        "analyses": {
            **model,
            "table": {"kind": "describe", "by": "ward", "columns": ["dose"], "quantiles": [], "bins": 0},
        }
    }
    assert coordinator.run(run(analyses=study)).error is None
    # The runs differ by 45 patients, but only two of them are in the west ward.
    assert_declined(coordinator, run("age < 79", analyses=study), "at all sites together")
    assert coordinator.run(run("age < 80", analyses=study)).error is None
    assert coordinator.run(run(analyses={"analyses": {**META["analyses"], **model}})).error is None


def summary(by):
    return {"analysis": {"kind": "describe", "by": by, "columns": ["dose"], "quantiles": [], "bins": 0}}


@pytest.mark.parametrize("counts", ["site", "pooled"])
def test_an_existing_policy_compares_groups_at_each_site(processes, counts):
    coordinator = start(processes, a=counts, b=counts, c=counts)
    assert coordinator.run(run(analyses=summary("ward"))).error is None
    # Site `c` loses five patients, of whom two are in the west ward.
    assert_declined(coordinator, run("age < 79", analyses=summary("ward")), "rows with one value of `ward` differ")
    assert coordinator.run(run(analyses=summary("ward"))).error is None


@pytest.mark.parametrize(("counts", "cause"), [("site", "one value of `arm` differ"), (ACROSS, "all sites together")])
def test_a_group_that_is_small_at_one_site_is_compared_only_with_itself(processes, counts, cause):
    coordinator = start(processes, compare_incomplete_rows=True, a=counts, b=counts, c=counts)
    assert coordinator.run(run(analyses=summary("arm"))).error is None
    # The usual arm has all but three of the patients at `c`, which must not block a model of all of them.
    assert coordinator.run(run()).error is None
    # Two of those three are aged 79.
    assert_declined(coordinator, run("age < 70", analyses=summary("arm")), cause)
    assert coordinator.run(run("age < 70 OR age = 79", analyses=summary("arm"))).error is None
    assert coordinator.run(run(analyses=summary("arm"))).error is None


def test_small_groups_of_different_people_are_not_compared(processes):
    coordinator = start(processes, a="site", b="site", c="site")
    for half in ["dose < 5", "dose >= 5"]:
        assert coordinator.run(run(half, analyses=summary("arm"))).error is None


def test_only_the_groups_from_quantiles_are_compared_at_each_site(processes):
    coordinator = start(processes, a=ACROSS, b=ACROSS, c=ACROSS)
    halves = {"analysis": {**MODEL, "quantile_groups": {"age": 2}}}
    assert coordinator.run(run(analyses=halves)).error is None
    assert coordinator.run(run("age < 80")).error is None
    assert coordinator.run(run(analyses=halves)).error is None
    assert_declined(coordinator, run("age > 20", analyses=halves), "a group of `age` differ", "sites `a`, `b`, `c`")


def test_a_run_of_other_sites_is_compared_at_each_site(processes):
    coordinator = start(processes, a=ACROSS, b=ACROSS, c=ACROSS, d=ACROSS)
    assert coordinator.run(run()).error is None
    assert_declined(coordinator, run("age < 80", sites="acd"), "this site's rows")
    assert coordinator.run(run("age < 80")).error is None
    # These rows have a result, but not with these sites.
    assert_declined(coordinator, run("age < 80", sites="bcd"), "this site's rows")


@pytest.mark.parametrize(
    ("others", "own", "cause"), [(ACROSS, "pooled", "this site's rows"), ("pooled", ACROSS, "at all sites together")]
)
def test_an_existing_policy_neither_uses_nor_sends_pooled_differences(processes, others, own, cause):
    coordinator = start(processes, a=others, b=others, c=own)
    assert coordinator.run(run()).error is None
    assert_declined(coordinator, run("age < 80"), cause)
