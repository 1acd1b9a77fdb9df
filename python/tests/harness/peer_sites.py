"""Long-lived peers that tests control through their owners' commands."""

import json
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from harness.processes import PATIENCE, Processes, free_addresses, wait_until
from harness.settings import Settings, open_site, write_toml
from harness.targets import peer_config, starling

# Learns one number. It waits before each step while the file `hold` exists, and its third step may have a fault.
MEAN = """
import itertools, os, sys, time
import starling

steps = itertools.count(1)

class Mean(starling.Model):
    def open(self, options, seed, threads):
        return [starling.Tensor("mean", (int(sys.argv[3]),))]
    def examples(self, client):
        return int(open(sys.argv[5]).read()) if sys.argv[5] else 10, 0
    def bind(self, parts):
        self.w, self.g = parts["weights"].cast("f"), parts["gradient"].cast("f")
    def initial(self, seed):
        self.w[0] = 0.0
    def batches(self, client, batches, seed):
        pass
    def gradient(self, batch, again):
        time.sleep(float(sys.argv[2]))
        fault = sys.argv[4] if not os.path.exists("failed") and next(steps) == 3 else ""
        if fault == "raise":
            open("failed", "w").close()
            raise OSError("the share is offline")
        parent = os.getppid()
        while os.path.exists("hold") or (fault == "hang" and os.getppid() == parent):
            time.sleep(0.02)
        self.g[0] = self.w[0] - float(sys.argv[1])
        return self.g[0] ** 2 / 2

starling.work(Mean())
"""


def mean_site(value: float, seconds: float = 0.0, parameters: int = 1, fault: str = "", rows: str = "") -> Settings:
    """Returns the settings of a site whose model learns `value`, and takes `seconds` per step.

    `fault` is `raise` or `hang`, and the file `rows` holds the site's number of examples.
    """
    return {"model.m.command": [sys.executable, "-c", MEAN, str(value), str(seconds), str(parameters), fault, rows]}


class PeerSites:
    """Peers whose configurations are `NAME/peer.toml`."""

    def __init__(self, processes: Processes) -> None:
        self.processes, self.folder = processes, processes.folder
        self.peers: dict[str, subprocess.Popen[bytes]] = {}

    def create(self, run: Settings, sites: dict[str, Settings]) -> None:
        """Writes `run.toml`, and a certificate and a configuration for each site."""
        write_toml(self.folder / "run.toml", run)
        self.processes.create_authority(*sites)
        self.addresses = dict(zip(sites, free_addresses(len(sites)), strict=True))
        for name, keys in sites.items():
            network = {"listen": self.addresses[name], "bootstrap": list(self.addresses.values())[:2]}
            (self.folder / name).mkdir()
            config = peer_config(name, network, keys)
            write_toml(self.folder / name / "peer.toml", config if "policy" in config else open_site("peer", config))

    def start(self, names: Iterable[str], *flags: object) -> None:
        """Starts peers without waiting for them."""
        for name in names:
            self.peers[name] = self.processes.start(name, "starling", "peer", "--config", f"{name}/peer.toml", *flags)

    def exit_codes(self, names: Iterable[str]) -> set[int]:
        """Waits for peers to exit."""
        return {self.peers[name].wait(PATIENCE) for name in names}

    def owner(self, name: str, *command: object) -> subprocess.CompletedProcess[str]:
        """Runs a command as a site's owner."""
        return starling(self.processes, *command, "--config", f"{name}/peer.toml")

    def records(self, name: str, *command: object) -> list[Settings]:
        """Returns the JSON lines of an owner's command, which may fail."""
        return [json.loads(line) for line in self.owner(name, *command, "--json").stdout.splitlines()]

    def status(self, name: str, condition: Callable[[Settings], object] = bool) -> Settings:
        """Returns the first status that meets the condition."""
        seen: list[Settings] = []

        def is_met() -> object:
            assert not self.processes.has_exited(name)
            seen[:] = self.records(name, "peer", "status")
            return seen and condition(seen[0])

        wait_until(is_met, lambda: f"a change of {seen}")
        return seen[0]

    def says(self, name: str, text: str, where: str = "blockers") -> Settings:
        """Returns the first status whose list `where` mentions a text."""
        return self.status(name, lambda status: any(text in line for line in status[where]))

    def result(self, name: str, run: str = "r") -> Settings:
        """Waits for a run's result with its pooled metrics."""
        status = self.status(name, lambda status: status["run"] == run and (status["result"] or {}).get("pooled"))
        return dict(status["result"])

    def decide(self, name: str, verb: str = "approve") -> None:
        """Waits for a site's one pending request, and answers it."""
        wait_until(lambda: self.records(name, "worker", "pending"), f"a request at {name}")
        (request,) = self.records(name, "worker", "pending")
        assert self.owner(name, "worker", verb, request["id"]).returncode == 0

    def model(self, names: Collection[str], run: str = "r") -> Path:
        """Checks that the sites export the same file, and returns its path."""
        for name in names:
            ended = self.owner(name, "worker", "export", run, "--to", f"{name}.safetensors", "--force")
            assert ended.returncode == 0, ended.stderr
        assert len({(self.folder / f"{name}.safetensors").read_bytes() for name in names}) == 1
        return self.folder / f"{name}.safetensors"
