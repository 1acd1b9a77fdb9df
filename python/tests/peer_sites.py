"""Long-lived peers that tests control through their owners' commands."""

import json
import sys

from harness.processes import PATIENCE, free_addresses, wait_until
from harness.settings import merged, write_toml
from harness.targets import starling

# Learns one number. It waits before each step while the file `hold` exists.
MEAN = """
import os, sys, time
import starling

class Mean(starling.Model):
    def open(self, options, seed, threads):
        return [starling.Tensor("mean", (int(sys.argv[3]),))]
    def examples(self, client):
        return 10, 0
    def bind(self, parts):
        self.w, self.g = parts["weights"].cast("f"), parts["gradient"].cast("f")
    def initial(self, seed):
        self.w[0] = 0.0
    def batches(self, client, batches, seed):
        pass
    def gradient(self, batch, again):
        time.sleep(float(sys.argv[2]))
        while os.path.exists("hold"):
            time.sleep(0.02)
        self.g[0] = self.w[0] - float(sys.argv[1])
        return self.g[0] ** 2 / 2

starling.work(Mean())
"""


def mean_site(value, seconds=0.0, parameters=1):
    return {"model.m.command": [sys.executable, "-c", MEAN, str(value), str(seconds), str(parameters)]}


class Sites:
    """Peers whose configurations are `NAME/peer.toml`."""

    def __init__(self, processes):
        self.processes, self.folder, self.peers = processes, processes.folder, {}

    def create(self, run, sites):
        """Writes `run.toml`, and a certificate and a configuration for each site."""
        write_toml(self.folder / "run.toml", run)
        self.processes.run("starling", "ca", "init", "--dir", "ca")
        self.addresses = dict(zip(sites, free_addresses(len(sites)), strict=True))
        for name, keys in sites.items():
            self.processes.run("starling", "ca", "peer", "--dir", "ca", "--name", name, "--to", f"{name}.pem")
            own = {"name": name, "run": "run.toml", "identity": f"{name}.pem", "state_dir": name, "threads": 1}
            network = {"listen": self.addresses[name], "bootstrap": list(self.addresses.values())[:2]}
            (self.folder / name).mkdir()
            write_toml(self.folder / name / "peer.toml", merged(own, network, keys))

    def start(self, names, *flags):
        for name in names:
            self.peers[name] = self.processes.start(name, "starling", "peer", "--config", f"{name}/peer.toml", *flags)

    def exit_codes(self, names):
        return {self.peers[name].wait(PATIENCE) for name in names}

    def owner(self, name, *command):
        """Runs a command as a site's owner."""
        return starling(self.processes, *command, "--config", f"{name}/peer.toml")

    def records(self, name, *command):
        return [json.loads(line) for line in self.owner(name, *command, "--json").stdout.splitlines()]

    def status(self, name, condition=bool):
        """Returns the first status that meets the condition."""
        seen = []

        def is_met():
            assert not self.processes.has_exited(name)
            seen[:] = self.records(name, "peer", "status")
            return seen and condition(seen[0])

        wait_until(is_met, lambda: f"a change of {seen}")
        return seen[0]

    def says(self, name, text, where="blockers"):
        return self.status(name, lambda status: any(text in line for line in status[where]))

    def result(self, name, run="r"):
        return self.status(name, lambda status: status["run"] == run and (status["result"] or {}).get("pooled"))[
            "result"
        ]

    def decide(self, name, verb="approve"):
        wait_until(lambda: self.records(name, "worker", "pending"), f"a request at {name}")
        (request,) = self.records(name, "worker", "pending")
        assert self.owner(name, "worker", verb, request["id"]).returncode == 0

    def model(self, names, run="r"):
        """Checks that the sites export the same file, and returns its path."""
        for name in names:
            ended = self.owner(name, "worker", "export", run, "--to", f"{name}.safetensors", "--force")
            assert ended.returncode == 0, ended.stderr
        assert len({(self.folder / f"{name}.safetensors").read_bytes() for name in names}) == 1
        return self.folder / f"{name}.safetensors"
