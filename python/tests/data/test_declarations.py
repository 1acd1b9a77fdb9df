"""Codes, constants, ranges and strata give the pooled answer, or a message that names the column."""

import json
import sqlite3
from contextlib import closing

import numpy as np
import pandas as pd
import pytest

from harness.settings import merged, privacy
from harness.targets import Coordinator, simulate
from starling import Report

SITES = "east", "north", "west"
RUN = {"name": "study", "data": {"name": "d"}, "cohort": {"min_workers": 3}, "secure": {}}
GLM = {"kind": "glm", "family": "logistic", "formula": "ill ~ age + sbp"}
TRAINING = {
    "name": "fit",
    "rounds": 2,
    "data": {"name": "d", "variables": {"ill": {"target": True}}},
    "model": {"kind": "linear"},
}
POOLED = {"analyses": ["describe", "glm", "cox"], "expressions": True, "min_records": 5, "counts": "pooled"}


def patients(seed, count=240):
    rng = np.random.default_rng(seed)
    columns = {
        "age": rng.integers(18, 90, count),
        "sbp": rng.normal(125, 18, count).round(),
        "weight": rng.integers(50, 110, count),
    }
    columns |= {"smoking": rng.choice(["never", "former", "current"], count), "ill": rng.integers(2, size=count)}
    return pd.DataFrame(columns)


def write(processes, edit=lambda site, rows: rows, folder="sites"):
    (processes.folder / folder).mkdir()
    tables = [edit(site, patients(seed)) for seed, site in enumerate(SITES)]
    for site, rows in zip(SITES, tables, strict=True):
        rows.to_csv(processes.folder / folder / f"{site}.csv", index=False)
    return pd.concat(tables)


def analyse(processes, analysis, *settings, folder="sites"):
    if isinstance(analysis, str):
        analysis = {"kind": "describe", "columns": [analysis], "quantiles": [], "bins": 0}
    return simulate(processes, merged(RUN, {"analysis": analysis}, *settings), "--data", folder)


def report(outcome):
    assert outcome.error is None
    return Report.read(outcome.models[0])


def federation(processes, policy=POOLED):
    common = {"secure.secret": processes.new_secret(), "policy": policy}
    return Coordinator(
        processes, {site: merged({"data.d": {"kind": "table", "path": f"sites/{site}.csv"}}, common) for site in SITES}
    )


def warnings(outcome):
    assert outcome.error is None
    return " ".join(warning["text"] for warning in outcome.summary["summary"]["warnings"])


def test_a_constant_that_is_no_value_is_reported(processes):
    write(processes)
    wrong = {"data.derive": {"ever": "smoking IN ('current', 'ex')"}}
    declared = {"data.variables": {"smoking": {"values": ["never", "former", "current"]}}}
    assert "'ex', but its values are never, former, current" in analyse(processes, "ever", wrong, declared).error
    assert "smoking is compared with 'ex'" in warnings(analyse(processes, "ever", wrong))
    assert "'ex'" in warnings(
        analyse(processes, "ever", {"data.derive": {"ever": "lower(smoking) IN ('current', 'ex')"}})
    )
    assert (
        "never gives 'Current'"
        in analyse(processes, "ever", {"data.derive": {"ever": "lower(smoking) = 'Current'"}}).error
    )
    assert not warnings(analyse(processes, "ever", {"data.derive": {"ever": "smoking IN ('Current', 'former')"}}))


def test_another_notation_or_unit_of_an_input_is_reported(processes):
    def edit(site, rows):
        codes = pd.Series([f"I{20 + row % 8}.{row % 3}" for row in rows.index])
        unit = " lb" if site == "west" else " kg"
        return rows.assign(
            icd=codes.str.replace(".", "") if site == "west" else codes, weight=rows.weight.astype(str) + unit
        )

    write(processes, edit)
    found = warnings(analyse(processes, "age", {"data.where": ["icd = 'I21.0' OR weight > 80"]}))
    assert "icd at west has codes that an expression misses" in found
    notes = report(analyse(processes, "age", {"data.where": ["icd IN ('I21.0', 'I210', 'I29.9')"]})).notes
    assert any("icd is compared with 'I29.9', which few or no people have" in note for note in notes)
    assert "weight is in kg at east, but in lb at west" in found


@pytest.mark.parametrize("code", [999, -9, -1])
def test_a_code_for_missing_values_is_flagged(processes, code):
    write(processes, lambda site, rows: rows.assign(sbp=rows.sbp.mask((rows.index % 12 == 0) & (site == "west"), code)))
    assert "sbp at west often has a number such as 999" in warnings(analyse(processes, GLM))
    assert "sbp at west" in warnings(simulate(processes, TRAINING, "--data=sites"))
    assert not warnings(analyse(processes, GLM, {"data.derive": {"sbp": f"nullif(sbp, {code})"}}))
    assert f"{code} in sbp" in processes.run("starling", "data", "sites/west.csv")


def test_a_rare_code_stays_at_the_site(processes):
    write(processes, lambda site, rows: rows.assign(sbp=rows.sbp.mask(rows.index < (8 if site == "west" else 4), 999)))
    run = merged(RUN, {"analysis": {**GLM, "min_count": 10}})
    assert "such as 999" not in warnings(federation(processes, {**POOLED, "min_records": 10}).run(run))
    assert "sbp at west often" in warnings(analyse(processes, GLM))


def test_a_satisfied_range_clears_the_warning_about_scale(processes):
    write(processes, lambda site, rows: rows.assign(weight=rows.weight * (0.3 if site == "west" else 1)))
    assert "differs in scale" in warnings(analyse(processes, "weight"))
    assert not warnings(analyse(processes, "weight", {"data.variables": {"weight": {"range": [2, 200]}}}))


@pytest.mark.parametrize("kind", ["glm", "network"])
def test_predict_and_evaluate_count_rows_that_contradict_the_declarations(processes, kind):
    write(processes)
    variables = {"weight": {"unit": "kg", "range": [30, 200]}, "smoking": {"values": ["never", "former", "current"]}}
    data = {
        "data.variables": {**variables, "ill": {"target": True}},
        "data.derive": {"risk": "ln(weight) + (smoking = 'never')"},
    }
    if kind == "glm":
        model = analyse(processes, {**GLM, "formula": "ill ~ risk"}, data).models[0].with_name("model.json")
    else:
        (model,) = simulate(processes, merged(TRAINING, data), "--data=sites").models
    rows = patients(9, 40)
    rows.to_csv(processes.folder / "good.csv", index=False)
    rows.loc[:2, "weight"], rows.loc[:1, "smoking"] = 999, "ex"
    rows.to_csv(processes.folder / "bad.csv", index=False)
    patients(9, 40).assign(weight="150 lb").to_csv(processes.folder / "pounds.csv", index=False)
    for command in "predict", "evaluate":
        good, bad, pounds = (
            processes.attempt("starling", command, model, "--data", f"{name}.csv").stderr
            for name in ["good", "bad", "pounds"]
        )
        assert "warning: column" not in good
        assert "`weight` is outside its declared range of 30 to 200 in 3 of 40 rows" in bad
        assert "`smoking` has a value that the run does not declare in 2 of 40 rows" in bad
        assert "`weight` is not in kg in 40 of 40 rows" in pounds or "weight is in lb" in pounds


def test_integers_that_pandas_wrote_as_floats_are_the_same_codes(processes):
    pooled = write(
        processes, lambda site, rows: rows.assign(stage=(rows.age % 3).astype(float if site == "west" else int))
    )
    for settings in {}, {"data.variables": {"stage": {"values": [0, 1, 2]}}}:
        run = merged(
            RUN, {"analysis": {"kind": "describe", "columns": ["stage"]}, "data.where": ["stage <> '0'"]}, settings
        )
        summary = report(simulate(processes, run, "--data=sites", "--read=types=stage:category")).tables["summary"]
        assert {row["level"]: row["count"] for row in summary if row["count"]} == {
            str(code): (pooled.stage == code).sum() for code in (1, 2)
        }


def test_long_identifiers_form_separate_clusters(processes):
    analysis = {**GLM, "errors": {"cluster": "visit"}}
    for folder, start in ("short", 0), ("long", 10**18):
        write(
            processes,
            lambda site, rows, start=start: rows.assign(visit=start + 1000 * SITES.index(site) + rows.index // 2),
            folder,
        )
    short, long = (
        report(analyse(processes, analysis, folder=folder)).tables["coefficients"] for folder in ("short", "long")
    )
    assert short == [pytest.approx(row) for row in long]


def test_matched_pairs_are_all_used_and_stay_at_their_site(processes):
    pooled = write(
        processes,
        lambda site, rows: rows.assign(pair=[f"P{row // 2}" for row in rows.index], time=1, ill=rows.index % 2),
    )
    cox = {"kind": "cox", "formula": "Surv(time, ill) ~ sbp + strata(pair)"}
    outcome = federation(processes).run(merged(RUN, {"analysis": cox}))
    assert not warnings(outcome)
    assert "P17" not in json.dumps(outcome.summary)
    # For pairs, the conditional likelihood is a logistic regression of the differences without an intercept.
    differences, slope = pooled.sbp.to_numpy()[1::2] - pooled.sbp.to_numpy()[::2], 0.0
    for _ in range(20):
        chance = 1 / (1 + np.exp(-slope * differences))
        slope += differences @ (1 - chance) / (differences**2 @ (chance * (1 - chance)))
    assert report(outcome).tables["coefficients"][0]["estimate"] == pytest.approx(slope, rel=1e-5)
    assert report(outcome).tables == report(analyse(processes, cox)).tables


def test_a_rare_category_is_reported_by_its_column(processes):
    write(processes, lambda site, rows: rows.assign(smoking=rows.smoking.mask(rows.index < 2, "pipe")))
    outcome = analyse(processes, {**GLM, "formula": "ill ~ age + smoking"})
    assert "`smoking` has values that are too rare" in str(report(outcome).notes) and not warnings(outcome)
    assert not any("count as missing" in note for note in report(outcome).notes)


def test_each_analysis_has_its_own_rows_and_small_differences_are_refused(processes):
    pooled = write(
        processes, lambda site, rows: rows.assign(age=rows.age.mask(rows.index < 3, 16 + rows.index * (site == "east")))
    )
    sites = federation(processes)
    outcome = sites.run(merged(RUN, {"analyses": {"main": GLM, "adults": {**GLM, "where": ["age >= 18"]}}}))
    assert not warnings(outcome)
    for name, settings in ("main", {}), ("adults", {"data.where": ["age >= 18"]}):
        # Few of the excluded rows are ill, so the smaller model hides its intercept.
        shown = slice(name == "adults", None)
        alone = report(analyse(processes, GLM, settings)).tables["coefficients"]
        together = [{key: row[key] for key in alone[0]} for row in report(outcome).tables[f"{name}.coefficients"]]
        assert together[shown] == alone[shown]
    assert outcome.summary["summary"]["rows"]["used"] == len(pooled)
    assert (pooled.age == 17).sum() == 1
    for filters in ["age <> 17"], ["age < 50", "age > 50 OR age = 17 OR age = 50"]:
        analyses = {f"part{number}": {**GLM, "where": [text]} for number, text in enumerate(filters)}
        outcome = sites.run(merged(RUN, {"analyses": {"main": GLM, **analyses}}))
        assert outcome.error and not outcome.models


def test_an_exported_model_keeps_the_filter_of_its_analysis(processes):
    write(processes)
    analyses = {"main": GLM, "old": {**GLM, "where": ["age >= 50"]}}
    folder = simulate(processes, merged(RUN, {"analyses": analyses}), "--data=sites").models[0].parent
    for name, rows in ("main", 240), ("old", (patients(0).age >= 50).sum()):
        (scores,) = processes.query("evaluate", folder / name / "model.json", "--data", "sites/east.csv")
        assert scores["examples"] == rows
    validation = {"check": {"kind": "validate", "model": "old"}}
    assert (
        "repeat its filters"
        in simulate(processes, merged(RUN, {"analyses": analyses | validation}), "--data=sites").error
    )


def test_a_real_column_named_site_is_an_ordinary_column(processes):
    pooled = write(
        processes,
        lambda site, rows: rows.assign(
            site=np.where(rows.index < 3, "anus", np.where(rows.age % 2, "colon", "rectum"))
        ),
    )
    run = {
        "analysis": {**GLM, "formula": "ill ~ age + site"},
        "data.variables": {"site": {"values": ["colon", "rectum", "anus"]}},
    }
    outcome = federation(processes).run(merged(RUN, run))
    assert report(outcome).rows_used == len(pooled)


def test_a_private_simulation_keeps_excluded_rows_as_a_real_site_does(processes):
    write(processes)
    variables = {"age": {"range": [18, 90]}, "sbp": {"range": [50, 250]}, "ill": {"values": [0, 1], "target": True}}
    run = merged(
        TRAINING,
        {"privacy": privacy("dp_sgd"), "data.variables": variables, "data.where": ["age >= 60"], "local.steps": 1},
    )
    outcome = simulate(processes, run, "--data=sites")
    assert outcome.error is None
    assert "excluded by `data.where`" in outcome.messages
    assert "648 rows" in outcome.messages


def test_the_coordinators_database_error_stays_in_its_log(processes):
    write(processes)
    with closing(sqlite3.connect(processes.folder / "test.db")) as database:
        database.execute("CREATE TABLE visits (age, ill)")
    source = {"kind": "sql", "path": "test.db", "query": "SELECT age, secret_column FROM visits"}
    workers = {"east": {"data": {"d": {"kind": "table", "path": "sites/east.csv"}}}}
    outcome = Coordinator(processes, workers, {"data": {"d": source}}).run(TRAINING)
    if "--features connectors" in processes.log("coordinator"):
        pytest.skip("needs a build with `--features connectors`")
    assert "secret_column" in processes.log("coordinator")
    assert "secret_column" not in json.dumps([outcome.error, outcome.messages, outcome.summary])


def test_a_model_of_an_earlier_release_reads_codes_and_zones_as_before(processes):
    def edit(site, rows):
        return rows.assign(
            icd=np.where(rows.ill == rows.age % 2, "250", "401"), came=[f"2024-03-1{row % 9}" for row in rows.index]
        )

    rows = write(processes, edit)
    derive = {"data.derive": {"diabetes": "icd = '250'", "day": "day(came)"}}
    model = analyse(processes, {**GLM, "formula": "ill ~ diabetes + day"}, derive).models[0].with_name("model.json")
    older = json.loads(model.read_text())
    del older["exact_cells"]
    (processes.folder / "older.json").write_text(json.dumps(older))

    def predict(model, rows):
        rows.to_csv(processes.folder / "new.csv", index=False)
        return [
            row["probabilities"]
            for row in processes.query("predict", model, "--data=new.csv", "--read=types=icd:category")
        ]

    written = rows.assign(icd=rows.icd + ".00", came=rows.came + "T00:30:00+01:00")
    assert predict("older.json", written) == predict(
        model, rows.assign(came=pd.to_datetime(rows.came) - pd.Timedelta(days=1))
    )
    assert predict(model, written) == predict(model, rows.assign(icd="401"))


@pytest.mark.parametrize(("usual", "other"), [("250.00", "250"), ("01234", "1234"), ("1", "1.0")])
def test_a_site_that_has_lost_the_spelling_of_a_code_is_named(processes, usual, other):
    write(
        processes,
        lambda site, rows: rows.assign(code=np.where(rows.index % 2, "0.5", other if site == "west" else usual)),
    )
    assert "code at west has codes that an expression misses" in warnings(
        analyse(processes, "age", {"data.where": [f"code <> '{usual}'"]})
    )


def test_text_functions_ignore_the_decimal_that_pandas_adds(processes):
    write(
        processes,
        lambda site, rows: rows.assign(area=(10114 + rows.index % 2).astype(float if site == "west" else int)),
    )
    assert report(analyse(processes, "age", {"data.where": ["area NOT LIKE '%5'"]})).rows_used == 360


def test_an_outlier_or_another_filter_does_not_hide_a_missing_code(processes):
    write(
        processes,
        lambda site, rows: rows.assign(sbp=rows.sbp.mask(rows.index % 12 == 0, 999).mask(rows.index == 1, 1200)),
    )
    assert "such as 999" in warnings(analyse(processes, "age", {"data.where": ["age < 999", "sbp > 100"]}))
    assert not warnings(analyse(processes, "sbp", {"data.derive": {"sbp": "CASE WHEN sbp < 900 THEN sbp END"}}))


@pytest.mark.parametrize("kind", ["validate", "meta-analysis"])
def test_an_analysis_that_builds_on_another_has_its_own_rows(processes, kind):
    write(processes)
    second, adults = {"kind": kind, "model": "main"}, ["age >= 30"]
    own = simulate(
        processes, merged(RUN, {"analyses": {"main": GLM, "second": {**second, "where": adults}}}), "--data=sites"
    )
    whole = simulate(
        processes, merged(RUN, {"analyses": {"main": GLM, "second": second}, "data.where": adults}), "--data=sites"
    )
    own, whole = (
        {
            name: rows
            for name, rows in report(one).tables.items()
            if name.startswith("second.") and "filters" not in name
        }
        for one in (own, whole)
    )
    assert own and own == whole


def test_groups_and_bands_cannot_single_out_a_patient_without_an_age(processes):
    write(
        processes,
        lambda site, rows: rows.assign(
            age=rows.age.mask((rows.index == 0) & (site == "east")), ill=rows.ill.mask(rows.index == 0, 1)
        ),
    )
    sites, means = federation(processes), {"kind": "describe", "columns": ["sbp"], "quantiles": [], "bins": 0}
    groups = {"all": {**means, "by": "ill"}, "ill": {**means, "where": ["ill = 1", "age >= 18"]}}
    bands = {
        "all": means,
        **{f"from{age}": {**means, "where": [f"age BETWEEN {age} AND {age + 24}"]} for age in (18, 43, 68)},
    }
    rows = sum(len(path.read_text().splitlines()) - 1 for path in (processes.folder / "sites").iterdir())
    for analyses in groups, bands:
        result = report(sites.run(merged(RUN, {"analyses": analyses})))
        assert result.tables["all.groups"][-1]["count"] == rows - 1 and "incomplete rows out" in str(result.notes)
    assert sites.run(merged(RUN, {"analyses": {"all": groups["all"], "young": bands["from18"]}})).error is None


def test_the_filter_of_an_analysis_warns_like_that_of_a_run(processes):
    def edit(site, rows):
        return rows.assign(age=10 if site == "west" else rows.age, sbp=rows.sbp.mask(rows.index % 12 == 0, 999))

    write(processes, edit)
    run = merged(RUN, {"analysis": {**GLM, "formula": "ill ~ sbp", "where": ["age >= 18", "sbp < 900"]}})
    found = warnings(simulate(processes, run, "--data=sites", "--policy=counts=pooled"))
    assert "leaves no rows at 1 of the sites" in found
    assert "999" not in found and "rows were read" not in found


def test_a_default_is_not_a_value_and_a_time_is_not_text(processes):
    write(processes, lambda site, rows: rows.assign(came="2024-03-01 10:00"))
    known = {"data.where": ["coalesce(smoking, 'unknown') <> 'unknown'"]}
    for declared in {}, {"data.variables": {"smoking": {"values": ["never", "former", "current"]}}}:
        assert not warnings(analyse(processes, "age", known, declared))
    assert "cannot cast a date" in analyse(processes, "age", {"data.where": ["CAST(came AS TEXT) LIKE '%:00'"]}).error
