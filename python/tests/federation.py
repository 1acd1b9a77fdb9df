"""Federations of real processes on loopback, for tests."""

import json
import os
import sys

import pytest

from harness.processes import Processes, wait_until

NIGHTLY = pytest.mark.skipif(os.getenv("STARLING_NIGHTLY") != "1", reason="trains for long; set STARLING_NIGHTLY=1")


class Federation(Processes):
    """A coordinator and its workers."""

    def __init__(self, folder, program, *, is_open=True):
        """With `is_open`, the coordinator accepts workers without certificates."""
        super().__init__(folder, program)
        self._is_open = is_open
        if not is_open:
            self.run("starling", "ca", "init", "--dir", "ca")
            self.environment["STARLING_IDENTITY"] = "ca/operator.pem"
        entry = "plaintext = true" if is_open else "[tls]\nauthority = 'ca/authority.pem'"
        config = folder / "coordinator.toml"
        config.write_text(f"listen = '127.0.0.1:0'\n{entry}\n")
        page = ["--page", "127.0.0.1:0", "--page-address-file", "page"]
        self.start("coordinator", "starling", "coordinator", "--config", config, "--address-file", "address", *page)
        address = self._address("address")
        config.write_text(changed(config.read_text(), "127.0.0.1:0", address))  # Keeps the address after a restart.
        self.url = f"{'http' if is_open else 'https'}://{address}"
        self.page = f"http://{self._address('page')}"
        self.environment["STARLING_COORDINATOR"] = self.url

    def _address(self, name):
        """Address that the coordinator writes to a file."""
        file = self.folder / name
        wait_until(lambda: file.exists() and file.read_text().strip(), f"the coordinator's {name}")
        return file.read_text().strip()

    def work(self, name, script, python=sys.executable):
        """Starts a worker with a custom model: `python SCRIPT NAME COORDINATOR`."""
        # One file per worker, because rewriting a shared file could empty it while another worker reads it.
        file = self.folder / f"{name}.py"
        file.write_text(script)
        token = {} if self._is_open else {"STARLING__TOKEN": self.run("starling", "token", "create", "--name", name)}
        return self.start(name, python, file, name, self.url, **token)

    def serve(self, name, script, keys=""):
        """Starts a worker daemon that starts the script. `keys` is appended to its configuration."""
        (self.folder / f"{name}.py").write_text(script)
        command = json.dumps([sys.executable, f"{name}.py"])
        config = f"name = '{name}'\ncoordinator = '{self.url}'\nstate_dir = '{name}'\n{keys}\n"
        (self.folder / f"{name}.toml").write_text(f"{config}[model.own]\ncommand = {command}\n")
        return self.start(name, "starling", "worker", "--config", f"{name}.toml")

    def submit(self, run, *flags):
        """Submits a run and returns its name."""
        (self.folder / "run.toml").write_text(run)
        told = self.run("starling", "run", "submit", "run.toml", "--json", *flags)
        return json.loads(told.splitlines()[0])["id"]

    def train(self, run, *flags):
        """Submits a run, waits for it to finish, and returns its name and its last round's metrics."""
        name = self.submit(run, *flags)
        return name, self.last_metrics(name)

    def last_metrics(self, name):
        """Waits for a run to finish and returns its last round's metrics."""
        self.run("starling", "run", "watch", name)
        return json.loads(self.run("starling", "run", "show", name, "--json"))["metrics"][-1]

    def wait_for_nobody(self):
        """Waits until only the coordinator is still running."""
        wait_until(
            lambda: self.alive().keys() <= {self._started["coordinator"].pid}, lambda: f"the end of {self.alive()}"
        )


def changed(text, old, new):
    """Replaces `old`, which must occur in the text, with `new`."""
    assert old in text
    return text.replace(old, new)


def run_file(rounds, lr, batch=50, workers=2):
    """Returns a run file for workers with a custom model."""
    return f"""
name = "own"
rounds = {rounds}
model = {{ kind = "external", name = "own" }}
local = {{ lr = {lr}, batch = {batch}, epochs = 2 }}
cohort = {{ min_workers = {workers} }}
evaluation = {{ federated = true }}
"""
