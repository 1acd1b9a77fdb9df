"""Federations of real processes on loopback, for tests."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from contextlib import suppress
from pathlib import Path

import pytest

# Seconds after which a process counts as hung. The slowest takes 40 s on a dedicated core, and tests share cores.
PATIENCE = 400

NIGHTLY = pytest.mark.skipif(os.getenv("STARLING_NIGHTLY") != "1", reason="trains for long; set STARLING_NIGHTLY=1")


class Processes:
    """The processes that a test starts in a directory. An environment variable identifies them and
    their descendants.
    """

    def __init__(self, folder, program):
        # The package starts the `starling` that is on the path.
        (folder / "bin").mkdir()
        (folder / "bin/starling").symlink_to(program)
        name, value = "STARLING_TEST", str(uuid.uuid4())
        self.environment = {**os.environ, "PATH": f"{folder / 'bin'}:{os.environ['PATH']}", name: value}
        self.folder, self._mark = folder, f"{name}={value}".encode()
        self._started: dict[str, subprocess.Popen] = {}
        self._restarting = threading.Lock()

    def start(self, name, *command, **environment):
        """Starts a process whose output goes to a file of this name."""
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [str(part) for part in command],
                cwd=self.folder,
                env={**self.environment, **environment},
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # As in a terminal, Ctrl-C reaches the script and its loader processes.
            )
        self._started[name] = process
        return process

    def kill(self, name):
        """Kills a process and returns the command that restarts it."""
        process = self._started[name]
        process.kill()
        process.wait()
        return process.args

    def send_signal(self, name, number):
        """Sends a signal to a process."""
        self._started[name].send_signal(number)

    def has_exited(self, name):
        """Whether a process has ended."""
        with self._restarting:
            return self._started[name].poll() is not None

    def restart(self, name):
        """Kills a process and starts it again. Other threads never see it as ended."""
        with self._restarting:
            self.start(name, *self.kill(name))

    def run(self, *command, **environment):
        """Runs a command that must succeed, and returns its output."""
        ended = subprocess.run(
            [str(part) for part in command],
            cwd=self.folder,
            env={**self.environment, **environment},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        assert ended.returncode == 0, f"{command}: exit code {ended.returncode}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def log(self, name):
        """Returns a process's output so far."""
        return (self.folder / f"{name}.log").read_text()

    def wait_for(self, text, name):
        """Waits until a process has printed a text."""
        wait_until(lambda: text in self.log(name), f"`{text}` from {name}")

    def alive(self):
        """Returns the ID and command of each process that is still running."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if self._mark in (folder / "environ").read_bytes().split(b"\0"):
                    found[int(folder.name)] = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        return found

    def __enter__(self):
        return self

    def __exit__(self, *error):
        """Kills the remaining processes."""
        for number in self.alive():
            with suppress(ProcessLookupError):
                os.kill(number, signal.SIGKILL)
        for process in self._started.values():
            process.wait()
        self.show_logs()

    def show_logs(self):
        """Prints all logs, which pytest shows if the test failed."""
        for log in sorted(self.folder.glob("*.log")):
            print(f"== {log.stem}\n{log.read_text(errors='replace')}")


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


def free_addresses(count):
    """Returns unused loopback addresses."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{end.getsockname()[1]}" for end in sockets]
    for end in sockets:
        end.close()
    return addresses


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


def wait_until(condition, what):
    """Waits for a condition. `what` describes it in the timeout message."""
    end, pause = time.monotonic() + PATIENCE, 0.005
    while not condition():
        assert time.monotonic() < end, f"waited {PATIENCE} s for {what() if callable(what) else what}"
        time.sleep(pause)
        pause = min(1.2 * pause, 0.05)
