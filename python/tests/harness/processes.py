"""The processes that a test starts, and ways to wait for them."""

import fcntl
import json
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TypeVar

from harness.settings import Settings, open_site, write_toml

# Seconds after which a process counts as hung. The slowest takes 40 s on a dedicated core, and tests share cores.
PATIENCE = 400

# The library that gives a process its own clock, from Debian's package faketime.
FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)

# Below the ports that the system gives to outgoing connections and to listeners on port 0.
_UNTRIED_PORTS = iter(range(14_000, 20_000))

_Self = TypeVar("_Self", bound="Processes")


class StartupError(AssertionError):
    """A server exited before it listened. The message is its log."""


class Processes:
    """The processes that a test starts in a directory. An environment variable identifies them and
    their descendants.
    """

    def __init__(self, folder: Path, program: Path) -> None:
        # The package starts the `starling` that is on the path.
        (folder / "bin").mkdir()
        (folder / "bin/starling").symlink_to(program)
        name, value = "STARLING_TEST", str(uuid.uuid4())
        self.environment = {**os.environ, "PATH": f"{folder / 'bin'}:{os.environ['PATH']}", name: value}
        # `starling login` stores a certificate and a default address there.
        self.environment["XDG_CONFIG_HOME"] = str(folder / "user-config")
        self.folder, self._mark = folder, f"{name}={value}".encode()
        self._started: dict[str, subprocess.Popen[bytes]] = {}
        self._commands: dict[str, tuple[object, ...]] = {}
        self._restarting = threading.Lock()

    def start(self, name: str, *command: object, **environment: str) -> subprocess.Popen[bytes]:
        """Starts a process whose output goes to a file of this name."""
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [str(part) for part in command],
                cwd=self.folder,
                env={**self.environment, **environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # As in a terminal, Ctrl-C reaches the script and its loader processes.
            )
        self._started[name], self._commands[name] = process, command
        return process

    def start_daemon(self, name: str, role: str, config: Settings, *flags: object) -> subprocess.Popen[bytes]:
        """Starts a coordinator, relay, worker or peer, whose configuration becomes `NAME.toml`.

        A site without `policy` gets one that withholds nothing, so a test of the default policy gives an empty one.
        """
        if role in ("worker", "peer") and "policy" not in config:
            config = open_site(role, config)
        return self.start(name, "starling", role, "--config", write_toml(self.folder / f"{name}.toml", config), *flags)

    def start_server(self, name: str, role: str, config: Settings, *flags: object) -> str:
        """Starts a coordinator or relay and returns its address. The default is a free port."""
        file = self.folder / f"{name}.address"
        file.unlink(missing_ok=True)
        config = {"listen": "127.0.0.1:0", **config}
        self.start_daemon(name, role, config, "--address-file", file, *flags)
        return self.address(name, file.name)

    def address(self, name: str, file_name: str) -> str:
        """Waits until a process has written its address to a file. Raises `StartupError` if it exits instead."""
        file = self.folder / file_name
        wait_until(lambda: self.has_exited(name) or (file.exists() and file.read_text().strip()), file_name)
        if not file.exists():
            raise StartupError(self.log(name))
        return file.read_text().strip()

    def kill(self, name: str) -> tuple[object, ...]:
        """Kills a process and returns the command that restarts it."""
        process = self._started[name]
        process.kill()
        process.wait()
        return self._commands[name]

    def send_signal(self, name: str, number: int) -> None:
        """Sends a signal to a process."""
        self._started[name].send_signal(number)

    def has_exited(self, name: str) -> bool:
        """Whether a process has ended."""
        with self._restarting:
            return self._started[name].poll() is not None

    def restart(self, name: str) -> None:
        """Kills a process and starts it again. Other threads never see it as ended."""
        with self._restarting:
            self.start(name, *self.kill(name))

    def attempt(self, *command: object, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return subprocess.run(
            [str(part) for part in command],
            cwd=self.folder,
            env={**self.environment, **environment},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )

    def run(self, *command: object, **environment: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        ended = self.attempt(*command, **environment)
        assert ended.returncode == 0, f"{command}: exit code {ended.returncode}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def query(self, *arguments: object) -> list[Settings]:
        """Returns the JSON lines of a `starling` command that must succeed."""
        return list(map(json.loads, self.run("starling", *arguments, "--json").splitlines()))

    def show(self, run: str) -> Settings:
        """Returns a run's details."""
        (details,) = self.query("run", "show", run)
        return details

    def wait_for_state(self, run: str, state: str) -> Settings:
        """Waits until a run ends or pauses, checks its state and returns its details."""
        wait_until(lambda: self.show(run)["state"] not in ("waiting", "running"), run)
        details = self.show(run)
        assert details["state"] == state, details["reason"]
        return details

    def new_secret(self) -> str:
        """Returns a secret for a masking group."""
        return self.run("starling", "worker", "secret").strip()

    def create_authority(self, *peers: str) -> None:
        """Creates a certificate authority in the folder `ca`, and the identity `NAME.pem` for each peer."""
        self.run("starling", "ca", "init", "--dir", "ca")
        for name in peers:
            self.run("starling", "ca", "peer", "--dir", "ca", "--name", name, "--to", f"{name}.pem")

    def log(self, name: str) -> str:
        """Returns a process's output so far."""
        return (self.folder / f"{name}.log").read_text()

    def wait_for(self, text: str, name: str) -> None:
        """Waits until a process has printed a text."""
        wait_until(lambda: text in self.log(name), f"`{text}` from {name}")

    def alive(self) -> dict[int, str]:
        """Returns the ID and command of each process that is still running."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if self._mark in (folder / "environ").read_bytes().split(b"\0"):
                    found[int(folder.name)] = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        return found

    def __enter__(self: _Self) -> _Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Kills the remaining processes."""
        for number in self.alive():
            with suppress(ProcessLookupError):
                os.kill(number, signal.SIGKILL)
        for process in self._started.values():
            process.kill()  # A process that overwrites its environment is not in `alive`.
            process.wait()
        self.show_logs()

    def show_logs(self) -> None:
        """Prints all logs, which pytest shows if the test failed."""
        for log in sorted(self.folder.glob("*.log")):
            print(f"== {log.stem}\n{log.read_text(errors='replace')}")


@cache
def _port_locks() -> int:
    """Opens the file in which a test process locks the byte of each of its ports, until it exits."""
    return os.open(Path(tempfile.gettempdir(), f"starling-python-ports-{os.geteuid()}"), os.O_RDWR | os.O_CREAT, 0o600)


def _reserve_port() -> int:
    for port in _UNTRIED_PORTS:
        with suppress(OSError):
            fcntl.lockf(_port_locks(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            socket.create_server(("127.0.0.1", port)).close()
            return port
    raise AssertionError("no port is left for the tests")


def free_addresses(count: int) -> list[str]:
    """Returns loopback addresses that no other test gets, and that stay free while their server starts or restarts."""
    return [f"127.0.0.1:{_reserve_port()}" for _ in range(count)]


def wait_until(condition: Callable[[], object], what: str | Callable[[], str]) -> None:
    """Waits for a condition. `what` describes it in the timeout message."""
    start, pause = time.monotonic(), 0.005
    while True:
        before = time.monotonic()
        if condition():
            return
        now = time.monotonic()
        assert now - start < PATIENCE, f"waited {PATIENCE} s for {what() if callable(what) else what}"
        # A condition that runs a command would otherwise take half a core from the processes that it waits for.
        time.sleep(max(pause, min(4 * (now - before), (now - start) / 2, 0.3)))
        pause = min(1.2 * pause, 0.05)
