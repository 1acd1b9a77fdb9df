"""Sites with other codes, units or headers are refused or flagged, and `[data.variables]` declares what is expected."""

import json
import re
import shutil

import numpy as np
import pandas as pd
import pytest

from harness.paths import ROOT
from harness.processes import Processes, free_addresses, wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, Peers, peer_config, simulate

GENOTYPES = ["aa", "Aa", "AA"]
TWINS = {"genotype": {"values": GENOTYPES}, "cd4": {"range": [0, 2000]}, "cd4%": {"range": [0, 100]}}
TRAINING = {"name": "r", "rounds": 1, "model.kind": "linear", "data.name": "t"}
GOSSIP = {"mode": "decentralised", "algorithm.kind": "dfedavg", "topology": {"kind": "full", "nodes": 2}}


def table(site, rows=90):
    """Site `c` differs from the others in the last five columns."""
    rng, row, differs = np.random.default_rng(ord(site)), np.arange(rows), site == "c"
    columns = {
        "days": rng.integers(1, 900, rows),
        "dead": (row >= 4).astype(int),
        "ill": rng.choice(["no", "yes"], rows),
        "genotype": rng.choice(GENOTYPES, rows),
        "stage": np.where(row < 3, 4, rng.integers(1, 3, rows)),
        "cd4": rng.integers(200, 1500, rows),
        "cd4%": rng.integers(10, 60, rows),
        "status": (row % 3 > 0) + (0 if differs else 1),
        "weight": (rng.normal(78, 14, rows) * (2.2046 if differs else 1)).round(1),
        "chol": rng.integers(150, 350, rows) * (not differs),
        "smoker": rng.choice(["no", "yes"] if differs else [0, 1], rows),
        "arm": rng.choice(["control", "low", "high"][: 2 if differs else 3], rows),
    }
    return pd.DataFrame(columns)


def analysis(kind, variables=None, **keys):
    keys |= {"quantiles": [], "bins": 0} if kind == "describe" else {}
    run = {"name": "r", "data.name": "t", "analysis": {"kind": kind, **keys}, "secure": {}, "cohort.min_workers": 3}
    return merged(run, {"data.variables": variables})


def report(outcome):
    assert not outcome.error
    return json.loads(outcome.models[0].read_text())


def model_schema(outcome):
    assert not outcome.error
    content = outcome.models[0].read_bytes()
    schema = json.loads(json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])["__metadata__"]["schema"])
    return {column["name"]: column for column in [*schema["columns"], schema["label"]]}


def csv_source(site):
    return {"kind": "csv", "path": f"{site}.csv", "label": "dead", "classes": 2, "mean": [0.0] * 2, "std": [9.0] * 2}


def write_sites(folder):
    (folder / "sites").mkdir()
    for site in "abc":
        table(site).to_csv(folder / f"sites/{site}.csv", index=False)
        order = ["cd4", "days", "dead"] if site == "c" else ["days", "cd4", "dead"]
        table(site)[order].to_csv(folder / f"{site}.csv", index=False)


@pytest.fixture
def processes(processes, tmp_path):
    write_sites(tmp_path)
    return processes


@pytest.fixture(scope="module")
def federation(program, tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("differing"), program) as processes:
        write_sites(processes.folder)
        common = {
            "secure.secret": processes.new_secret(),
            "secure.required": False,
            "policy": {"analyses": ["describe", "glm", "kaplan-meier"], "compare_analyses": False, "expressions": True},
            "policy.send_profiles": True,
        }
        sources = {
            site: {"t": {"kind": "table", "path": f"sites/{site}.csv", "label": "ill"}, "d": csv_source(site)}
            for site in "abc"
        }
        shapes = {"shapes": {"d": {"kind": "features", "dimension": 2, "classes": 2}}}
        yield Coordinator(processes, {site: {**common, "data": data} for site, data in sources.items()}, shapes)


def on_both(federation, run):
    """Returns the report of a masked federation as text, after comparing it with the simulation."""
    real, simulated = report(federation.run(run)), report(simulate(federation.processes, run, "--data=sites"))
    assert (real["tables"], real["notes"]) == (simulated["tables"], simulated["notes"])
    return json.dumps(real)


def train(processes, *layers):
    run = merged(TRAINING, {"data.partition.kind": "natural"}, *layers)
    return simulate(processes, run, "--data=sites", "--read=label=ill")


def test_a_masked_result_flags_exactly_the_columns_that_differ(federation):
    text = on_both(federation, analysis("describe"))
    assert set(re.findall(r"Warning: column `(\w+)`", text)) == {"status", "weight", "chol"}
    assert "`weight` differs in scale" in text and "`chol` is constant at one site" in text
    assert "genotype at a, b, c has values that differ only" in text and "cd4% at a, b, c is left out" in text


def test_a_site_without_numbers_does_not_decide_the_masked_schema(federation):
    run = analysis("glm", family="logistic", outcome="ill", columns=["arm", "smoker"])
    assert "arm = high" in on_both(federation, run)


def test_declared_values_and_columns_stay_apart_and_in_order(federation):
    variables = {**TWINS, "stage": {"values": [2, 1, 4]}, "weight": {"range": [20, 140]}}
    run = analysis("glm", variables, family="linear", outcome="days", columns=[*TWINS, "stage"])
    assert "`weight` has values outside its declared range of 20 to 140." in on_both(federation, run)
    rows = pd.concat(map(table, "abc"))
    terms = [rows.days > 0, rows.genotype == "Aa", rows.genotype == "AA", rows.cd4, rows["cd4%"]]
    design = np.column_stack([*terms, rows.stage == 1, rows.stage == 4]).astype(float)
    found = report(simulate(federation.processes, run, "--data=sites"))["tables"]["coefficients"]
    assert [row["estimate"] for row in found] == pytest.approx(np.linalg.lstsq(design, rows.days, rcond=None)[0])


def test_event_codes(processes):
    def curve(*variables, **keys):
        return simulate(processes, analysis("kaplan-meier", *variables, time="days", **keys), "--data=sites")

    assert report(curve(event="dead"))["rows_used"] == 270
    assert "coded 0/1 at c, but 1/2 at a, b" in str(report(curve(event="status", event_value="2")))
    assert "event_value" in curve(event="status").error
    error = curve({"status": {"values": [1, 2]}, "arm": {"unit": "mg"}}, event="status", event_value="2").error
    assert "but c has 0" in error and error.count("column arm is a number") == 3
    assert "`stage` has undeclared values." in str(report(curve({"stage": {"values": [1, 2]}}, event="dead")))


def test_classes_recode_a_column_or_are_refused(processes):
    write_toml(processes.folder / "classes.toml", {"classes": {"0": "1", "1": "2"}})

    def curve(*flags):
        run = merged(analysis("kaplan-meier", time="days", event="status"), {"secure": None, "cohort": None})
        return simulate(processes, run, "--data=sites/a.csv", "--read=@classes.toml", *flags)

    assert "set `label`" in curve().error
    assert '"events": 60' in json.dumps(report(curve("--read=label=status")))


def test_a_centre_of_three_patients_removes_no_column(processes):
    table("d", 3).to_csv(processes.folder / "sites/d.csv", index=False)
    found = report(simulate(processes, analysis("describe", TWINS, min_count=1), "--data=sites"))
    assert found["rows_used"] == 273 and "Schema:" not in str(found["notes"])


@pytest.mark.parametrize("values", [0, 6])
def test_training_tells_an_empty_column_from_a_withheld_count(processes, values):
    small = table("d", 13)
    small.assign(cd4=small.cd4.where(small.index < values)).to_csv(processes.folder / "sites/d.csv", index=False)
    outcome = train(processes)
    assert not outcome.error
    assert ("column cd4 has no usable value at d" in outcome.messages) == (values == 0)


def test_training_warns_about_differences_and_follows_declarations(federation):
    for run in lambda keys: train(federation.processes, keys), lambda keys: federation.run(merged(TRAINING, keys)):
        warned = set(re.findall(r"warning: column (\S+)", run({}).messages))
        assert warned == {"status", "weight", "chol", "genotype", "cd4%"}
        schema = model_schema(run({"data.variables": {**TWINS, "stage": {"values": [2, 1, 4]}}}))
        assert (schema["genotype"]["values"], schema["stage"]["values"]) == (GENOTYPES, ["2", "1", "4"])
        assert schema["cd4%"]["mean"] == pytest.approx(pd.concat(map(table, "abc"))["cd4%"].mean())
    narrow = {"data.variables": {"weight": {"range": [20, 140]}}}
    assert "at c, column `weight` has values outside" in train(federation.processes, narrow).error
    federation.run(merged(TRAINING, narrow))
    assert "column `weight` has values outside" in federation.processes.log("c")


def test_the_warnings_of_masked_training_name_the_column_but_not_the_site(federation):
    messages = federation.run(merged(TRAINING, {"secure": {}, "cohort.min_workers": 3})).messages
    assert "column weight differs in scale" in messages and "column chol is constant at one site" in messages
    assert not re.search(r"column (weight|chol|status) [^;]* at c\b", messages)


def test_no_profile_reaches_the_coordinator_alone_in_a_masked_analysis(processes):
    common = {"secure.secret": processes.new_secret(), "policy.analyses": ["describe"]}
    data = {site: {"data.t": {"kind": "table", "path": f"sites/{site}.csv", "label": "ill"}} for site in "abc"}
    data["a"]["policy.send_profiles"] = True
    federation = Coordinator(processes, {site: merged(common, keys) for site, keys in data.items()})

    def history(site):
        lines = processes.run("starling", "worker", "history", f"--state-dir=state-{site}", "--json").splitlines()
        return list(map(json.loads, lines))

    assert "`weight` differs in scale" in json.dumps(report(federation.run(analysis("describe", columns=["weight"]))))
    # The full profile of a number has a histogram of 256 words.
    assert 0 < max(entry["bytes"] for entry in history("a") if entry["kind"] == "answer") < 256 * 8


def test_a_policy_without_the_key_sends_no_profile_and_the_summary_names_it(processes):
    data = {site: {"data.t": {"kind": "table", "path": f"sites/{site}.csv", "label": "ill"}} for site in "abc"}
    data["a"]["policy.send_profiles"] = True
    outcome = Coordinator(processes, data).run(merged(TRAINING, {"cohort.min_workers": 3}))
    reasons = {entry["check"]: entry["reason"] for entry in outcome.summary["summary"]["unchecked"]}
    assert "`policy.send_profiles = true` (2 of 3 sites)" in reasons["outcome_leak"]
    assert "column weight is about" in outcome.messages
    for site in "abc":
        history = processes.run("starling", "worker", "history", f"--state-dir=state-{site}", "--json")
        sent = processes.folder / json.loads(history.splitlines()[0])["statistics_path"]
        assert ('"profile"' in sent.read_text()) == (site == "a")


def test_the_inputs_of_expressions_are_compared(federation):
    keys = {"data.derive": {"status": "status = 1"}, "data.where": ["weight > 70", "smoker = 1"]}
    trained = federation.run(merged(TRAINING, keys)), train(federation.processes, keys)
    analysed = on_both(federation, merged(analysis("describe", columns=["days"]), keys, {"data.where": ["smoker = 1"]}))
    for text in analysed, *(outcome.messages for outcome in trained):
        assert "status is coded 1/2 at a, but 0/1 at c, and an expression reads it" in text
        assert "smoker is coded" not in text
    assert all("expressions read weight, whose units" in outcome.messages for outcome in trained)


def test_a_filter_on_other_words_is_flagged_without_rare_values(processes):
    rows = table("c").assign(arm=["rare"] * 2 + ["ctl", "lo"] * 44)
    rows.to_csv(processes.folder / "sites/c.csv", index=False)
    run = merged(analysis("describe", columns=["days"]), {"data.where": ["arm <> 'low'"]})
    assert "control/high/low at a, but ctl/lo at c," in str(report(simulate(processes, run, "--data=sites")))


def test_declarations_are_checked_before_the_filters(federation):
    variables = {"status": {"values": [1, 2]}, "chol": {"range": [100, 400]}}
    run = merged(analysis("describe", variables, columns=["days"]), {"data.where": ["status = 1 AND chol >= 0"]})
    found = re.findall(r"column (\w+) contradicts \S+ at (.*?) before", on_both(federation, run))
    assert set(found) == {("status", "c"), ("chol", "c")}


@pytest.mark.parametrize(("people", "warnings"), [(7, 0), (8, 1)])
def test_only_an_emptied_site_of_eight_people_is_reported(processes, people, warnings):
    table("d", people).assign(days=0).to_csv(processes.folder / "sites/d.csv", index=False)
    run = merged(analysis("describe", columns=["days"]), {"data.where": ["days > 0"]})
    notes = report(simulate(processes, run, "--data=sites", "--policy=counts=pooled"))["notes"]
    assert sum("no row" in note for note in notes) == warnings


def test_the_choice_between_similar_names_ignores_column_order(processes):
    table("a").iloc[:, ::-1].to_csv(processes.folder / "sites/a.csv", index=False)
    assert model_schema(train(processes))["cd4"]["mean"] == pytest.approx(pd.concat(map(table, "abc")).cd4.mean())
    assert "cd4% at a, b, c is left out" in str(report(simulate(processes, analysis("describe"), "--data=sites")))


def test_declarations_replace_the_schema_of_a_private_run(processes):
    variables = {"weight": {"range": [20, 140]}, "ill": {"values": ["no", "yes"]}}
    private = {"privacy": privacy("dp_sgd"), "local.steps": 1, "data.variables": variables}
    assert "`target = true`" in train(processes, private).error
    schema = model_schema(train(processes, private, {"data.variables.ill.target": True}))
    clipped = pd.concat(map(table, "abc")).weight.clip(20, 140).mean()
    assert list(schema) == ["weight", "ill"] and schema["weight"]["mean"] == pytest.approx(clipped, abs=6)
    run = merged(analysis("describe", variables), {"privacy": {"epsilon": 5.0, "delta": 1e-5}})
    (warning,) = (note for note in report(simulate(processes, run, "--data=sites"))["notes"] if "Warning" in note)
    assert "values of `weight` are unreadable or outside" in warning  # One site has pounds.
    assert "declare `days`" in simulate(processes, merged(run, {"analysis.columns": ["days"]}), "--data=sites").error


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"days": {"range": [9, 1]}}, "data.variables.days.range"),
        ({"stage": {"values": [1, 1.0]}}, "all distinct"),
        ({"stage": {"values": [1], "unit": "kg"}}, "remove one"),
        ({"days": {"rnage": [1, 9]}}, "`range`"),
        ({"dyas": {"label": "Days"}}, "no column `dyas`"),
    ],
)
def test_a_mistaken_declaration_is_refused(processes, variables, expected):
    assert expected in simulate(processes, analysis("describe", variables), "--data=sites").error


def test_workers_never_match_differing_csv_headers_by_position(federation):
    run = merged(TRAINING, {"data.name": "d", "evaluation.central": False})
    assert "differ in name or order between `a` and `c`" in federation.run(run).error
    assert not federation.run(merged(run, {"cohort.workers": ["a", "b"]})).error


def test_peers_mix_only_if_their_csv_headers_agree(processes):
    run = merged(TRAINING, GOSSIP)
    assert not Peers(processes, {site: {"data.t": csv_source(site)} for site in "ab"}).run(run).error
    write_toml(processes.folder / "run.toml", run)
    addresses = free_addresses(2)
    for name, site, address in zip("ab", "ac", addresses, strict=True):
        keys = {"state_dir": f"state-{name}", "listen": address, "bootstrap": addresses, "data.t": csv_source(site)}
        processes.start_daemon(name, "peer", peer_config(name, keys))
    wait_until(lambda: all("differ in name or order" in processes.log(name) for name in "ab"), "both refusals")


def test_a_parquet_site_is_read_next_to_csv_sites(processes):
    fixtures, folder = ROOT / "crates/data/tests/fixtures/tables", processes.folder / "mixed"
    folder.mkdir()
    for name in "a.csv", "a.parquet", "b.csv", "c.parquet", "d.jsonl":
        shutil.copy(fixtures / ("polars.parquet" if "parquet" in name else "ward.csv"), folder / name)
    found = report(simulate(processes, analysis("describe"), "--data=mixed"))
    assert found["sites"] == ["a", "b", "c"] and "not read: d.jsonl" in str(found["notes"])
