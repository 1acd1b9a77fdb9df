"""The places where a run file can run: the simulator, a coordinator with an optional relay, and peers."""

import json
import subprocess
import tempfile
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from harness.processes import PATIENCE, Processes, free_addresses, wait_until
from harness.settings import Settings, is_analysis, merged, write_toml

ROUNDS_PER_WAIT = 50


@dataclass
class Outcome:
    """What the submitter of a run gets."""

    error: str | None = None
    """Why the run was refused, failed or was cancelled."""
    messages: str = ""
    """Warnings, notes and alerts."""
    rounds: list[Settings] = field(default_factory=list)
    """The metrics of each round."""
    summary: Settings = field(default_factory=dict)
    """The output of `simulate --json` or `run show --json`. For peers, only its key `summary`."""
    models: list[Path] = field(default_factory=list)
    """The final model, or that of each peer. For an analysis, the report."""
    site_logs: dict[str, str] = field(default_factory=dict)
    """What only each site's owner sees."""


def starling(processes: Processes, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Runs a command, which may fail but must not crash."""
    ended = processes.attempt("starling", *arguments)
    assert ended.returncode >= 0 and "panicked" not in ended.stderr, ended
    return ended


def json_lines(path: Path) -> list[Settings]:
    """Returns the complete JSON lines of a file that may be missing or still growing."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines if line.startswith("{")]


def _new_run(processes: Processes, run: Settings) -> tuple[Path, Path]:
    folder = Path(tempfile.mkdtemp(prefix="run-", dir=processes.folder))
    return folder, write_toml(processes.folder / f"{folder.name}.toml", run)


def simulate(processes: Processes, run: Settings, *flags: object) -> Outcome:
    """Simulates a run, with noise that is derived from its seed."""
    folder, file = _new_run(processes, run)
    fixed = "--json", "--reproducible-noise", "--threads=1", "--device=cpu"
    ended = starling(processes, "simulate", file, "--out", folder, *fixed, *flags)
    if ended.returncode:
        return Outcome(error=ended.stderr)
    model = folder / ("report.json" if is_analysis(run) else "model.safetensors")
    return Outcome(None, ended.stderr, json_lines(folder / "metrics.jsonl"), json.loads(ended.stdout), [model])


class Coordinator:
    """A coordinator and its workers, which serve any number of runs."""

    def __init__(
        self,
        processes: Processes,
        workers: dict[str, Settings],
        config: Settings | None = None,
        relay: bool = False,
    ) -> None:
        """`workers` holds each worker's configuration. With `relay`, their names get the prefix `relay.`."""
        self.processes, self.folder = processes, processes.folder
        self._config, self._has_relay = config or {}, relay
        self.serve()
        if workers:
            self.start_workers(workers)

    def serve(self, address: str = "127.0.0.1:0") -> None:
        """Starts the coordinator, and the relay if there is one."""
        self.address = self._serve("coordinator", {"listen": address, **self._config})
        self._url = self.processes.environment["STARLING_COORDINATOR"] = f"http://{self.address}"
        if self._has_relay:
            self._url = "http://" + self._serve("relay", {"name": "relay", "coordinator": self._url})

    def _serve(self, role: str, config: Settings) -> str:
        config = {"plaintext": True, "data_dir": role, **config}
        return self.processes.start_server(role, role, config)

    def start_workers(self, workers: dict[str, Settings]) -> None:
        """Starts workers with these configurations, and waits until they are connected."""
        common = {"coordinator": self._url, "threads": 1, "device": "cpu"}
        expected = set()
        for name, keys in workers.items():
            own = {"name": f"relay.{name}" if self._has_relay else name, "state_dir": f"state-{name}"}
            config = merged(own, common, keys)
            self.processes.start_daemon(name, "worker", config)
            expected.add(config["name"])

        def are_connected() -> bool:
            assert not any(map(self.processes.has_exited, workers))
            return expected <= {worker["name"] for worker in self.query("worker", "list") if worker["connected"]}

        wait_until(are_connected, "the workers")

    def query(self, *arguments: object) -> list[Settings]:
        """Returns the JSON lines of a command that must succeed."""
        return self.processes.query(*arguments)

    def run_file(self, run: Settings) -> Path:
        """Writes `run.toml`."""
        return write_toml(self.folder / "run.toml", run)

    def submit(self, run: Settings, *flags: object) -> str:
        """Returns the id of a new run, without waiting for it."""
        return str(self.query("run", "submit", self.run_file(run), *flags)[0]["id"])

    def run(self, run: Settings, *flags: object, until: Collection[str] = ()) -> Outcome:
        """Follows a run until it ends, or cancels it at the first of the events in `until`."""
        folder, file = _new_run(self.processes, run)
        log = folder / "watch.log"
        command = "starling", "run", "submit", file, "--watch", "--json", *flags
        watch = self.processes.start(f"{folder.name}/watch", *command)
        lines: list[Settings] = []

        def is_over() -> bool:
            has_exited = watch.poll() is not None
            new = json_lines(log)[len(lines) :]
            lines.extend(new)
            return has_exited or any(line.get("event") in until for line in new)

        wait_until(is_over, lambda: f"the end of the run, whose log ends with:\n{log.read_text()[-2000:]}")
        if not lines:
            return Outcome(error=log.read_text())
        name = lines[0]["id"]
        summary = self.processes.show(name)
        messages = [line for line in log.read_text().splitlines() if not line.startswith("{")]
        for event in lines[1:]:
            messages += event.get("notes", [])
            if detail := event.get("detail") or event.get("reason"):
                messages.append(f"{event.get('worker', '')}: {detail}")
        outcome = Outcome(None, "\n".join(messages), summary["metrics"], summary)
        if summary["state"] == "finished":
            outcome.models = [folder / ("report.json" if is_analysis(run) else "model.safetensors")]
            self.processes.run("starling", "run", "export", name, "--out", outcome.models[0])
        else:
            outcome.error = f"{summary['state']}: {summary['reason']}"
            starling(self.processes, "run", "cancel", name)
            for worker in self.query("worker", "list"):
                if worker["quarantined"]:
                    self.processes.run("starling", "worker", "release", worker["name"])
        watch.wait(PATIENCE)
        return outcome


def peer_config(name: str, *layers: Settings) -> Settings:
    """Returns the configuration of a peer from `create_authority` that runs `run.toml`."""
    return merged(
        {"name": name, "run": "run.toml", "identity": f"{name}.pem", "state_dir": name, "threads": 1}, *layers
    )


class Peers:
    """The members of decentralised runs. Each run starts new processes."""

    def __init__(self, processes: Processes, peers: dict[str, Settings]) -> None:
        """`peers` holds each peer's configuration."""
        self.processes, self._peers = processes, peers
        self._configs: dict[str, Settings] = {}
        processes.create_authority(*peers)

    def start(self, name: str) -> None:
        """Starts a peer of the current run."""
        (self.processes.folder / f"{name}.log").unlink(missing_ok=True)
        self.processes.start_daemon(name, "peer", self._configs[name])

    def run(
        self,
        run: Settings,
        during: AbstractContextManager[None] | None = None,
        agree: bool = False,
        late: Collection[str] = (),
    ) -> Outcome:
        """Runs until all peers are done or one exits. `during` is entered while they train.

        With `agree`, they are done only when they have a final model and its summary, and the outcome has that model.
        `during` must start the `late` peers.
        """
        processes = self.processes
        folder, file = _new_run(processes, run)
        addresses = dict(zip(self._peers, free_addresses(len(self._peers)), strict=True))
        for name, keys in self._peers.items():
            network = {"listen": addresses[name], "bootstrap": list(addresses.values())}
            self._configs[name] = peer_config(name, network, {"run": file, "state_dir": folder / name}, keys)
            if name not in late:
                self.start(name)

        def errors() -> list[str]:
            return [f"{name}: {processes.log(name)}" for name in addresses if processes.has_exited(name)]

        def metrics() -> list[list[Settings]]:
            return [json_lines(folder / name / "metrics.jsonl") for name in addresses]

        def summaries() -> list[Settings]:
            found = [json.loads(path.read_text()) for path in sorted(folder.glob("*/results/*/summary.json"))]
            return [summary for summary in found if summary["scores"] or summary["notes"]]

        def are_done() -> bool:
            if agree:
                return len(summaries()) == len(addresses)
            return all(rounds and rounds[-1]["round"] == run["rounds"] - 1 for rounds in metrics())

        def has_reached(count: int) -> bool:
            return bool(errors()) or are_done() or any(len(rounds) >= count for rounds in metrics())

        try:
            with during or nullcontext():
                # A long run may take longer than one wait, as long as it makes progress.
                for count in range(ROUNDS_PER_WAIT, run.get("rounds", 0), ROUNDS_PER_WAIT):
                    wait_until(partial(has_reached, count), f"{count} rounds of the peers")
                wait_until(lambda: errors() or are_done(), "the peers' last round")
            if errors():
                return Outcome(error="\n".join(errors()))
            models = [folder / f"{name}.safetensors" for name in addresses]
            command = "consensus" if agree else "export"
            for address, model in zip(addresses.values(), models, strict=True):
                processes.run(
                    "starling", "peer", command, "--peer", address, "--identity=ca/operator.pem", "--to", model
                )
            warnings = [
                f"{name}: {line}" for name in addresses for line in processes.log(name).splitlines() if " WARN " in line
            ]
            lines = [line for rounds in metrics() for line in rounds]
            return Outcome(None, "\n".join(warnings), lines, {"summary": summaries()[0]} if agree else {}, models)
        finally:
            for name in addresses:
                processes.kill(name)
