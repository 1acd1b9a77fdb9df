"""Data that any release stored opens whole. `harness/stored_data` records the fixtures."""

import re
from functools import partial

import pytest

from harness import postgresql
from harness.marks import NIGHTLY
from harness.processes import FAKETIME
from harness.settings import merged
from harness.stored_data import SCENARIOS, archive, federation, records
from harness.stored_data.comparison import differences
from harness.stored_data.deployment import RELEASES, REOPENED_AT, Deployment, is_since

pytestmark = [pytest.mark.long, pytest.mark.skipif(FAKETIME is None, reason="needs faketime")]

FIXTURES = [
    (release, name)
    for release in RELEASES
    for name, scenario in SCENARIOS.items()
    if is_since(release, scenario.first_release)
]
#: The nightly tier opens these slow fixtures. The merge tier has the same scenario from an earlier and a later release.
SIMILAR = [("8af0c3c3", "peers"), ("e83ad368", "peers"), ("f3fcdd5c", "peers"), ("f3fcdd5c", "shared-store")]

#: Values that the binary computes when it reads, and that have changed on purpose. Never add a stored value.
COMPUTED = [
    # The description of a request for approval is generated from its run file, which is compared.
    r"/files/requests/\d+/(reads|sends|trains)\b",
    # After a restore, a private run reports that it waits for the sites' ledgers instead of for the operator.
    r"/backup/.*/reason: is 'a backup was restored, .* but was 'paused by an operator'",
]


def unpack(processes, release, scenario, damage=None):
    if scenario == "shared-store" and not postgresql.find_programs():
        pytest.skip("needs the PostgreSQL server programs")
    files, expected = archive.read(archive.fixture_path(release, scenario))
    if damage:
        pattern, change = damage
        names = [name for name in files if re.fullmatch(pattern, name)]
        changed = {name: change(files[name]) for name in names}
        assert any(changed[name] != files[name] for name in names)
        files = {name: content for name, content in (files | changed).items() if content is not None}
    archive.place(files, processes.folder)
    return Deployment(processes, release, REOPENED_AT), expected


def assert_whole(expected, actual):
    found = [line for line in differences(expected, actual) if not any(re.match(known, line) for known in COMPUTED)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("release", "scenario"), [pytest.param(*fixture, marks=[NIGHTLY] * (fixture in SIMILAR)) for fixture in FIXTURES]
)
def test_stored_data_opens_whole(processes, release, scenario):
    deployment, expected = unpack(processes, release, scenario)
    assert_whole(expected, SCENARIOS[scenario].reopen(deployment))


def test_each_archive_is_opened():
    assert set(archive.FIXTURES.glob("*/*")) == {archive.fixture_path(*fixture) for fixture in FIXTURES}


@pytest.mark.parametrize("release", ["e83ad368", RELEASES[-1]])
def test_an_old_backup_is_reconciled_with_the_sites_ledgers(processes, release):
    deployment, expected = unpack(processes, release, "federation")
    (before,), (after,) = expected["backup"]["ledgers"], expected["store"]["ledgers"]
    assert before["releases"] < after["releases"]
    deployment.start_coordinator("--data-dir", "backup")
    file = deployment.write("run.toml", merged(federation.private_run(deployment), {"name": "new"}))
    refused = deployment.attempt("run", "submit", file)
    assert refused.returncode and "a backup was restored" in refused.stderr
    federation.start_workers(deployment)
    reconcile = partial(deployment.attempt, "privacy", "ledger", "reconcile")
    if release == "e83ad368":
        # Its workers saved their rounds with a delay, so their reports cannot show that the ledger is complete.
        doubt = "may not have saved the last rounds of `after-backup-"
        deployment.wait(lambda: reconcile().stdout.count(doubt) == 3, "the sites' reports")
        assert reconcile().returncode and deployment.attempt("run", "submit", file).returncode
        assert reconcile("--override", "the sites' ledgers were checked").returncode == 0
    deployment.wait(lambda: reconcile().returncode == 0, "the sites' reports")
    (ledger,) = deployment.query("privacy", "ledger", "show")
    assert_whole({key: after[key] for key in ("releases", "epsilon")}, ledger)


def test_a_run_waits_for_a_site_that_has_not_connected_since_the_upgrade(processes):
    deployment, expected = unpack(processes, RELEASES[-1], "federation")
    deployment.start_coordinator()
    deployment.stop()
    deployment.start_coordinator()
    (run,) = [run["id"] for run in deployment.query("run", "list") if run["name"] == "scaffold"]
    for site in "north", "east":
        deployment.start(site, "worker", "--config", f"{site}.toml")
    deployment.run("run", "resume", run)
    deployment.wait(lambda: "waiting for the upgrade of south;" in deployment.show(run)["reason"], "the wait")
    deployment.start("south", "worker", "--config", "south.toml")
    assert deployment.finish(run)["model_digest"] == expected["resumed"]["scaffold"]["model_digest"]


def test_a_run_from_before_projects_belongs_to_default_and_can_be_copied(processes):
    deployment, expected = unpack(processes, "8af0c3c3", "federation")
    deployment.start_coordinator()
    assert {run["project"] for run in deployment.query("run", "list")} == {"default"}
    federation.start_workers(deployment)
    copy = deployment.query("run", "copy", "finished-1")[0]["id"]
    assert deployment.finish(copy)["model_digest"] == expected["store"]["runs"]["finished-1"]["details"]["model_digest"]


def test_a_site_warns_of_the_analyses_before_its_upgrade(processes):
    deployment, _ = unpack(processes, "f3fcdd5c", "federation")
    deployment.start_coordinator()
    federation.start_workers(deployment)
    run = federation.submit(deployment, "fewer-rows", merged(federation.GLM, {"data.where": ["a > -1.5"]}))
    deployment.finish(run)
    history = deployment.query("worker", "history", "--config", "north.toml", "--run", run)
    notes = [note for entry in history for note in entry["notes"]]
    assert any("before its upgrade" in note and "`trees-4`" in note for note in notes), notes


def delete(content):
    return None


def drop_last_line(content):
    return b"".join(content.splitlines(keepends=True)[:-1])


def flip_last_bit(content):
    return content[:-1] + bytes([content[-1] ^ 1])


def replace(old, new):
    return lambda content: content.replace(old, new)


def read_files(deployment):
    return {"files": federation.read_files(deployment)}


def read_store(deployment):
    return {"store": federation.read_store(deployment)}


def resume_scaffold(deployment):
    deployment.start_coordinator()
    federation.start_workers(deployment)
    deployment.run("run", "resume", "scaffold-8")
    return {"resumed": {"scaffold": records.outcome(deployment, "scaffold-8", "north.toml")}}


def assert_noticed(processes, scenario, pattern, change, message, read=None):
    deployment, expected = unpack(processes, "297b5d05", scenario, (pattern, change))
    with pytest.raises(AssertionError, match=message):
        actual = (read or SCENARIOS[scenario].reopen)(deployment)
        assert_whole({key: expected[key] for key in actual}, actual)


#: The files to change, the change, the expected failure, and the part of the scenario that reads those files.
DAMAGE = {
    "model": (r"network\.safetensors", flip_last_bit, "/files/predictions/network", read_files),
    "disclosure": (r"east/disclosures\.jsonl", drop_last_line, "/east/history", read_files),
    "ledger": (r"east/ledger/.*\.jsonl", replace(b'multiplier":3.0', b'multiplier":3.1'), "/epsilon", read_files),
    "vectors": (r"coordinator/vectors/.*", flip_last_bit, "'export'.*exit code 65", read_store),
    "approval": (r"north/consent/decisions/scaffold-.*", delete, "approval of scaffold-8 is lost", resume_scaffold),
    "client-state": (r"east/runs/scaffold-.*", delete, "client state of scaffold-8 is lost", resume_scaffold),
    "labels": (r"open/east\.csv", replace(b"heart,yes", b"heart,no"), "/scaffold/model_digest: is '", resume_scaffold),
}


@pytest.mark.parametrize("name", DAMAGE)
def test_damage_to_a_federation_is_noticed(processes, name):
    assert_noticed(processes, "federation", *DAMAGE[name])


def test_a_simulation_that_starts_again_is_noticed(processes):
    assert_noticed(processes, "simulation", r"out/state/.*", delete, "/continued")


@NIGHTLY
def test_peers_that_start_again_are_noticed(processes):
    assert_noticed(processes, "peers", r"gossip/\w+/state/(.*/)?state", delete, "/gossip/metrics/north/rounds")


@NIGHTLY
@pytest.mark.parametrize(
    ("stored", "misread", "message"),
    [(b'"lr":0.05', b'"lr":0.06', "approval of scaffold-3 is lost"), (b"former", b"farmer", "'audit'.*exit code 65")],
    ids=["run-file", "audit-log"],
)
def test_a_misread_row_of_the_shared_store_is_noticed(processes, stored, misread, message):
    change = replace(stored.hex().encode(), misread.hex().encode())
    assert_noticed(processes, "shared-store", r"database\.sql", change, message)


def test_the_comparison_allows_only_new_fields():
    stored = {"a": [1, {"b": 0.5}], "c": None}
    assert not differences(stored, {"a": [1, {"b": 0.5, "new": 1}], "c": None})
    for changed in [1], [1, {"b": 0.5}, 2], [True, {"b": 0.5}], [1, {"b": 0.500001}], [1, {}], None:
        assert differences(stored, {"a": changed, "c": None})
    assert differences(stored, {"a": stored["a"]})
