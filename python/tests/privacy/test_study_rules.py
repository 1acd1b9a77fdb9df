"""Studies at masked sites with the policy of the preset `consortium`: what they hide, leave out and refuse."""

import json

import numpy as np
import pandas as pd
import pytest

from harness.studies import consortium, exported, study
from harness.targets import simulate, starling

TABLE = {"kind": "describe", "by": "arm", "columns": ["age", "weight"]}
PRIMARY = {"kind": "glm", "family": "linear", "formula": "crp ~ arm + age + weight"}
BY_WARD = {"kind": "glm", "family": "linear", "formula": "crp ~ ward"}
LEFT_OUT = "left a few incomplete rows out"


def patients(site, missing=0):
    random, size = np.random.default_rng(ord(site)), 400
    rows = pd.DataFrame(
        {
            "age": random.integers(30, 90, size),
            "weight": random.normal(78, 12, size).round(1),
            "crp": random.normal(45, 15, size).round(1),
            "arm": np.resize(["drug", "placebo"], size),
            "ward": random.choice(["cardiac", "medical", "stroke", "surgical"], size),
        }
    )
    rows.loc[: missing - 1, "weight"] = None
    return rows


def with_transplants(rows, ages):
    return pd.concat([rows, rows[-len(ages) :].assign(age=ages, ward="transplant")], ignore_index=True)


def estimates(report, name):
    return {row["term"]: row["estimate"] for row in report["tables"][f"{name}.coefficients"]}


def shown(report, name):
    return [term for term, value in estimates(report, name).items() if isinstance(value, float)]


def test_one_patient_in_a_level_is_hidden_wherever_the_report_could_show_it(processes):
    tables = {site: with_transplants(patients(site), [50] * 10 + [87] * (site == "a")) for site in "abc"}
    coordinator = consortium(processes, tables)
    analyses = {"model": BY_WARD, "table": {"kind": "describe", "columns": ["ward"]}}
    assert len(shown(exported(coordinator.run(study(analyses))), "model")) == 5
    outcome = coordinator.run(study(analyses, "age < 80"))
    younger = exported(outcome)
    assert shown(younger, "model") == ["(intercept)", "ward = medical"]
    means = pd.concat(tables.values()).query("age < 80").groupby("ward").crp.mean()
    assert estimates(younger, "model")["ward = medical"] == pytest.approx(means.medical - means.cardiac)
    counts = [row["level"] for row in younger["tables"]["table.summary"] if isinstance(row["count"], int)]
    assert counts == ["cardiac", "medical", "stroke"]
    assert "model.covariance" not in younger["tables"] and not outcome.summary["summary"]["warnings"]
    assert not any(isinstance(value, float) for value in younger["tables"]["model.fit"][0].values())
    assert starling(
        processes, "run", "export", outcome.summary["id"], "--analysis=model", "--model", "--to=m.json"
    ).returncode
    assert len(shown(exported(coordinator.run(study(analyses))), "model")) == 5


@pytest.mark.parametrize("order", [["abcd", "abc"], ["abc", "abcd"]])
def test_a_level_that_is_small_at_a_site_which_only_one_run_has_is_hidden(processes, order):
    tables = {site: with_transplants(patients(site), [50] * (1 if site == "d" else 10)) for site in "abcd"}
    coordinator = consortium(processes, tables)
    first, second = (exported(coordinator.run(study({"model": BY_WARD}, sites=sites))) for sites in order)
    assert len(shown(first, "model")) == 5 and shown(second, "model") == ["(intercept)", "ward = medical"]


def test_a_summary_hides_a_number_that_only_a_few_of_the_excluded_people_have(processes):
    tables = {site: patients(site) for site in "abc"}
    for site, rows in tables.items():
        rows.loc[rows.index[rows.age >= 80][int(site == "a") :], "weight"] = None
    coordinator = consortium(processes, tables)
    table = {"table": {"kind": "describe", "columns": ["age", "weight"]}}
    exported(coordinator.run(study(table)))
    report = exported(coordinator.run(study(table, "age < 80")))
    assert [isinstance(row["mean"], float) for row in report["tables"]["table.summary"]] == [True, False]
    assert "table.histograms" not in report["tables"]
    assert "table.histograms" in exported(coordinator.run(study(table)))["tables"]


@pytest.mark.parametrize("otherwise", ["", "ELSE 0"])
def test_a_subgroup_that_a_derived_number_selects_is_compared_with_earlier_groups(processes, otherwise):
    tables = {site: with_transplants(patients(site), [50] * 10 + [87] * (site == "a")) for site in "abc"}
    coordinator = consortium(processes, tables)
    exported(coordinator.run(study({"table": {"kind": "describe", "by": "ward", "columns": ["crp"]}})))
    derive = {"x": f"CASE WHEN ward = 'transplant' THEN crp {otherwise} END"}
    outcome = coordinator.run(study({"table": {"kind": "describe", "columns": ["x"]}}, "age < 80", derive=derive))
    assert "differ by fewer than 5 rows at all sites together" in outcome.error


def test_the_first_run_leaves_out_the_rows_that_would_rule_out_a_meta_analysis(processes):
    tables = {site: patients(site).assign(died=np.resize(["Y", "N", "N"], 400)) for site in "abc"}
    for site, unknown in [("a", 1), ("b", 30)]:
        tables[site].loc[: unknown - 1, "died"] = "U"
    coordinator = consortium(processes, tables)
    derive = {"dead": "CASE WHEN died = 'Y' THEN 1 WHEN died = 'N' THEN 0 END"}
    model = {"model": {"kind": "glm", "family": "logistic", "formula": "dead ~ age"}}
    first = exported(coordinator.run(study({**model, "table": TABLE}, derive=derive)))
    assert first["analyses"]["table"]["rows_used"] == 1199
    by_site = {
        "meta": {"kind": "meta-analysis", "model": "model"},
        "check": {"kind": "validate", "model": "model", "folds": "site"},
    }
    for name, analysis in by_site.items():
        report = exported(coordinator.run(study({**model, name: analysis}, derive=derive)))
        assert report["analyses"][name]["rows_used"] == 1169


@pytest.mark.parametrize(
    ("counts", "missing"), [("pooled-across-runs", (1, 0, 0)), ("site", (1, 2, 0)), ("pooled-across-runs", (3, 2, 2))]
)
def test_a_few_incomplete_rows_are_left_out_of_every_result(processes, counts, missing):
    tables = {site: patients(site, lost) for site, lost in zip("abc", missing, strict=True)}
    coordinator = consortium(processes, tables, counts=counts)
    file, complete = study({"primary": PRIMARY, "table": TABLE}), pd.concat(tables.values()).dropna()
    outcome = coordinator.run(file)
    report = exported(outcome)
    assert LEFT_OUT in str(report["notes"]) and report["analyses"]["table"]["rows_used"] == len(complete)
    design = np.c_[np.ones(len(complete)), complete.arm == "placebo", complete.age, complete.weight]
    assert list(estimates(report, "primary").values()) == pytest.approx(np.linalg.lstsq(design, complete.crp)[0])
    lines = ", ".join(str(row + 2) for row in range(missing[0]))
    assert f"would reveal those people: {lines}" in processes.run("starling", "worker", "history", "--config=a.toml")

    local = {**file, "cohort": {}}
    applied = simulate(processes, local, "--data=sites", f"--policy=counts={counts}")
    assert exported(applied)["tables"] == report["tables"] and applied.summary["rounds"] == outcome.summary["rounds"]
    assert "would leave a few incomplete rows out" in simulate(processes, local, "--data=sites").messages

    processes.restart("a")
    tables["a"][::-1].assign(new=1).to_csv(processes.folder / "sites/a.csv", index=False)
    later = exported(coordinator.run(study({"ages": {"kind": "describe", "columns": ["age"]}})))
    assert later["tables"]["ages.summary"][0]["mean"] == pytest.approx(complete.age.mean(), rel=1e-12)
    training = {
        "name": "n",
        "rounds": 1,
        "model": {"kind": "linear"},
        "data": {"name": "t"},
        "cohort": {"min_workers": 3},
    }
    training["data"] |= {"variables": {"crp": {"range": [-100, 200], "target": True}}}
    assert coordinator.run(training).error is None
    entries = processes.query("worker", "history", "--config=a.toml")
    sent = next(entry for entry in entries if entry["run"].startswith("n-") and entry["statistics_path"])
    assert sent["people"]["values of `age`"] == len(tables["a"].dropna())


def test_a_row_that_an_earlier_model_did_not_use_can_still_be_left_out(processes):
    coordinator = consortium(processes, {site: patients(site, int(site == "a")) for site in "abc"})
    assert LEFT_OUT not in str(exported(coordinator.run(study({"primary": PRIMARY})))["notes"])
    report = exported(coordinator.run(study({"table": TABLE})))
    assert LEFT_OUT in str(report["notes"]) and report["analyses"]["table"]["rows_used"] == 1199
    assert coordinator.run(study({"primary": PRIMARY}, "weight IS NOT NULL")).error is None


def test_a_filter_that_removes_one_incomplete_row(processes):
    coordinator = consortium(processes, {site: patients(site, int(site == "a")) for site in "abc"})
    report = exported(coordinator.run(study({"table": TABLE}, "weight IS NOT NULL")))
    assert LEFT_OUT in str(report["notes"]) and report["tables"]["filters"][0]["excluded"] == 0


@pytest.mark.parametrize("explains", [True, False])
def test_a_row_that_a_result_has_used_stays_and_the_analyst_learns_the_rule(processes, explains):
    tables = {site: patients(site, int(site == "a")) for site in "abc"}
    coordinator = consortium(processes, tables, explain_refusals=explains)
    exported(coordinator.run(study({"ages": {"kind": "describe", "columns": ["age"]}})))
    error = coordinator.run(study({"primary": PRIMARY, "table": TABLE})).error
    assert "site `a` declined" in error
    assert all(name in error for name in ["`primary`", "`table`", "`weight`"]) == explains


def test_a_run_that_one_site_declines_blocks_nothing(processes):
    tables = {site: patients(site) for site in "abc"}
    for site, (oldest, next_oldest) in zip("abc", [(2, 0), (0, 1), (0, 1)], strict=True):
        tables[site].loc[: oldest + next_oldest - 1, "age"] = 99 if oldest else 95
    coordinator = consortium(processes, tables)
    # Only site `a` has any of the two patients that the first run would single out.
    analyses = {"all": BY_WARD, "most": {**BY_WARD, "where": ["age < 99"]}}
    assert "site `a` declined" in coordinator.run(study(analyses)).error
    assert not any(
        (processes.folder / "state-b" / name).exists() for name in ["analysed-rows.json", "cohorts.json", "levels.json"]
    )

    file = coordinator.run_file({**study(analyses), "cohort": {}})
    checked = starling(processes, "run", "check", file, "--data=sites", "--strict")
    assert checked.returncode and "would refuse this run: site `a` cannot answer" in checked.stdout
    predicted = simulate(processes, {**study(analyses), "cohort": {}}, "--data=sites").summary["summary"]["warnings"]
    assert [warning["cause"]["code"] for warning in predicted] == ["disclosure_rule"]


@pytest.mark.parametrize("has_profiles", [True, False])
def test_masked_training_sends_no_sums_without_masks_and_finds_the_same_schema(processes, has_profiles):
    tables = {site: patients(site) for site in "abc"}
    tables["c"]["weight"] *= 1000
    coordinator = consortium(processes, tables, {"label": "arm"}, send_profiles=has_profiles)
    plain = {"name": "n", "rounds": 1, "model": {"kind": "linear"}, "data": {"name": "t"}, "cohort": {"min_workers": 3}}
    masked = coordinator.run({**plain, "secure": {}})
    assert masked.error is None and "column weight differs in scale" in masked.messages
    entries = processes.query("worker", "history", "--config=a.toml")
    assert {entry["kind"] for entry in entries if not entry["masked"]} == {"statistics"}
    texts = [(processes.folder / entry["statistics_path"]).read_text() for entry in entries if entry["statistics_path"]]
    (offer,) = (json.loads(text) for text in texts if '"sites"' in text)
    moments = [column["moments"] for column in offer["sites"][0]["columns"] if "moments" in column]
    assert len(moments) == 3 and all(sums == {"count": 0, "sum": [0] * 4, "squares": [0] * 8} for sums in moments)
    assert "profile" not in offer["sites"][0]

    def schema(outcome):
        content = outcome.models[0].read_bytes()
        metadata = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])["__metadata__"]
        return metadata["schema"]

    assert schema(masked) == schema(coordinator.run(plain))


def one_old_transplant():
    return {site: with_transplants(patients(site), [50] * 10 + [87] * (site == "a")) for site in "abc"}


@pytest.mark.parametrize("first", ["groups", "cohort", "model"])
def test_one_patient_is_hidden_if_two_results_name_the_same_rows_differently(processes, first):
    tables = one_old_transplant()
    for rows in tables.values():
        rows.loc[(rows.index % 5 == 1) & (rows.age < 87), "crp"] = None
    summary = {"kind": "describe", "columns": ["crp"]}
    earlier = {
        "groups": summary | {"by": "ward"},
        "cohort": summary | {"where": ["ward = 'transplant'"]},
        "model": BY_WARD,
    }
    term = "tx" if first == "model" else "ward"
    later = {"kind": "glm", "family": "linear", "formula": f"crp ~ {term}"}
    derive = {"derive": {"tx": "ward = 'transplant'"}} if first == "model" else {}
    coordinator = consortium(processes, tables)
    exported(coordinator.run(study({"first": earlier[first]})))
    report = exported(coordinator.run(study({"model": later}, "age < 80", **derive)))
    assert not {"tx = yes", "ward = transplant"} & set(shown(report, "model"))
    assert first == "model" or "ward = medical" in shown(report, "model")


def test_a_cohort_that_is_a_group_of_a_run_with_another_site_is_hidden(processes):
    tables = {site: with_transplants(patients(site), [50] * (1 if site == "d" else 10)) for site in "abcd"}
    coordinator, summary = consortium(processes, tables), {"kind": "describe", "columns": ["crp"]}
    exported(coordinator.run(study({"table": summary | {"by": "ward"}}, sites="abcd")))
    report = exported(coordinator.run(study({"table": summary}, "ward = 'transplant'")))
    assert not isinstance(report["tables"]["table.summary"][0]["mean"], float)


def test_left_out_rows_do_not_return_when_a_column_is_removed(processes):
    tables = {site: patients(site, int(site == "a")) for site in "abc"}
    coordinator = consortium(processes, tables)
    assert LEFT_OUT in str(exported(coordinator.run(study({"table": TABLE, "primary": PRIMARY}))))
    tables["a"].drop(columns="ward").to_csv(processes.folder / "sites/a.csv", index=False)
    assert coordinator.run(study({"table": TABLE})).error
    assert "has lost the column `ward`" in processes.log("a")


def test_a_refusal_for_a_missing_value_names_its_column(processes):
    coordinator = consortium(processes, {site: patients(site, int(site == "a")) for site in "abc"})
    exported(coordinator.run(study({"table": TABLE})))
    error = coordinator.run(study({"primary": PRIMARY})).error
    assert "`weight` is missing" in error and "missing values cause this" in error


@pytest.mark.parametrize("rows", [3, 8])
def test_a_small_centre_gets_a_file(processes, rows):
    patients("a")[:rows].to_csv(processes.folder / "small.csv", index=False)
    done = starling(processes, "init", "site", "small.csv", "--target=arm", "--preset=consortium")
    assert done.returncode == 0 and "too small for training" in done.stdout + done.stderr, done
    assert starling(processes, "init", "site", "small.csv", "--target=armm", "--force").returncode
