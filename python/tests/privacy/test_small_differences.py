"""Levels, counts and centres in which two results differ by a few people, at sites that count only their own."""

import json

import numpy as np
import pandas as pd
import pytest

from harness.settings import merged
from harness.studies import exported
from harness.targets import Coordinator

MODEL = {"kind": "glm", "family": "linear", "outcome": "crp", "columns": ["ward", "age"]}
SUMMARY = {"kind": "describe", "columns": ["dose"], "quantiles": [], "bins": 0}
# The patients of each batch in the east and in the west ward. Only site `a` has few in one of them.
BATCHES = {"main": (50, 50), "none": (20, 0), "five": (15, 5), "two": (18, 2)}
PREFIX = "warning (not sent): "


def patients(site):
    batches = BATCHES if site == "a" else dict.fromkeys(BATCHES, (20, 20))
    cells = [(name, ward) for name, sizes in batches.items() for ward in np.repeat(["east", "west"], sizes)]
    rows = pd.DataFrame(cells, columns=["batch", "ward"])
    random, size = np.random.default_rng(ord(site)), len(rows)
    numbers = {
        "age": random.uniform(30, 80, size),
        "crp": random.normal(20, 4, size),
        "dose": random.uniform(1, 9, size),
    }
    rows = rows.assign(**numbers, days=random.integers(1, 60, size), died=np.arange(size) % 2).round(2)
    return rows.assign(dose=rows.dose.where(rows.ward == "east"))


def start(processes, sites="a", change=lambda site, rows: rows, table=None, **policy):
    kinds = ["glm", "describe", "kaplan-meier"]
    shared = {"policy": {"analyses": kinds, "expressions": True, "site_variable": True, **policy}}
    if len(sites) > 1:
        shared["secure.secret"] = processes.new_secret()
    for site in sites:
        change(site, patients(site)).to_csv(processes.folder / f"{site}.csv", index=False)
    own = {site: {"data.t": {"kind": "table", "path": f"{site}.csv", **(table or {})}} for site in sites}
    configs = {site: merged(shared, keys) for site, keys in own.items()}
    return Coordinator(processes, configs)


def run(analysis, without=None, sites="a", **data):
    where = {"where": [f"batch != '{without}'"]} if without else {}
    file = {"name": "r", "cohort": {"min_workers": len(sites)}, "data": {"name": "t", **where, **data}}
    analyses = {"analysis": analysis} if "kind" in analysis else {"analyses": analysis}
    return {**file, **analyses, **({"secure": {}} if len(sites) > 1 else {})}


def warnings(coordinator, file, site="a"):
    """Completes a run, and returns its warnings. Each is once in the site's log and history, and nowhere else."""
    processes, outcome = coordinator.processes, coordinator.run(file)
    assert outcome.error is None
    history = processes.query("worker", "history", "--config", f"{site}.toml", "--run", outcome.summary["id"])
    found = [note.removeprefix(PREFIX) for entry in history for note in entry["notes"] if note.startswith(PREFIX)]
    logged = [line for line in processes.log(site).splitlines() if " WARN " in line and outcome.summary["id"] in line]
    assert len(logged) == len(found) and all(text in line for text, line in zip(found, logged, strict=True))
    stored = [path for path in (processes.folder / "coordinator").rglob("*") if path.is_file()]
    received = [path.read_bytes() for path in [*stored, *outcome.models, processes.folder / "coordinator.log"]]
    received.append(f"{outcome.messages}{outcome.summary}".encode())
    assert not any(words in content for content in received for words in [b"sk the analyst", b"earlier run `"])
    return found


def hides(coordinator, file):
    """Completes a run, and returns whether its report hides a small difference."""
    report = exported(coordinator.run(file))
    has_note = any("differ from those of another analysis" in note for note in report["notes"])
    if "coefficients" in report["tables"]:
        ward = next(row for row in report["tables"]["coefficients"] if row["term"] == "ward = west")
        assert isinstance(ward["estimate"], float) == ("covariance" in report["tables"]) != has_note
    else:
        assert isinstance(report["tables"]["summary"][0]["missing"], int) != has_note
    return has_note


@pytest.mark.parametrize("analysis", [MODEL, SUMMARY])
def test_a_level_or_a_missing_count_that_differs_by_a_few_rows_is_hidden(processes, analysis):
    coordinator = start(processes, "abc")
    found = [hides(coordinator, run(analysis, without, "abc")) for without in ["five", None, "two", "two", None]]
    assert found == [False, False, True, True, False]


@pytest.mark.parametrize("pool_levels", [True, False])
def test_levels_are_pooled_only_if_the_owners_allow_it(processes, pool_levels):
    coordinator = start(processes, "abc", counts="pooled-across-runs", pool_levels=pool_levels)
    assert [hides(coordinator, run(MODEL, without, "abc")) for without in [None, "two"]] == [False, not pool_levels]


def test_levels_count_people_and_survive_a_restart(processes):
    def with_visits(_, rows):
        return pd.concat([rows.assign(id=rows.index, visit=visit) for visit in range(4)])

    coordinator = start(processes, change=with_visits, table={"person": "id"})
    assert not hides(coordinator, run(MODEL))
    processes.restart("a")
    # Everyone loses a visit, and only the patients of one batch lose all.
    assert not hides(coordinator, run(MODEL, where=["visit > 0", "batch != 'two'"]))
    assert hides(coordinator, run(MODEL, "two"))


def test_a_table_that_has_grown_by_a_few_rows_in_one_level(processes):
    rows = patients("a")
    coordinator = start(processes, change=lambda *_: rows[:100])
    for size, expected in [(100, False), (120, False), (140, False), (160, True)]:
        rows[:size].to_csv(processes.folder / "a.csv", index=False)
        assert hides(coordinator, run(MODEL)) == expected


def test_an_owner_can_turn_off_comparisons(processes):
    coordinator = start(processes, compare_analyses=False)
    assert not any(hides(coordinator, run(MODEL, without)) for without in [None, "two"])


def test_sites_that_do_not_pool_their_differences_hide_all_levels_after_a_run_of_other_sites(processes):
    coordinator = start(processes, "abcd")
    assert not hides(coordinator, run(MODEL, sites="abcd"))
    fewer = merged(run(MODEL, sites="bcd"), {"cohort.workers": list("bcd")})
    assert hides(coordinator, fewer)
    assert "An earlier run had other sites" in str(exported(coordinator.run(fewer))["notes"])


def assert_warned_of_the_upgrade(coordinator):
    [warning] = warnings(coordinator, run(MODEL, "five"))
    assert "before its upgrade" in warning and "`r-1`" in warning
    assert not warnings(coordinator, run(MODEL))
    assert not warnings(coordinator, run({**SUMMARY, "columns": ["days"]}))


def test_analyses_that_were_stored_without_levels(processes):
    coordinator = start(processes)
    assert not warnings(coordinator, run(MODEL))
    file = processes.folder / "state-a/analysed-rows.json"
    stored = json.loads(file.read_text())
    del stored["t"][0]["has_levels"]
    file.write_text(json.dumps(stored))
    (processes.folder / "state-a/levels.json").unlink()
    assert_warned_of_the_upgrade(coordinator)


def test_curves_with_and_without_a_small_group(processes):
    def with_arms(site, rows):
        return rows.assign(arm=np.where((rows.index < 3) & (site == "a"), "rare", "usual"))

    coordinator = start(processes, "abc", with_arms)
    curve = {"kind": "kaplan-meier", "time": "days", "event": "died"}
    whole = exported(coordinator.run(run(curve, sites="abc")))
    variables = {"arm": {"values": ["usual", "rare"]}}
    grouped = exported(coordinator.run(run({**curve, "by": "arm"}, sites="abc", variables=variables)))
    assert "are counted in `arm = usual`" in str(grouped["notes"])
    assert [row["survival"] for row in grouped["tables"]["curves"]] == [
        row["survival"] for row in whole["tables"]["curves"]
    ]


@pytest.mark.parametrize("is_pooled_first", [False, True])
def test_a_pooled_fit_and_a_centre_that_withholds_its_sums(processes, is_pooled_first):
    def with_centres(site, rows):
        centres = np.array(["north", "south", "coast"])[rows.index % 3]
        return rows.assign(centre=np.where((rows.index < 6) & (site == "a"), "island", centres))

    coordinator = start(processes, "abc", with_centres)
    model = {**MODEL, "columns": ["age", "days"]}
    meta = run({"model": model, "meta": {"kind": "meta-analysis", "model": "model", "by": "centre"}}, sites="abc")
    if is_pooled_first:
        assert not warnings(coordinator, run(model, sites="abc"))
        tables = exported(coordinator.run(meta))["tables"]
        assert len(tables["meta.excluded_sites"]) == 2
        assert len({row["site"] for row in tables["meta.site_estimates"]}) == 2
    else:
        assert not warnings(coordinator, meta)
        assert "withheld terms from the meta-analysis of `r-1`" in coordinator.run(run(model, sites="abc")).error
    assert not warnings(coordinator, run({**model, "columns": ["age"]}, sites="abc"))


def test_schema_statistics_repeat_the_rows_of_an_analysis_with_its_own_schema(processes):
    rows = patients("a")
    coordinator = start(processes, change=lambda *_: rows[:-1])
    number = {"kind": "number", "mean": 0.0, "std": 1.0}
    schema = {"version": 1, "kind": "table", "columns": [{"name": "age", **number}], "label": {"name": "crp", **number}}
    model = run({**MODEL, "columns": ["age"]})
    assert not warnings(coordinator, merged(model, {"data.schema": schema}))
    rows.to_csv(processes.folder / "a.csv", index=False)
    assert "have changed since the earlier analysis" in coordinator.run(model).error
    history = processes.query("worker", "history", "--config=a.toml")
    [statistics] = [entry for entry in history if entry["kind"] == "statistics"]
    assert set(statistics["people"].values()) == {len(rows) - 1}


def test_a_site_that_offers_no_column_site_refuses_the_variable_before_approval(processes):
    coordinator = start(processes, table={"use": ["age", "crp", "ward"]}, site_variable=False, runs="approved")
    file = coordinator.run_file(run({**SUMMARY, "columns": ["age"], "by": "site"}))
    checked = processes.attempt("starling", "run", "check", file, "--sites")
    assert checked.returncode and "policy.site_variable" in checked.stdout + checked.stderr
