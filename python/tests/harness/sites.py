"""A coordinator and sites that a test can stop, restore, upgrade and move to another address."""

import json
import os
import shutil
import signal
from collections.abc import Collection
from pathlib import Path

import pytest

from harness.processes import Processes, wait_until
from harness.settings import Settings, merged, write_toml
from harness.targets import json_lines, starling

RELEASED = os.getenv("STARLING_RELEASED_PROGRAM", "")
NEEDS_RELEASE = pytest.mark.skipif(not RELEASED, reason="set STARLING_RELEASED_PROGRAM to the last release's binary")


class Sites:
    """The processes whose names are in `released` run the last release."""

    def __init__(self, processes: Processes, released: Collection[str] = (), relay: bool = False) -> None:
        self.processes, self.folder, self.released = processes, processes.folder, set(released)
        self._has_relay = relay
        self.serve()

    def serve(self, address: str = "127.0.0.1:0") -> None:
        """Starts the coordinator, and the relay if there is one."""
        self.address = self._serve("coordinator", {"listen": address})
        self._url = self.processes.environment["STARLING_COORDINATOR"] = f"http://{self.address}"
        if self._has_relay:
            keys = {"listen": "127.0.0.1:0", "name": "relay", "coordinator": self._url}
            self._url = f"http://{self._serve('relay', keys)}"

    def _start(self, name: str, role: str, keys: Settings, *flags: object) -> None:
        config = write_toml(self.folder / f"{name}.toml", keys)
        self.processes.start(name, RELEASED if name in self.released else "starling", role, "--config", config, *flags)

    def _serve(self, role: str, keys: Settings) -> str:
        file: Path = self.folder / f"{role}.address"
        file.unlink(missing_ok=True)
        self._start(role, role, {"plaintext": True, "data_dir": role, **keys}, "--address-file", file)
        wait_until(lambda: self.processes.has_exited(role) or (file.exists() and file.read_text()), f"the {role}")
        return file.read_text().strip()

    def start(self, names: Collection[str], keys: Settings) -> None:
        """Starts workers and waits until they are connected. Each one's table is `NAME.csv`."""
        prefix = "relay." if self._has_relay else ""
        for name in names:
            common = {"name": prefix + name, "coordinator": self._url, "state_dir": name, "threads": 1, "device": "cpu"}
            if not (self.folder / f"{name}.csv").exists():
                self.write_table(name)
            self._start(name, "worker", merged(common, {"data.ward": {"kind": "table", "path": f"{name}.csv"}}, keys))

        def are_connected() -> bool:
            assert not any(map(self.processes.has_exited, names))
            connected = {worker["name"] for worker in self.query("worker", "list") if worker["connected"]}
            return connected >= {prefix + name for name in names}

        wait_until(are_connected, "the workers")

    def write_table(self, name: str, header: str = "crp,ill", rows: int = 200, extra: str = "") -> None:
        """Writes a site's table, with `extra` after its rows."""
        lines = "".join(f"{row * 37 % 100},{int(row % 3 == 0)}\n" for row in range(rows))
        (self.folder / f"{name}.csv").write_text(f"{header}\n{lines}{extra}")

    def stop(self, *names: str) -> None:
        """Shuts processes down cleanly."""
        for name in names:
            self.processes.send_signal(name, signal.SIGTERM)
        wait_until(lambda: all(map(self.processes.has_exited, names)), "the shutdown")

    def restore(self, address: str = "127.0.0.1:0") -> None:
        """Replaces the coordinator by one that starts from a copy of the folder `backup`."""
        for role in ["coordinator", "relay"] if self._has_relay else ["coordinator"]:
            self.processes.kill(role)
        shutil.rmtree(self.folder / "coordinator")
        shutil.copytree(self.folder / "backup", self.folder / "coordinator")
        self.serve(address)

    def query(self, *arguments: object) -> list[Settings]:
        """Returns the JSON output of a command that must succeed."""
        return list(map(json.loads, self.processes.run("starling", *arguments, "--json").splitlines()))

    def run_file(self, run: Settings) -> Path:
        """Writes a run file."""
        return write_toml(self.folder / "run.toml", run)

    def submit(self, run: Settings) -> str:
        """Returns the id of a new run."""
        return str(self.query("run", "submit", self.run_file(run))[0]["id"])

    def expect(self, run: str, state: str) -> Settings:
        """Waits until a run ends or pauses, checks its state and returns its details."""
        wait_until(lambda: self.query("run", "show", run)[0]["state"] not in ("waiting", "running"), run)
        shown = self.query("run", "show", run)[0]
        assert shown["state"] == state, shown["reason"]
        return shown

    def releases(self) -> int:
        """Counts the releases in the coordinator's ledgers."""
        return sum(ledger["releases"] for ledger in self.query("privacy", "ledger", "show"))

    def charges(self, name: str) -> int:
        """Counts the rounds in a site's ledger."""
        return sum(line["entry"] == "released" for line in json_lines(self.folder / name / "ledger/ward.jsonl"))

    def reconciliation(self) -> Settings:
        """Returns what the ledgers wait for."""
        ended = starling(self.processes, "privacy", "ledger", "reconcile", "--json")
        status: Settings = json.loads(ended.stdout)
        assert ended.returncode == (75 if status["pending"] else 0)
        return status


_CRP = {"name": "crp", "kind": "number", "range": [0, 100]}
_ILL = {"name": "ill", "kind": "category", "values": ["0", "1"]}
SUMMARY: Settings = {
    "name": "r",
    "analysis": {"kind": "describe"},
    "data": {"name": "ward", "schema": {"version": 1, "kind": "table", "columns": [_CRP, _ILL]}},
    "privacy": {"noise_multiplier": 2.0, "delta": 1e-5},
}
TRAINING: Settings = {
    "name": "r",
    "rounds": 3,
    "model": {"kind": "linear"},
    "data": {"name": "ward", "schema": {"version": 1, "kind": "table", "columns": [_CRP], "label": _ILL}},
    "local": {"steps": 1, "batch": 16},
}
BUDGETED: Settings = {"budgets.ward": {"epsilon": 3.0, "delta": 1e-5}, "policy.analyses": ["describe", "trees"]}
