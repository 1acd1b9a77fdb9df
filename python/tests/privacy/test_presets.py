"""The files that `init site` and `peer init` write keep identifiers at the site."""

import json
import os
import pty
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import tomllib

from harness.processes import PATIENCE, wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, starling

SURNAMES = [
    "Smith",
    "Jones",
    "Garcia",
    "Miller",
    "Davis",
    "Wilson",
    "Taylor",
    "Thomas",
    "Moore",
    "Martin",
    "Jackson",
    "Lee",
    "White",
    "Harris",
    "Clark",
]
TRAINING = merged({"name": "training", "rounds": 2, "model.kind": "linear", "data.name": "visits"})
REGRESSION = {
    "name": "risk",
    "data": {"name": "visits"},
    "analysis": {"kind": "glm", "family": "logistic", "outcome": "ill"},
}
PEER_RUN = {"mode": "decentralised", "algorithm.kind": "dfedavg", "topology": {"kind": "full", "nodes": 2}}


def write_visits(folder, name, identifier="patient_id"):
    rng, people = np.random.default_rng(list(name.encode())), np.repeat(np.arange(60), 8)
    crp = rng.normal(size=len(people))
    columns = {
        identifier: [f"MRN{7000 + person}" for person in people],
        "contact": [f"Anna {SURNAMES[person % len(SURNAMES)]}" for person in people],
        "unit": rng.choice(["cardiology", "surgery"], len(people)),
        "crp": crp.round(2),
        "ill": np.where(crp + rng.normal(size=len(people)) > 0, "yes", "no"),
    }
    pd.DataFrame(columns).to_csv(folder / f"{name}.csv", index=False)
    return f"{name}.csv"


def init_site(processes, name, *flags, identifier="patient_id"):
    table = write_visits(processes.folder, name, identifier)
    common = "--dataset=visits", "--target=ill", f"--name={name}", f"--out={name}.toml"
    ended = starling(processes, "init", "site", table, *common, *flags)
    assert ended.returncode == 0, ended.stderr
    return tomllib.loads((processes.folder / f"{name}.toml").read_text()), ended.stdout + ended.stderr


def approve(processes, site):
    config = f"--config={site}.toml"
    wait_until(lambda: processes.query("worker", "pending", config), "the request")
    processes.run("starling", "worker", "approve", processes.query("worker", "pending", config)[0]["id"], config)


def assert_no_identifier(processes, run):
    processes.run(
        "starling", "run", "export", run, f"--out={run}.json" if "risk" in run else f"--out={run}.safetensors"
    )
    folder = processes.folder
    files = [folder / "coordinator.log", *(folder / "coordinator").rglob("*"), *folder.glob(f"{run}.*")]
    content = b"".join(file.read_bytes() for file in files if file.is_file())
    assert b"surgery" in content and b"MRN70" not in content and b"Garcia" not in content


@pytest.mark.long
def test_unedited_consortium_files_train_and_fit_without_sending_identifiers(processes):
    coordinator, sites = Coordinator(processes, {}), {"a": "patient_id", "b": "RID", "c": "x7"}
    for name, identifier in sites.items():
        url = f"--coordinator=http://{coordinator.address}"
        config, _ = init_site(processes, name, "--preset=consortium", url, identifier=identifier)
        keys = config["data"]["visits"]
        assert (keys["person"], keys["use"]) == (identifier, ["unit", "crp", "ill"])
        assert Path(config["state_dir"]).is_absolute()
        processes.start(name, "starling", "worker", f"--config={name}.toml")
    for settings in TRAINING, REGRESSION:
        run = coordinator.submit(merged(settings, {"cohort.min_workers": 3}))
        for name in sites:
            approve(processes, name)
        assert processes.wait_for_state(run, "finished")["summary"]["sites"]["contributed"] == 3
        assert_no_identifier(processes, run)


def test_a_worker_withholds_identifiers_until_its_owner_allows_them(processes):
    table = {"kind": "table", "path": write_visits(processes.folder, "a"), "label": "ill"}
    allowed = table | {"types": {"patient_id": "category"}}
    coordinator = Coordinator(processes, {"a": {"data": {"visits": table, "allowed": allowed}}})
    for keys in {}, {"data.variables.patient_id.label": "Patient"}, {"data.derive.copy": "patient_id"}:
        outcome = coordinator.run(merged(TRAINING, keys), until=["worker_declined"])
        assert "MRN70" not in json.dumps(outcome.summary) + outcome.messages
    assert_no_identifier(processes, "training-1")
    assert "repeated identifiers" in processes.log("a")
    assert "MRN70" in json.dumps(coordinator.run(merged(TRAINING, {"data.name": "allowed"})).summary)


@pytest.mark.parametrize("split", ["by patient", "by visit", "key"])
def test_people_are_found_across_files_and_in_a_key(processes, split):
    table = pd.read_csv(processes.folder / write_visits(processes.folder, "a"))
    table = pd.concat([table, table.assign(crp=table.crp + 1)]).sort_index()
    (processes.folder / "tables").mkdir()
    groups = {"by patient": table.index // 8, "by visit": table.index % 8, "key": table.index * 0}[split]
    for number, rows in table.groupby(groups):
        rows.to_csv(processes.folder / f"tables/{number}.csv", index=False)
    flags = ["--read=key=patient_id"] if split == "key" else []
    processes.run(
        "starling", "init", "site", "tables", "--dataset=tables", "--target=ill", "--name=a", "--preset=private", *flags
    )
    assert tomllib.loads((processes.folder / "worker.toml").read_text())["data"]["tables"]["person"] == "patient_id"
    coordinator = Coordinator(processes, {"a": {"data.visits": {"kind": "table", "path": "tables", "label": "ill"}}})
    outcome = coordinator.run(TRAINING, until=["worker_declined"])
    assert "MRN70" not in json.dumps(outcome.summary) and "Garcia" not in json.dumps(outcome.summary)


def write_addresses(folder):
    """Writes visits in which only an address without digits, under an unknown header, identifies the patient."""
    table = pd.read_csv(folder / write_visits(folder, "a")).drop(columns=["patient_id", "contact"])
    table["v"] = [f"{'qxz'[row % 3]}{'kvwjh'[row % 5]} {'bdfg'[row % 4]}u" for row in range(len(table))]
    table.to_csv(folder / "a.csv", index=False)


def test_a_preset_leaves_out_a_column_that_could_hide_identifiers(processes):
    write_addresses(processes.folder)

    def init(*flags):
        said = processes.run("starling", "init", "site", "a.csv", "--name=a", "--force", *flags)
        return said, tomllib.loads((processes.folder / "worker.toml").read_text())["data"]["a"]

    said, keys = init("--target=ill", "--preset=private")
    assert "not listed in `use`: `v` (60 values in 480 rows" in said and "protect each row" in said
    assert keys["use"] == ["unit", "crp", "ill"] and "for each row" in (processes.folder / "worker.toml").read_text()
    said, keys = init("--preset=consortium")
    assert "`v` would be predicted" in said and "label" not in keys and "v" not in keys["use"]
    said, keys = init("--target=ill", "--preset=open")
    assert "`v` has many different values" in said and "use" not in keys


def test_a_terminal_shows_text_values_and_asks_for_the_person(processes):
    write_addresses(processes.folder)
    processes.run("starling", "init", "federation", "--host=localhost", "--dataset=visits", "--sites=a")
    keyboard, terminal = pty.openpty()
    # A misspelt person and the right one; no to `unit`; the policy, the catalogue and the secret.
    os.write(keyboard, b"w\nv\nn\ny\nn\n\n")
    command = ["starling", "init", "site", "a.csv", "--invitation=a.invite"]
    options = {"cwd": processes.folder, "env": processes.environment, "timeout": PATIENCE}
    ended = subprocess.run(command, stdin=terminal, capture_output=True, text=True, **options)
    os.close(keyboard)
    os.close(terminal)
    assert "The columns are unit, crp, ill, v." in ended.stderr and "cardiology" in ended.stderr
    keys = tomllib.loads((processes.folder / "worker.toml").read_text())["data"]["visits"]
    assert (keys["person"], keys["use"]) == ("v", ["crp", "ill"])


def test_a_private_site_names_its_reasons_and_sends_noised_scores(processes):
    coordinator = Coordinator(processes, {})
    init_site(processes, "a", "--preset=private", f"--coordinator=http://{coordinator.address}")
    processes.start("a", "starling", "worker", "--config=a.toml")
    wait_until(lambda: processes.query("worker", "list"), "the worker")
    refusal = starling(processes, "run", "submit", coordinator.run_file(TRAINING)).stderr
    assert "privacy budget at `a`" in refusal and "starling init run DATA --epsilon E" in refusal
    variables = {"crp": {"range": [-4, 4]}, "unit": {"values": ["x", "y"]}}
    variables["ill"] = {"values": ["no", "yes"], "target": True}
    run = merged(
        TRAINING,
        {"data.variables": variables, "evaluation": {"federated": True, "details": True, "every": 2}},
        {"local.steps": 1, "privacy": privacy("dp_sgd", clip_norm=1.0, noise_multiplier=None, run_epsilon=0.3)},
    )
    unlisted = coordinator.run_file(merged(run, {"data.variables.contact.values": ["x", "y"]}))
    checked = starling(processes, "run", "check", unlisted, "--sites").stdout
    assert "column `contact` as an input, which this site's `use` does not allow" in checked
    submitted = coordinator.submit(run)
    wait_until(lambda: processes.query("worker", "pending", "--config=a.toml"), "the request")
    assert "`unit`: 480 of 480 values are not among" in processes.run(
        "starling", "worker", "pending", "--config=a.toml"
    )
    approve(processes, "a")
    # With this ε, the noise hides the wrong codes from the survey, so the run does not stop.
    assert processes.wait_for_state(submitted, "finished")["metrics"][-1]["evaluation"]["noised"]
    assert "100 % of the cells of unit" in starling(processes, "worker", "results", submitted, "--config=a.toml").stderr


def test_a_declared_column_that_a_site_does_not_list_is_refused_by_name(processes):
    table = {"kind": "table", "path": write_visits(processes.folder, "a"), "use": ["crp", "ill"]}
    coordinator = Coordinator(processes, {"a": {"data.visits": table}})
    run = merged(TRAINING, {"data.variables": {"ill": {"target": True}, "crp": {"range": [-9, 9]}}})
    assert coordinator.run(run).error is None
    unlisted = coordinator.run_file(merged(run, {"data.variables.unit.values": ["cardiology", "surgery"]}))
    assert "`unit`, which this site's `use` does not" in starling(processes, "run", "check", unlisted, "--sites").stdout


def test_a_second_budget_for_one_table_is_reported(processes):
    assert "second one" not in init_site(processes, "a", "--preset=private")[1]
    assert "second one" not in init_site(processes, "a", "--preset=private", "--force")[1]
    assert "second one" not in init_site(processes, "b", "--preset=private")[1]
    said = processes.run("starling", "init", "site", "a.csv", "--target=ill", "--name=c", "--preset=private")
    assert "already have the privacy budget `visits`" in said and "a.toml" in said


def test_without_a_preset_the_site_gets_consortium(processes):
    config, output = init_site(processes, "a")
    assert config["policy"] == init_site(processes, "b", "--preset=consortium")[0]["policy"]
    assert config["data"]["visits"]["person"] == "patient_id" and "consortium" in output


@pytest.mark.parametrize("preset", ["open", "consortium", "private"])
def test_workers_and_peers_get_the_same_policy_and_doctor_reads_both(processes, preset):
    worker, _ = init_site(processes, "a", f"--preset={preset}")
    write_toml(processes.folder / "run.toml", merged(TRAINING, PEER_RUN))
    processes.run("starling", "peer", "init", "--name=a", "--data=visits=a.csv", f"--preset={preset}")
    peer = tomllib.loads((processes.folder / "peer.toml").read_text())
    assert peer["policy"].items() <= worker["policy"].items() and peer.get("budgets") == worker.get("budgets")
    assert (peer["policy"]["runs"] == "all", "budgets" in peer) == (preset == "open", preset == "private")
    assert peer["data"]["visits"]["person"] == "patient_id"
    assert "peer exposure of data `visits`" in starling(processes, "doctor", "--worker-config=peer.toml").stdout


@pytest.mark.parametrize(("epsilon", "delta", "level"), [(3.0, 1e-5, "ok"), (1000.0, 1e-5, "warn"), (3.0, 0.5, "warn")])
def test_doctor_warns_about_a_meaningless_budget(processes, epsilon, delta, level):
    config, _ = init_site(processes, "a", "--preset=private", "--coordinator=http://127.0.0.1:1")
    write_toml(processes.folder / "a.toml", merged(config, {"budgets.visits": {"epsilon": epsilon, "delta": delta}}))
    lines = starling(processes, "doctor", "--worker-config=a.toml").stdout.splitlines()
    assert next(line for line in lines if "exposure of data" in line).startswith(level)


def test_the_history_states_the_smallest_bin_that_left_the_site(processes):
    table = {"kind": "table", "path": write_visits(processes.folder, "a"), "label": "ill"}
    coordinator = Coordinator(processes, {"a": {"data.visits": table, "policy.score_histograms": True}})
    assert coordinator.run(merged(TRAINING, {"evaluation": {"federated": True, "details": True}})).error is None
    assert '"smallest bin of the scores":1' in processes.run(
        "starling", "worker", "history", "--json", "--config=a.toml"
    )
