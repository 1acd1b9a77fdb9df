"""Federations whose logs cannot be written, and whose coordinator, worker or peer runs out of disk space."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.paths import TESTS
from harness.peer_sites import PeerSites, mean_site
from harness.processes import PATIENCE, free_addresses, wait_until
from harness.settings import merged, write_toml
from peers.test_peer_sites import RUN as PEER_RUN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs mount namespaces and /dev/full")

DATA = {"digits": {"kind": "digits", "train": 60, "test": 20}}
RUN = {
    "name": "r",
    "rounds": 2,
    "model": {"kind": "linear"},
    "data": {"name": "digits"},
    "cohort": {"min_workers": 3},
    "secure": {},
}
ANALYSIS = {**merged(RUN, {"rounds": None, "model": None, "data.name": "ward"}), "analysis": {"kind": "describe"}}


@pytest.fixture
def small_disk(tmp_path):
    """A tmpfs in the mount namespace of a child process, which ends when its input is closed."""
    point = tmp_path / "disk"
    point.mkdir()
    command = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=16m tmpfs "$0" && echo && exec cat', point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        if not owner.stdout.readline():
            pytest.skip("needs user namespaces")
        yield Path(f"/proc/{owner.pid}/root{point}")


@pytest.fixture
def processes(processes):
    processes.environment["STARLING_COORDINATOR"] = f"http://{free_addresses(1)[0]}"
    return processes


def start_without_log(processes, name, role, config, *flags):
    file = write_toml(processes.folder / f"{name}.toml", config)
    processes.start(name, "sh", "-c", 'exec starling "$@" 2> /dev/full', "sh", role, "--config", file, *flags)


def start_coordinator(processes, disk, data):
    listen = processes.environment["STARLING_COORDINATOR"].removeprefix("http://")
    config = {"listen": listen, "plaintext": True, "data_dir": disk / "data", "data": data}
    address = processes.folder / "address"
    address.unlink(missing_ok=True)
    start_without_log(processes, "coordinator", "coordinator", config, "--address-file", address)
    wait_until(lambda: address.exists() or processes.has_exited("coordinator"), "the coordinator")


def start_workers(processes, disk_of_a=Path(), **keys):
    secure = {"secret": processes.new_secret()}
    common = {"coordinator": processes.environment["STARLING_COORDINATOR"], "data": DATA, "secure": secure, **keys}
    for name in "abc":
        state = disk_of_a / name if name == "a" else name
        start_without_log(processes, name, "worker", {"name": name, "state_dir": state, **common})


def submit(processes, *flags, run=RUN):
    processes.run("starling", "run", "submit", write_toml(processes.folder / "run.toml", run), *flags)


def fill(disk):
    with pytest.raises(OSError, match="No space"):
        (disk / "filler").write_bytes(bytes(16 << 20))


def check_warning_and_recovery(processes, disk):
    watchers = {
        "command": processes.start("command", "starling", "run", "watch", "r-1"),
        "client": processes.start("client", sys.executable, "-c", "import starling; starling.Client().watch('r-1')"),
    }
    for name in watchers:
        processes.wait_for("warning: the coordinator's disk is full", name)
    (disk / "filler").unlink()
    assert [watcher.wait(PATIENCE) for watcher in watchers.values()] == [0, 0]
    submit(processes, "--watch")
    assert processes.show("r-1")["model_digest"] == processes.show("r-2")["model_digest"] != ""


def test_a_masked_round_reports_a_full_disk_and_resumes(processes, small_disk):
    start_coordinator(processes, small_disk, DATA)
    submit(processes)
    fill(small_disk)
    start_workers(processes)
    check_warning_and_recovery(processes, small_disk)


def test_a_run_says_why_its_model_cannot_be_built_and_resumes(processes, small_disk):
    start_coordinator(processes, small_disk, {})
    submit(processes)
    start_workers(processes)
    wait_until(lambda: processes.show("r-1").get("alerts"), "an alert")
    assert "does not know the data set `digits`" in processes.show("r-1")["reason"]
    processes.kill("coordinator")
    fill(small_disk)
    start_coordinator(processes, small_disk, DATA)
    check_warning_and_recovery(processes, small_disk)
    assert not processes.show("r-1").get("alerts")


def test_the_alert_about_a_worker_names_its_full_disk(processes, small_disk):
    start_coordinator(processes, processes.folder, DATA)
    url = processes.environment["STARLING_COORDINATOR"]
    start_without_log(
        processes, "a", "worker", {"name": "a", "state_dir": small_disk / "a", "coordinator": url, "data": DATA}
    )
    wait_until(lambda: processes.run("starling", "worker", "list", "--json"), "the worker")
    fill(small_disk)
    submit(processes, run=merged(RUN, {"secure": None, "cohort": None}))
    wait_until(lambda: processes.show("r-1").get("alerts"), "an alert")
    alert = processes.show("r-1")["alerts"][0]
    assert "its disk is full" in alert["detail"] and "continues by itself" in alert["remedy"]
    (small_disk / "filler").unlink()
    processes.run("starling", "run", "watch", "r-1")


@pytest.mark.parametrize("run", [RUN, ANALYSIS], ids=["training", "analysis"])
def test_a_masked_run_waits_for_a_site_until_its_disk_has_space(processes, small_disk, run):
    start_coordinator(processes, processes.folder, DATA)
    rows = "".join(f"{row * 37 % 100},{int(row % 3 == 0)}\n" for row in range(200))
    (processes.folder / "ward.csv").write_text(f"crp,ill\n{rows}")
    data = {**DATA, "ward": {"kind": "table", "path": "ward.csv"}}
    start_workers(processes, small_disk, data=data, policy={"analyses": ["describe"], "min_records": 1})
    wait_until(lambda: len(processes.query("worker", "list")) == 3, "the workers")
    fill(small_disk)
    submit(processes, run=run)
    wait_until(lambda: "space" in str(processes.show("r-1")), lambda: f"a cause in {processes.show('r-1')}")
    (small_disk / "filler").unlink()
    processes.run("starling", "run", "watch", "r-1")
    submit(processes, "--watch", run=run)
    assert processes.show("r-1")["model_digest"] == processes.show("r-2")["model_digest"] != ""


def test_a_peer_continues_once_its_disk_has_space(processes, small_disk):
    sites = PeerSites(processes)
    keys = {"a": {**mean_site(10, 0.02), "state_dir": str(small_disk / "a")}, "b": mean_site(20, 0.02)}
    sites.create(merged(PEER_RUN, {"topology.nodes": 2, "rounds": 40}), keys)
    sites.start("ab", "--until-done")
    wait_until((small_disk / "a" / "metrics.jsonl").exists, "the first round")
    fill(small_disk)
    processes.wait_for("the disk is full", "a")
    assert "disk is full" in sites.owner("a", "peer", "status").stderr
    (small_disk / "filler").unlink()
    assert sites.exit_codes("ab") == {0}


LOGGING_MODEL = """
import os, sys
import starling
from starling.numpy import NumPy
from training.test_numpy import Mean

class Logging(Mean):
    def fit(self, *arguments):
        print("training", file=sys.stderr)
        return super().fit(*arguments)

os.dup2(os.open("/dev/full", os.O_WRONLY), 2)
model = NumPy(lambda options: Logging(2, options))
starling.work(model, name="a", coordinator=os.environ["STARLING_COORDINATOR"])
"""


def test_a_python_worker_trains_without_a_log(processes):
    start_coordinator(processes, processes.folder, {})
    path = os.pathsep.join([str(TESTS), os.environ["PYTHONPATH"]])
    processes.start("a", sys.executable, "-c", LOGGING_MODEL, PYTHONPATH=path)
    submit(processes, run={"name": "r", "rounds": 2, "model": {"kind": "custom", "name": "mean"}})
    wait_until(lambda: processes.has_exited("a") or processes.show("r-1")["state"] == "finished", "the run")
    assert not processes.has_exited("a")
