"""The processes of a scenario, with a clock that makes the fixtures independent of today's date."""

import hashlib
import json
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from harness.processes import FAKETIME, PATIENCE, Processes, free_addresses, wait_until
from harness.settings import Settings, write_toml
from harness.targets import json_lines

#: Every release, oldest first. The early ones have no version number, so they are named by their commits.
RELEASES = ["0cf2663", "8af0c3c3", "e83ad368", "6e1bd7cf", "f3fcdd5c", "297b5d05"]

#: The start of 2025, in Unix time. Certificates, invitations and signatures are still valid an hour later.
RECORDED_AT = 1_735_689_600
REOPENED_AT = RECORDED_AT + 3600
#: No test listens on this loopback address, so an address in stored data never reaches another test's server.
RECORDED_HOST = "127.0.0.77"

#: A run that cannot resume often waits for ever. No step takes more than a few seconds on an idle machine.
TIMEOUT_S = 120

SITES = {"north": 240, "east": 160, "south": 120}
ENDED = ("finished", "failed", "cancelled", "exhausted")


def is_since(release: str, first: str) -> bool:
    """Returns whether a release is `first` or a later one."""
    return RELEASES.index(release) >= RELEASES.index(first)


def recorded_address() -> str:
    """Returns an address for a server of a recording."""
    return free_addresses(1)[0].replace("127.0.0.1", RECORDED_HOST)


class Deployment:
    """A folder with the data of `release`, and the commands of the binary that records or reopens it."""

    def __init__(self, processes: Processes, release: str, now: int) -> None:
        assert FAKETIME, "the stored data needs libfaketimeMT.so.1 under /usr/lib; install Debian's package faketime"
        self.processes, self.folder, self.release = processes, processes.folder, release
        self.coordinator_environment: dict[str, str] = {}
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        for name in list(processes.environment):
            if name.startswith("STARLING_") and name != "STARLING_TEST":
                del processes.environment[name]
        processes.environment |= {
            "HOME": str(self.folder),
            "TZ": "UTC",
            "CUDA_VISIBLE_DEVICES": "",
            "LD_PRELOAD": str(FAKETIME),
            "FAKETIME": f"{now - int(time.time()):+d}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }

    def since(self, first: str) -> bool:
        """Returns whether the data is from the release `first` or a later one."""
        return is_since(self.release, first)

    def write(self, name: str, settings: Settings) -> str:
        """Writes a TOML file and returns its name."""
        write_toml(self.folder / name, settings)
        return name

    def write_table(self, name: str, rows: int) -> None:
        """Writes a table with two numbers, a category and the outcome `y`."""
        generator = random.Random(name)
        lines = ["a,b,ward,y"]
        for _ in range(rows):
            a, b, noise = (generator.gauss(0, 1) for _ in range(3))
            lines.append(f"{a:.2f},{b:.2f},{generator.choice(['heart', 'lung'])},{'yes' if a + b > noise else 'no'}")
        (self.folder / name).parent.mkdir(exist_ok=True)
        (self.folder / name).write_text("\n".join(lines) + "\n")

    def attempt(self, *arguments: object, cwd: str = ".") -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return self.processes.attempt("env", "-C", cwd, "starling", *arguments)

    def run(self, *arguments: object, cwd: str = ".", **environment: str) -> str:
        """Runs a command that must succeed, and returns its output without the folder's path."""
        output = self.processes.run("env", "-C", cwd, "starling", *arguments, **environment)
        return output.replace(str(self.folder), "@FOLDER@")

    def query(self, *arguments: object, cwd: str = ".") -> list[Settings]:
        """Returns the JSON lines of a command that must succeed."""
        return [json.loads(line) for line in self.run(*arguments, "--json", cwd=cwd).splitlines()]

    def query_as_user(self, *arguments: object) -> list[Settings]:
        """Like `query`, but with the address and the identity that `starling login` stored."""
        output = self.processes.run(
            "env", "-uSTARLING_COORDINATOR", "-uSTARLING_IDENTITY", "starling", *arguments, "--json"
        )
        return [json.loads(line) for line in output.splitlines()]

    def start(self, name: str, *arguments: object, cwd: str = ".", **environment: str) -> None:
        """Starts a daemon."""
        self._daemons[name] = self.processes.start(name, "env", "-C", cwd, "starling", *arguments, **environment)

    def kill(self) -> None:
        """Kills all daemons."""
        while self._daemons:
            self.processes.kill(self._daemons.popitem()[0])

    def join(self) -> None:
        """Waits for all daemons to exit, which they must do without an error."""
        while self._daemons:
            name, process = self._daemons.popitem()
            assert process.wait(PATIENCE) == 0, f"{name} failed: {self.processes.log(name)}"

    def stop(self, *names: str) -> None:
        """Shuts down the named daemons, or else all of them."""
        stopping = [self._daemons.pop(name) for name in names or list(self._daemons)]
        for process in stopping:
            process.terminate()
        for process in stopping:
            process.wait(PATIENCE)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition, and fails at once if a daemon exits."""
        deadline = time.monotonic() + TIMEOUT_S

        def is_met() -> object:
            for name in self._daemons:
                assert not self.processes.has_exited(name), f"{name} exited: {self.processes.log(name)}"
            assert time.monotonic() < deadline, f"waited {TIMEOUT_S} s for {what}"
            return condition()

        wait_until(is_met, what)

    def listen_address(self, config: str) -> str:
        """Returns the address in a server's configuration."""
        address = re.search(r'^listen = "(.*?)"', (self.folder / config).read_text(), re.MULTILINE)
        assert address, f"{config} has no address"
        return address[1]

    def start_coordinator(self, *flags: object) -> None:
        """Starts a coordinator whose authority is in `ca`. Later commands act as its operator."""
        self.processes.environment["STARLING_COORDINATOR"] = f"https://{self.listen_address('coordinator.toml')}"
        self.processes.environment["STARLING_IDENTITY"] = str(self.folder / "ca/operator.pem")
        self.start("coordinator", "coordinator", "--config", "coordinator.toml", *flags, **self.coordinator_environment)
        self.wait(lambda: self.attempt("run", "list").returncode == 0, "the coordinator")

    def connected(self) -> set[str]:
        """Returns the names of the connected workers."""
        return {worker["name"] for worker in self.query("worker", "list") if worker["connected"]}

    def wait_for_workers(self, names: Collection[str] = SITES) -> None:
        """Waits until workers are connected."""
        self.wait(lambda: self.connected() >= set(names), "the workers")

    def show(self, run: str) -> Settings:
        """Returns a run's details."""
        return self.query("run", "show", run)[0]

    def finish(self, run: str) -> Settings:
        """Waits for a run to finish, and returns its details."""
        details: Settings = {}

        def has_stopped() -> bool:
            details.update(self.show(run))
            return details["state"] not in ("waiting", "running")

        self.wait(has_stopped, f"the end of {run}")
        assert details["state"] == "finished", f"{run} is {details['state']}: {details['reason']}"
        return details

    def advance(self, name: str, condition: Callable[[], object]) -> None:
        """Lets a daemon run in short bursts, and leaves it suspended as soon as the condition holds.

        A round takes milliseconds, so a run would otherwise end before the recorder can interrupt it.
        """
        deadline = time.monotonic() + PATIENCE
        self.processes.send_signal(name, signal.SIGSTOP)
        while not condition():
            assert time.monotonic() < deadline and not self.processes.has_exited(name), f"{name} makes no progress"
            self.processes.send_signal(name, signal.SIGCONT)
            time.sleep(0.004)
            self.processes.send_signal(name, signal.SIGSTOP)
            time.sleep(0.01)

    def export(self, *command: object, suffix: str = ".safetensors", cwd: str = ".") -> Any:
        """Returns the contents of the model, report or ledger that a command writes."""
        path = self.folder / f"exported{suffix}"
        self.run(*command, "--to", path, cwd=cwd)
        contents = _READERS[suffix](path)
        path.unlink()
        return contents

    def predict(self, model: str, table: str) -> list[list[object]]:
        """Returns the cells of a model's predictions."""
        lines = self.run("predict", "--model", model, "--data", table).splitlines()
        return [
            [float(cell) if re.fullmatch(r"-?[\d.]+", cell) else cell for cell in line.split(",")] for line in lines
        ]


def read_safetensors(path: Path) -> Settings:
    """Returns a model's metadata, and the type, shape and SHA-256 hash of each tensor."""
    content = path.read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    tensors: Settings = json.loads(content[8:start])
    metadata = tensors.pop("__metadata__", {})
    for tensor in tensors.values():
        first, last = tensor.pop("data_offsets")
        tensor["sha256"] = hashlib.sha256(content[start + first : start + last]).hexdigest()
    decoded = {key: json.loads(text) if text.startswith(("{", "[")) else text for key, text in metadata.items()}
    return {"metadata": decoded, "tensors": sorted(map(list, tensors.items()))}


_READERS: dict[str, Callable[[Path], object]] = {
    ".safetensors": read_safetensors,
    ".json": lambda path: json.loads(path.read_text()),
    ".jsonl": json_lines,
}
