"""Filters, derived variables, site mappings and `site` give the results of files that pandas edited."""

import io

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file

from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, Peers, simulate
from starling import Report

SITES = "east", "north", "west"
RUN = {"name": "study", "data": {"name": "d"}, "cohort": {"min_workers": 3}}
DERIVE = {"ill": "stage > 0", "root": "sqrt(bili)", "stay": "left - came", "long": "stay >= 10"}
COHORT = {"data.where": ["age >= 30", "sex = 'female' OR bili > 1"], "data.derive": DERIVE}
INPUTS = ["root", "long", "sex"]
ANALYSES = {
    "glm": {"kind": "glm", "family": "logistic", "outcome": "ill", "columns": INPUTS},
    "trees": {"kind": "trees", "outcome": "ill", "columns": INPUTS, "count": 3},
    "cox": {"kind": "cox", "time": "age", "event": "ill", "columns": INPUTS},
}
MEANS = {"analysis": {"kind": "describe", "columns": ["age"]}}
TRAINING = merged(RUN, {"rounds": 2, "model.kind": "linear"})
LABELLED = merged(TRAINING, {"data.where": ["age >= 30"], "data.derive": {"label": "stage > 0", "bili": "sqrt(bili)"}})
NATURAL = {"data.partition.kind": "natural"}
WEST = {
    "sex": {"from": "Geschlecht", "values": {"male": [1], "female": [2]}},
    "bili": {"from": "umol / 16", "missing": [-9, "n.d."]},
}
POLICY = {"analyses": ["describe", "glm"], "expressions": True, "site_variable": True}


def sample(seed, count=300):
    rng = np.random.default_rng(seed)
    came = pd.Timestamp("2024-02-01") + pd.to_timedelta(rng.integers(60, size=count), "D")
    rows = pd.DataFrame({"age": rng.integers(18, 90, count), "sex": rng.choice(["female", "male"], count)})
    rows["bili"] = np.where(rng.random(count) < 0.1, np.nan, rng.integers(1, 20, count) / 4)
    rows["came"], rows["left"] = came, came + pd.to_timedelta(rng.integers(20, size=count), "D")
    return rows.assign(stage=rng.integers(3, size=count))


TRUTH = {site: sample(seed) for seed, site in enumerate(SITES)}
POOLED = pd.concat(TRUTH.values(), ignore_index=True)


def yes_no(condition):
    return np.where(condition, "yes", "no")


def derived(rows):
    stay = (rows.left - rows.came).dt.days
    return rows.assign(ill=yes_no(rows.stage > 0), root=np.sqrt(rows.bili), long=yes_no(stay >= 10))


def selected(rows):
    return rows.query("age >= 30 and (sex == 'female' or bili > 1)")


def write(processes, folder, edit=lambda rows: rows):
    (processes.folder / folder).mkdir()
    for site, rows in TRUTH.items():
        edit(rows).to_csv(processes.folder / folder / f"{site}.csv", index=False)
    return f"--data={folder}"


@pytest.fixture
def processes(processes, tmp_path):
    write(processes, "raw")
    west = TRUTH["west"]
    west = west.assign(sex=west.sex.map({"male": 1, "female": 2}), bili=(16 * west.bili).fillna(-9))
    west.rename(columns={"sex": "Geschlecht", "bili": "umol"}).to_csv(tmp_path / "raw/west.csv", index=False)
    write_toml(tmp_path / "sites.toml", {"sites": {"west": {"variables": WEST}}})
    return processes


def on_raw_files(processes, run, *flags):
    return simulate(processes, run, "--data=raw", "--read=@sites.toml", *flags)


def sites(*settings):
    sources = {site: {"kind": "table", "path": f"raw/{site}.csv"} for site in SITES}
    sources["west"]["variables"] = WEST
    return {site: merged({"data.d": source}, *settings) for site, source in sources.items()}


def report(outcome):
    assert outcome.error is None
    return Report.read(outcome.models[0])


def weights(outcome):
    assert outcome.error is None
    return np.concatenate([tensor.ravel() for _, tensor in sorted(load_file(outcome.models[0]).items())])


def apply(processes, command, model, rows, *flags):
    rows.to_csv(processes.folder / "new.csv", index=False)
    return processes.run("starling", command, f"--model={model}", "--data=new.csv", *flags)


def predictions(processes, model, rows):
    table = pd.read_csv(io.StringIO(apply(processes, "predict", model, rows)))
    assert len(table) == len(rows)
    return table.drop(columns=rows.columns)


@pytest.mark.parametrize("kind", ANALYSES)
def test_analyses_and_their_models_match_edited_files(processes, kind):
    run = merged(RUN, {"analysis": ANALYSES[kind]})
    ours = on_raw_files(processes, merged(run, COHORT))
    edited = simulate(processes, run, write(processes, "edited", lambda rows: selected(derived(rows))))
    tables = dict(report(ours).tables)
    young = (POOLED.age < 30).sum()
    assert [row["excluded"] for row in tables.pop("filters")] == [young, len(POOLED) - young - len(selected(POOLED))]
    assert tables == report(edited).tables

    model, reference = (outcome.models[0].with_name("model.json") for outcome in (ours, edited))
    new = sample(9)
    found = predictions(processes, model, new.drop(columns=["stage", "age"]))
    assert found.equals(predictions(processes, reference, derived(new)))
    if kind != "cox":
        expected = apply(processes, "evaluate", reference, selected(derived(new)), "--json")
        assert apply(processes, "evaluate", model, new, "--json") == expected


def test_training_matches_edited_files_without_the_source_of_the_label(processes):
    def edit(rows):
        return rows.assign(bili=np.sqrt(rows.bili), label=yes_no(rows.stage > 0)).drop(columns="stage")

    # Edited cells would hold out other rows.
    same_rows = NATURAL | {"data.held_out": "every-tenth"}
    ours = on_raw_files(processes, merged(LABELLED, same_rows))
    data = write(processes, "edited", lambda rows: edit(rows).query("age >= 30"))
    edited = simulate(processes, merged(TRAINING, same_rows), data)
    assert np.array_equal(weights(ours), weights(edited))
    assert "same source as the label" in ours.messages
    new = sample(9)
    found = predictions(processes, ours.models[0], new.drop(columns="stage"))
    assert found.equals(predictions(processes, edited.models[0], edit(new)))
    flags = "--json", "--run", write_toml(processes.folder / "plain.toml", TRAINING)
    expected = apply(processes, "evaluate", edited.models[0], edit(new).query("age >= 30"), *flags)
    assert apply(processes, "evaluate", ours.models[0], new, *flags) == expected


def test_masked_sites_equal_the_simulation_with_site_as_a_variable(processes):
    secure = {"secure.secret": processes.new_secret(), "policy": POLICY}
    run = merged(RUN, COHORT, {"secure": {}, "analysis": ANALYSES["glm"]}, {"analysis.columns": [*INPUTS, "site"]})
    tables = report(Coordinator(processes, sites(secure)).run(run)).tables
    assert tables == report(on_raw_files(processes, run)).tables
    pd.concat(rows.assign(site=site) for site, rows in TRUTH.items()).to_csv(processes.folder / "all.csv", index=False)
    assert tables == report(simulate(processes, run, "--data=all.csv", "--read=key=site")).tables


def schema(**label):
    columns = [{"name": "bili", "kind": "number", "range": [0, 5]}]
    return {"data.schema": {"version": 1, "kind": "table", "columns": columns, **label}}


FIXED = merged(LABELLED, schema(label={"name": "label", "kind": "yes-no"}))


def test_workers_and_central_evaluation_do_not_reuse_another_runs_rows(processes):
    central = {"data": {"d": {"kind": "table", "path": "raw/east.csv", "test": "raw/east.csv"}}}
    coordinator = Coordinator(processes, sites(), central)
    for label in "bili > 2", "bili <= 2":
        keys = {"data.derive": {"label": label}, "data.where": ["bili NOT BETWEEN 1 AND 4"], "local.lr": 1.0}
        outcome = coordinator.run(merged(FIXED, keys))
        assert outcome.error is None and outcome.rounds[-1]["eval_accuracy"] == 1


def test_peers_negotiate_and_export_derived_variables(processes):
    gossip = {"mode": "decentralised", "algorithm.kind": "dpsgd", "topology": {"kind": "ring", "nodes": 3}}
    outcome = Peers(processes, sites()).run(merged(LABELLED, gossip, {"cohort": None}))
    assert outcome.error is None
    assert b"sqrt(bili)" in outcome.models[0].read_bytes()
    assert "p(yes)" in predictions(processes, outcome.models[0], sample(9).drop(columns="stage"))


def test_no_cell_and_no_filter_decides_whether_a_private_run_succeeds(processes):
    with (processes.folder / "raw/west.csv").open("a") as file:
        file.write("old,7,high,never,01/02/2024,x\n50,7,16,2024-01-01,2024-01-02,1\n")
    budget = {"budgets.d": {"epsilon": 900.0, "delta": 1e-5}, "policy.max_exempt_epsilon": 100.0}
    coordinator = Coordinator(processes, sites({"policy": POLICY}, budget))
    keys = {"data.where": ["sex = 'female'", "left - came < 15"], "data.derive": {"bili": "2 * bili"}}
    keys |= {"data.variables.bili.range": [0, 5], "privacy": {"run_epsilon": 50.0, "delta": 1e-5}}
    run = merged(RUN, schema(), keys, {"analysis.kind": "describe"})
    tables = report(coordinator.run(run)).tables
    kept = POOLED[(POOLED.sex == "female") & ((POOLED.left - POOLED.came).dt.days < 15)]
    assert tables["summary"][0]["mean"] == pytest.approx((2 * kept.bili).clip(0, 5).mean(), abs=0.1)
    assert "filters" not in tables
    assert "sex" in processes.log("west")

    nobody = {"data.where": ["site <> 'west' OR age > 200"]}
    noised_steps = {"privacy": privacy("dp_sgd"), "local.steps": 2, "evaluation.federated": True}
    for private in run, merged(FIXED, noised_steps):
        outcome = coordinator.run(merged(private, nobody))
        assert outcome.error is None and "west" not in outcome.messages


def test_a_site_that_noises_its_update_takes_part_without_any_selected_row(processes):
    run = merged(FIXED, {"privacy": privacy("local_gaussian"), "data.where": ["site <> 'west'"]})
    outcome = Coordinator(processes, sites({"policy": POLICY})).run(run)
    assert [line["participants"] for line in outcome.rounds] == [3, 3]


def test_small_counts_are_hidden_and_an_emptied_site_is_reported(processes):
    rare = "age = 50 AND sex = 'male' AND stage = 0"
    assert 0 < len(POOLED.query("age == 50 and sex == 'male' and stage == 0")) < 5
    run = merged(RUN, MEANS, {"secure": {}, "data.where": [f"NOT ({rare})", "site <> 'west'"]})
    result = report(on_raw_files(processes, run, "--policy=counts=pooled"))
    assert not isinstance(result.tables["filters"][0]["excluded"], int)
    assert any("leaves no rows at 1 of the sites" in note for note in result.notes)


@pytest.mark.parametrize(
    ("keys", "read", "message"),
    [
        ({"data.where": ["sex = 1"]}, {}, "`sex` (text) with a number"),
        ({"data.where": ['sex = "male"']}, {}, "single quotes"),
        ({"data.where": ["age >"]}, {}, "filter 1"),
        ({"data.where": ["age > 200"]}, {}, "`data.where`"),
        ({"data.derive.t": "2*age", "analysis": {"kind": "cox", "formula": "Surv(t, sex) ~ ."}}, {}, "`age` would be"),
        ({"data.derive": {"a": "b", "b": "a"}}, {}, "cycle"),
        ({"data.where": ["bili > 1"]}, {"leave_out": ["bili"]}, "`exclude` does not allow"),
        ({"data.derive": {"age": "BILI"}}, {"use": ["age"]}, "`use` does not allow"),
        ({"data.where": ["stage > 1"]}, {"person": "stage"}, "`person` does not allow"),
        ({"data.derive": {"stage": "age"}}, {"person": "stage"}, "`person` reserves"),
        ({"data.derive": DERIVE, "analysis": {"kind": "trees", "outcome": "ill"}}, {}, "`stage` would be a default"),
        ({}, {"variables": {"stage": {"values": {"no": [0], "yes": [1]}}}}, "has the code `2`"),
        ({}, {"variables": {"stage": {"values": {"no": [0, 1], "yes": [1, 2]}}}}, "two meanings"),
        ({}, {"variables": {"age": {"form": "x"}}}, "form"),
        ({}, {"sites": {"south": {"variables": WEST}}}, "`sites` names `south`"),
        ({**LABELLED, **NATURAL, "analysis": None}, {"label": "sex"}, "fixes the column to predict"),
        ({**LABELLED, "analysis": None, "model": {"kind": "external", "name": "m"}}, {}, "load their own data"),
    ],
)
def test_a_mistake_is_refused_with_its_cause(processes, keys, read, message):
    options = write_toml(processes.folder / "read.toml", read)
    assert message in simulate(processes, merged(RUN, MEANS, keys), "--data=raw/east.csv", f"--read=@{options}").error


@pytest.mark.parametrize("run", [merged(RUN, MEANS), TRAINING], ids=["analysis", "training"])
@pytest.mark.parametrize(("listed", "is_hidden"), [("Geschlecht", True), ("sex", False)])
def test_the_simulator_warns_of_a_mapping_that_use_hides(processes, run, listed, is_hidden):
    read = {"label": "stage", "use": ["age", listed], "variables": {"sex": WEST["sex"]}}
    options = write_toml(processes.folder / "read.toml", read)
    outcome = simulate(processes, run, "--data=d=raw/west.csv", "--clients=3", f"--read=@{options}")
    assert outcome.error is None
    assert ("warning: data set `d`: `variables` maps `sex`, which `use` does not list" in outcome.messages) == is_hidden
