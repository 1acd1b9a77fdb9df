"""A failure's code is sent from the site to JSON output and to Python, and reveals no more than its sentence."""

import json

import pytest

from harness.processes import wait_until
from harness.settings import merged
from harness.sites import BUDGETED, SUMMARY, TRAINING, Sites
from starling import Client, StarlingError
from starling.client import command_error

# A site admits a run only if its updates could use `policy.min_records` records.
RUN = merged(TRAINING, {"local.batch": 1000})


def first_decline(sites, run):
    wait_until(lambda: sites.processes.show(run)["declines"], "a decline")
    (decline,) = sites.processes.show(run)["declines"]
    return decline


def events_until_cancelled(sites, run):
    sites.query("run", "cancel", run)
    watched = sites.processes.attempt("starling", "run", "watch", run, "--json")
    return [json.loads(line) for line in watched.stdout.splitlines()]


@pytest.mark.parametrize("relay", [False, True])
def test_a_decline_has_the_same_cause_in_the_status_the_alert_and_the_log(processes, relay):
    sites = Sites(processes, relay=relay)
    sites.start("a", {"policy.min_records": 1000})
    run = sites.submit(RUN)
    cause = {"code": "too_few_records", "arguments": {"minimum": "1000", "counted": "training records"}}
    assert first_decline(sites, run)["cause"] == cause
    wait_until(lambda: sites.query("run", "list")[0]["alerts"], "the alert")
    for status in sites.query("run", "list")[0], processes.show(run):
        assert [alert.get("cause") for alert in status["alerts"] if alert["kind"] == "worker_excluded"] == [cause]
    events = [event for event in events_until_cancelled(sites, run) if event.get("cause") == cause]
    assert {event["event"] for event in events} == {"worker_declined", "alert"}


@pytest.mark.parametrize(
    ("rows", "keys", "code", "arguments"),
    [
        (20, {}, "unknown_class", ["class", "classes"]),
        (20, {"policy.min_records": 50}, "unknown_class", ["classes"]),
        (1, {}, "rare_class", ["column", "minimum"]),
        (20, {"describes_data": False}, "hidden", []),
    ],
    ids=["named", "higher minimum", "rare", "hidden"],
)
def test_a_site_selects_the_arguments_that_its_policy_allows(processes, rows, keys, code, arguments):
    sites = Sites(processes)
    sites.write_table("a", extra="7,ebola\n" * rows)
    sites.start("a", keys)
    run = sites.submit(RUN)
    decline = first_decline(sites, run)
    assert (decline["cause"]["code"], sorted(decline["cause"]["arguments"])) == (code, arguments)
    assert all(value in decline["detail"] for value in decline["cause"]["arguments"].values())
    output = json.dumps([processes.show(run), events_until_cancelled(sites, run)])
    assert ("ebola" in output) == ("class" in arguments)
    assert "line 2" not in output and "ebola" in processes.log("a")


def test_a_hidden_failure_has_its_own_code(processes):
    sites = Sites(processes)
    sites.start("a", {"describes_data": False, "policy.min_records": 1000})
    assert first_decline(sites, sites.submit(RUN))["cause"] == {"code": "hidden", "arguments": {}}


def test_the_cause_of_a_failed_run_reaches_python_after_a_restart(processes, monkeypatch):
    sites = Sites(processes)
    sites.start("a", merged(BUDGETED, {"budgets.ward.epsilon": 0.1}))
    run = sites.submit(SUMMARY)
    assert [decline["cause"]["code"] for decline in sites.expect(run, "failed")["declines"]] == ["policy_refused"]
    sites.stop("a", "coordinator")
    sites.serve()

    monkeypatch.setenv("PATH", processes.environment["PATH"])
    client = Client(f"http://{sites.address}")
    cause = {"code": "not_confirmed", "arguments": {}}
    assert client.show(run).cause == client.list_runs()[0].cause == cause
    watched = processes.attempt("starling", "run", "watch", run, "--json")
    events = [json.loads(line) for line in watched.stdout.splitlines()]
    codes = {event["event"]: event["cause"]["code"] for event in events if "cause" in event}
    assert codes == {"worker_declined": "policy_refused", "alert": "policy_refused", "failed": "not_confirmed"}
    assert command_error(watched.returncode, watched.stderr).cause == cause

    sites.query("run", "delete", run)
    with pytest.raises(StarlingError, match=r"^no run .* was deleted") as raised:
        client.show(run)
    assert (raised.value.exit_code, raised.value.cause) == (66, {"code": "run_deleted", "arguments": {}})


def test_an_error_without_json_has_no_cause():
    error = command_error(64, 'note: {"a": 1}\n{not JSON\nerror: no run `a`;\nknown runs: b\n')
    assert (str(error), error.exit_code, error.cause) == ("no run `a`;\nknown runs: b", 64, None)
