"""Missing values behind `ELSE`, placeholder dates, and ordinary files that must not be refused."""

import numpy as np
import pandas as pd
import pytest

from harness.settings import write_toml
from harness.targets import Coordinator
from starling import Report

OBESE = "WHEN bmi < 25 THEN 'normal' WHEN bmi < 30 THEN 'overweight'"
AGE = "years_between(born, seen)"


def sample(seed):
    rng = np.random.default_rng(seed)
    born = pd.Timestamp("1950-01-01") + pd.to_timedelta(rng.integers(11000, size=200), "D")
    seen = pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.integers(700, size=200), "D")
    bmi = np.where(np.arange(200) % 5 == 0, np.nan, rng.integers(190, 380, 200) / 10)
    return pd.DataFrame({"born": born, "seen": seen, "bmi": bmi, "pulse": rng.integers(50, 110, 200)})


def summarise(processes, edit=lambda rows: rows, column="x", where=(), sep=",", **data):
    (processes.folder / "sites").mkdir(exist_ok=True)
    for seed in range(3):
        edit(sample(seed)).to_csv(processes.folder / f"sites/{seed}.csv", index=False, sep=sep)
    analysis = {"kind": "describe", "columns": [column] if column else [], **({"where": list(where)} if where else {})}
    run = {"name": "r", "secure": {}, "data": {"name": "t", **data}, "analysis": analysis}
    file = write_toml(processes.folder / "run.toml", run)
    return processes.attempt("starling", "simulate", file, "--data=sites", "--out=out", "--threads=1", "--strict")


def assert_warns(ended, text):
    assert ended.returncode == (4 if text else 0), ended.stdout + ended.stderr
    assert not text or (text in ended.stdout and text in ended.stderr)


def mean(processes):
    return Report.read(processes.folder / "out").tables["summary"][0]["mean"]


def test_day_numbers_at_one_site_are_named_as_the_cause(processes):
    def edit(rows):
        is_first = rows.equals(sample(0))
        return rows.assign(born=(rows.born - pd.Timestamp("1960-01-01")).dt.days) if is_first else rows

    ended = summarise(processes, edit, derive={"x": "seen - born"})
    assert ended.returncode == 65 and "inputs are dates at every site, and not day numbers" in ended.stderr


@pytest.mark.parametrize(
    ("expression", "where", "warns"),
    [
        (f"CASE {OBESE} ELSE 'obese' END", [], True),
        ("CASE floor(bmi / 30) WHEN 0 THEN 'no' ELSE 'yes' END", [], True),
        (f"CASE {OBESE} ELSE 'obese' END", ["bmi IS NOT NULL"], False),
        (f"CASE WHEN bmi IS NULL THEN 'unknown' {OBESE} ELSE 'obese' END", [], False),
        (f"CASE {OBESE} WHEN bmi >= 30 THEN 'obese' END", [], False),
        ("CASE WHEN pulse < 80 THEN 0 ELSE bmi END", [], False),
        ("cut(bmi, c(0, 25, 30, Inf))", [], False),
    ],
)
def test_missing_values_that_reach_else_are_a_warning(processes, expression, where, warns):
    ended = summarise(processes, derive={"x": expression}, where=where)
    assert_warns(ended, warns and "column bmi at 0, 1, 2 is missing in rows that therefore get the value of `ELSE`")


@pytest.mark.parametrize(
    "condition", ["nullif(floor(pulse / 10), 7) < 9", "ln(pulse - 70) < 3", "coalesce(bmi, 25) > sqrt(pulse - 70)"]
)
def test_computed_missing_values_that_reach_else_name_their_column(processes, condition):
    ended = summarise(processes, derive={"x": f"CASE WHEN {condition} THEN 'low' ELSE 'high' END"})
    assert_warns(ended, "column pulse at 0, 1, 2 is missing in rows that therefore get the value of `ELSE`")
    assert "column bmi" not in ended.stdout


def test_the_advice_for_a_column_that_is_left_out_works(processes):
    def edit(rows):
        return rows.assign(ward=[f"ward {row % 2 if row < 20 else row} west" for row in rows.index])

    def columns(**variables):
        ended = summarise(processes, edit, column=None, **({"variables": variables} if variables else {}))
        assert ended.returncode in (0, 4), ended.stderr
        return ended.stdout, {row["column"] for row in Report.read(processes.folder / "out").tables["summary"]}

    text, found = columns()
    assert found == {"bmi", "pulse"}
    assert text.count("list its `values` or give its `range` in `[data.variables]`") == 3
    wards = sorted(set(edit(sample(0)).ward))
    assert columns(seen={"range": [18000, 20000]}, ward={"values": wards})[1] == {"bmi", "pulse", "seen", "ward"}


def test_sites_without_a_usable_column_are_named(processes):
    assert "0 has none; 1 has none" in summarise(processes, lambda rows: rows[[]].assign(id=range(200)), None).stderr


@pytest.mark.parametrize(
    ("column", "date", "expression", "warns"),
    [
        ("born", "1900-01-01", AGE, True),
        ("born", "1970-01-01", AGE, True),
        ("seen", "9999-12-31", "seen - born", True),
        ("born", "1900-01-01", "born", True),
        ("born", "1900-01-01", "years_between(nullif(born, '1900-01-01'), seen)", False),
        ("seen", "9999-12-31", "least(seen, '2022-01-01') - born", False),
        ("born", "1955-03-04", AGE, False),
        ("born", "1111-11-11", AGE, True),
        ("seen", "2050-12-31", "seen - born", True),
        ("seen", "2024-12-31", "seen - born", False),
    ],
)
def test_placeholder_dates_are_a_warning(processes, column, date, expression, warns):
    def edit(rows):
        return rows.assign(**{column: rows[column].astype(str).mask(rows.index % 6 == 0, date)})

    assert_warns(summarise(processes, edit, derive={"x": expression}), warns and "a date such as 1900-01-01")


@pytest.mark.parametrize(("form", "case"), [("%d%b%Y", str.upper), ("%d%b%Y", str.lower), ("%d%b%Y:%X", str.upper)])
def test_the_dates_of_sas_and_stata_are_read(processes, form, case):
    def edit(rows):
        return rows.assign(born=rows.born.dt.strftime(form).map(case))

    assert_warns(summarise(processes, edit, derive={"x": "seen - born"}), None)
    rows = pd.concat(map(sample, range(3)))
    assert mean(processes) == pytest.approx((rows.seen - rows.born).dt.days.mean())


@pytest.mark.parametrize(("form", "missing"), [("%d%b%y", ""), ("%d%b%Y", ".a")])
def test_dates_that_are_read_as_text_name_the_cause(processes, form, missing):
    def edit(rows):
        return rows.assign(born=rows.born.dt.strftime(form).mask(rows.index % 9 == 1, missing))

    assert "`born` has dates with two-digit years, or" in summarise(processes, edit, derive={"x": "seen - born"}).stderr


def test_real_sites_end_with_their_warnings_and_say_who_has_the_others(processes):
    common = {"policy": {"analyses": ["describe"], "expressions": True}, "secure.secret": processes.new_secret()}
    for seed, name in enumerate("abc"):
        (processes.folder / name / "rows").mkdir(parents=True)
        rows = sample(seed)
        rows.assign(born=rows.born.mask(rows.index % 6 == 0, "1900-01-01")).to_csv(
            processes.folder / name / "rows/rows.csv", index=False
        )
    (processes.folder / "a/rows/more.jsonl").write_text('{"bmi": 22}\n')
    sites = {name: {**common, "data.t": {"kind": "table", "path": f"{name}/rows"}} for name in "abc"}
    data = {"name": "t", "derive": {"x": f"CASE {OBESE} ELSE 'obese' END", "age": AGE}}
    run = {"name": "r", "secure": {}, "cohort": {"min_workers": 3}, "data": data}
    means = {"kind": "describe", "columns": ["x", "age"], "quantiles": [], "bins": 0}
    file = Coordinator(processes, sites).run_file({**run, "analysis": means})
    ended = processes.attempt("starling", "run", "submit", file, "--watch", "--strict")
    warnings = " ".join(line for line in ended.stderr.splitlines() if line.startswith("warning: "))
    assert ended.returncode == 4 and "the value of `ELSE`" in warnings and "such as 1900-01-01" in warnings, ended
    assert "skipped files or sheets (`not_read`), because `[secure]` keeps these warnings at each site" in ended.stderr
    assert "more.jsonl" not in ended.stdout + ended.stderr
    assert "more.jsonl" in processes.log("a")


def test_a_variable_that_nothing_uses_causes_no_warning(processes):
    derive = {"x": f"CASE {OBESE} ELSE 'obese' END"}
    assert_warns(summarise(processes, column="pulse", derive=derive), None)
    assert_warns(summarise(processes, column="y", derive={**derive, "y": "x = 'obese'"}), "the value of `ELSE`")


def test_cut_without_labels_numbers_its_intervals(processes):
    assert_warns(summarise(processes, derive={"x": "cut(bmi, c(20, 25, 30, Inf), labels = FALSE)"}), None)
    bmi = pd.concat(map(sample, range(3))).bmi
    assert mean(processes) == pytest.approx(pd.cut(bmi, [20, 25, 30, np.inf], labels=False).mean() + 1)


def test_a_column_may_contain_its_own_name(processes):
    def edit(rows):
        smoker, arm = np.where(rows.index % 2, "smoker", "nonsmoker"), np.where(rows.index % 3, "a", "b")
        return rows[["pulse"]].assign(smoker=smoker, arm=arm)

    assert_warns(summarise(processes, edit, column="pulse"), None)
    assert Report.read(processes.folder / "out").rows_used == 600


def test_only_the_columns_of_a_run_can_cause_a_refusal(processes):
    def edit(rows):
        rows = rows.assign(
            bmi=rows.bmi.astype(str).str.replace(".", ","), icd=np.where(rows.index % 2, "428.0", "250.1")
        )
        return rows.rename(columns={"born": "date", "seen": "date"})

    pooled = pd.concat(map(sample, range(3)))
    for column in "pulse", "bmi":
        assert_warns(summarise(processes, edit, column=column, sep=";"), None)
        assert mean(processes) == pytest.approx(pooled[column].mean())
    assert "set `decimal`" in summarise(processes, edit, sep=";", derive={"x": "bmi + icd"}).stderr
    assert "two columns" in summarise(processes, edit, column="date", sep=";").stderr
