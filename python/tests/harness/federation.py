"""A coordinator and workers whose models are Python scripts."""

import json
import subprocess
import sys
from pathlib import Path

from harness.processes import Processes, wait_until
from harness.settings import Settings, write_toml


class Federation(Processes):
    """A coordinator with a dashboard, and its workers. Run files are TOML text."""

    def __init__(self, folder: Path, program: Path, *, is_open: bool = True) -> None:
        """With `is_open`, the coordinator accepts workers without certificates."""
        super().__init__(folder, program)
        self._is_open = is_open
        if not is_open:
            self.create_authority()
            self.environment["STARLING_IDENTITY"] = "ca/operator.pem"
        config: Settings = {"plaintext": True} if is_open else {"tls": {"authority": "ca/authority.pem"}}
        page = "--page", "127.0.0.1:0", "--page-address-file", "page"
        address = self.start_server("coordinator", "coordinator", config, *page)
        write_toml(folder / "coordinator.toml", {"listen": address, **config})  # Keeps the address after a restart.
        self.url = self.environment["STARLING_COORDINATOR"] = f"{'http' if is_open else 'https'}://{address}"
        self.page = f"http://{self.address('coordinator', 'page')}"

    def work(self, name: str, script: str, python: object = sys.executable) -> subprocess.Popen[bytes]:
        """Starts a worker with a custom model: `python SCRIPT NAME COORDINATOR`."""
        # One file per worker, because rewriting a shared file could empty it while another worker reads it.
        file = self.folder / f"{name}.py"
        file.write_text(script)
        token = {} if self._is_open else {"STARLING__TOKEN": self.run("starling", "token", "create", "--name", name)}
        return self.start(name, python, file, name, self.url, **token)

    def serve(self, name: str, script: str, keys: str = "") -> subprocess.Popen[bytes]:
        """Starts a worker daemon that starts the script. `keys` is appended to its configuration."""
        (self.folder / f"{name}.py").write_text(script)
        command = json.dumps([sys.executable, f"{name}.py"])
        config = f"name = '{name}'\ncoordinator = '{self.url}'\nstate_dir = '{name}'\n{keys}\n"
        (self.folder / f"{name}.toml").write_text(f"{config}[model.own]\ncommand = {command}\n")
        return self.start(name, "starling", "worker", "--config", f"{name}.toml")

    def submit(self, run: str, *flags: object) -> str:
        """Submits a run and returns its name."""
        (self.folder / "run.toml").write_text(run)
        return str(self.query("run", "submit", "run.toml", *flags)[0]["id"])

    def train(self, run: str, *flags: object) -> tuple[str, Settings]:
        """Submits a run, waits for it to finish, and returns its name and its last round's metrics."""
        name = self.submit(run, *flags)
        return name, self.last_metrics(name)

    def last_metrics(self, name: str) -> Settings:
        """Waits for a run to finish and returns its last round's metrics."""
        self.run("starling", "run", "watch", name)
        return dict(self.show(name)["metrics"][-1])

    def wait_for_nobody(self) -> None:
        """Waits until only the coordinator is still running."""
        wait_until(
            lambda: self.alive().keys() <= {self._started["coordinator"].pid}, lambda: f"the end of {self.alive()}"
        )


def changed(text: str, old: str, new: str) -> str:
    """Replaces `old`, which must occur in the text, with `new`."""
    assert old in text
    return text.replace(old, new)


def run_file(rounds: int, lr: float, batch: int = 50, workers: int = 2) -> str:
    """Returns a run file for workers with a custom model."""
    return f"""
name = "own"
rounds = {rounds}
model = {{ kind = "external", name = "own" }}
local = {{ lr = {lr}, batch = {batch}, epochs = 2 }}
cohort = {{ min_workers = {workers} }}
evaluation = {{ federated = true }}
"""
