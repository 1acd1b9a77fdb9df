"""The soak test's processes, runs, checks and faults, for one coordinator with the embedded store."""

import argparse
import collections
import contextlib
import glob
import json
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

WORKERS = 3
DISK_MB = 192
# The rate of each worker's link, in Mbit/s.
MEGABITS = (5, 20, 100)
# A burst of this size is part of a model.
TRANSFER_BYTES = 8192
DATA = '[data.digits]\nkind = "digits"\ntrain = 300\ntest = 50\n'
# Two runs are active at any time, and the kinds of run take turns.
RUNS = {
    "evaluated": "",
    "fedavg": 'algorithm = { kind = "fedavg" }',
    "scaffold": 'algorithm = { kind = "scaffold" }',
    "buffered": 'async = { kind = "fedbuff", buffer_size = 2 }',
    "private": """[privacy]
unit = "client"
adjacency = "zero_out"
mechanism = "central_gaussian"
clip_norm = 1.0
clipping = "flat"
noise_multiplier = 1.0
delta = 1e-3
sampling = { kind = "poisson", rate = 0.9 }""",
}
COHORTS = {"private": "min_workers = 1, population = 3", "masked": "min_workers = 3"}
EVALUATIONS = {"evaluated": "every = 2, federated = true"}
ENDED = {"finished", "failed", "cancelled", "exhausted"}
# Clock offsets for processes. None of them may lock out a process permanently.
CLOCKS = ["+1h", "-1h", "+2d", "-20m", "+2y", "-56y"]

Json = dict[str, Any]


def reserve_port(cleanup: contextlib.ExitStack) -> int:
    """Returns a loopback port that stays reserved while its server is down.

    Linux assigns a bound port to no other socket, but lets a server with SO_REUSEADDR listen on it.
    """
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return int(holder.getsockname()[1])


def urls(ports: Iterable[int]) -> list[str]:
    return [f"https://127.0.0.1:{port}" for port in ports]


class Line:
    """A loopback proxy between one worker and one coordinator, with a limited rate in each direction.

    It can drop connections or stop forwarding, either at once or in the middle of the next transfer.
    """

    def __init__(self, target: int, megabits: float) -> None:
        self.target, self.state, self.bytes_per_second = target, "well", megabits * 1e6 / 8
        # The time at which each direction has sent its queue.
        self.free_at = {"upload": 0.0, "download": 0.0}
        # The direction whose next transfer changes the state, and the new state.
        self.trap: tuple[str, str] | None = None
        self.open: set[socket.socket] = set()
        self.lock = threading.Lock()
        self.server = socket.create_server(("127.0.0.1", 0))
        self.port = self.server.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            near, _ = self.server.accept()
            if self.state == "cut":
                near.close()
                continue
            try:
                far = socket.create_connection(("127.0.0.1", self.target), 5)
            except OSError:
                near.close()
                continue
            far.settimeout(None)
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self.lock:
                self.open |= {near, far}
            for ends in ((near, far, "upload"), (far, near, "download")):
                threading.Thread(target=self.pump, args=ends, daemon=True).start()

    def transmit(self, direction: str, size: int) -> None:
        """Waits until these bytes have passed, and springs the trap if they belong to a transfer."""
        with self.lock:
            start = max(time.monotonic(), self.free_at[direction])
            end = self.free_at[direction] = start + size / self.bytes_per_second
        time.sleep(max(0.0, end - time.monotonic()))
        if (trap := self.trap) and trap[0] == direction and size >= TRANSFER_BYTES:
            self.trap = None
            self.set(trap[1])

    def pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        try:
            while data := source.recv(2 * TRANSFER_BYTES):
                self.transmit(direction, len(data))
                while self.state == "silent":
                    time.sleep(0.05)
                sink.sendall(data)
        except OSError:
            pass
        with self.lock:
            self.open -= {source, sink}
        for end in (source, sink):
            # Also unblocks the thread for the other direction.
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def set(self, state: str) -> None:
        self.state = state
        if state == "cut":
            with self.lock:
                cut = list(self.open)
            for end in cut:
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)


class Soak:
    """The federation under test, the rounds observed so far, and the faults. It has one coordinator."""

    coordinators: tuple[str, ...] = ("coordinator",)
    run_kinds = RUNS
    round_range = (50, 500)
    # The relative frequency of each fault. The method `fault_NAME` injects it, and returns False if it could not.
    faults: Mapping[str, int] = {
        "kill": 6,
        "freeze": 2,
        "line": 5,
        "download": 2,
        "upload": 2,
        "evaluation": 2,
        "clock": 3,
        "disk": 2,
        "restore": 2,
    }

    def __init__(self, args: argparse.Namespace, folder: pathlib.Path) -> None:
        self.program: str = args.program
        self.folder, self.disk, self.is_mounted = folder, folder / "disk", False
        self.dice, self.runs = random.Random(args.seed), 0
        self.counts: collections.Counter[str] = collections.Counter()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.workers = [f"w{n}" for n in range(WORKERS)]
        self.names = [*self.coordinators, *self.workers]
        # The processes that the faults `kill`, `freeze` and `clock` choose from.
        self.targets = self.names
        # The model digest that was observed after each round of each run.
        self.seen: dict[str, dict[int, str]] = {}
        self.saved: dict[str, dict[int, str]] | None = None
        self.wrong: list[str] = []
        # The use of each resource over time.
        self.sizes: dict[str, list[int]] = collections.defaultdict(list)
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        self.library = libraries[0] if libraries else None
        self.faults = {kind: weight for kind, weight in self.faults.items() if kind not in args.without}
        self.left_out = [f"{kind} (--without)" for kind in args.without]
        self.left_out += [] if self.library else ["wrong clocks (needs faketime)"]
        self.cleanup = contextlib.ExitStack()
        self.ports = [reserve_port(self.cleanup) for _ in self.coordinators]
        self.lines = {
            name: [Line(port, megabits) for port in self.ports]
            for name, megabits in zip(self.workers, MEGABITS, strict=True)
        }

    def prepare_store(self) -> None:
        self.disk.mkdir()
        mounted = ["mount", "-t", "tmpfs", "-o", f"size={DISK_MB}M", "starling-soak", str(self.disk)]
        is_root = os.geteuid() == 0
        self.is_mounted = is_root and subprocess.run(mounted, check=False, capture_output=True).returncode == 0
        self.left_out += [] if self.is_mounted else ["full disks (needs root)"]

    def data_dir(self, name: str) -> pathlib.Path:
        return self.disk / "data"

    def configure(self) -> None:
        subprocess.run([self.program, "ca", "init", "--dir", self.folder / "ca"], check=True, capture_output=True)
        for name, port in zip(self.coordinators, self.ports, strict=True):
            (self.folder / f"{name}.toml").write_text(
                f'listen = "127.0.0.1:{port}"\nthreads = 1\ndata_dir = "{self.data_dir(name)}"\n'
                f'[tls]\nauthority = "{self.folder}/ca/authority.pem"\n{DATA}'
            )
        for name, lines in self.lines.items():
            addresses = urls(line.port for line in lines)
            coordinator = json.dumps(addresses)
            (self.folder / f"{name}.toml").write_text(
                f'name = "{name}"\ncoordinator = {coordinator}\nthreads = 1\nstate_dir = "{self.folder}/{name}"\n{DATA}'
            )

    def note(self, text: str) -> None:
        with open(self.folder / "faults.log", "a") as log:
            log.write(f"{time.strftime('%H:%M:%S')} {text}\n")

    # Processes

    def clock(self, name: str, offset: str) -> None:
        file = self.folder / f"{name}.clock"
        new = file.with_suffix(".new")
        new.write_text(offset)
        new.rename(file)

    def start(self, name: str, **more: str) -> None:
        environment = os.environ | {"FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"} | more
        if self.library:
            environment |= {"LD_PRELOAD": self.library, "FAKETIME_TIMESTAMP_FILE": str(self.folder / f"{name}.clock")}
        role = "coordinator" if name in self.coordinators else "worker"
        command = [self.program, role, "--config", str(self.folder / f"{name}.toml")]
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def end(self, name: str, how: signal.Signals = signal.SIGKILL) -> None:
        process = self.processes.pop(name)
        process.send_signal(how)
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            self.wrong.append(f"{name} did not end after {how.name}")
            process.kill()
            process.wait()

    def ask(self, *words: str, check: bool = True) -> list[Json] | None:
        """Runs a command and returns its output as one JSON object per line, or `None` if the command fails."""
        command = [self.program, *words, "--json", "--coordinator", ",".join(urls(self.ports))]
        command += ["--identity", str(self.folder / "ca/operator.pem")]
        try:
            asked = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        except subprocess.TimeoutExpired:
            return None
        if check and asked.returncode != 0:
            return None
        return [json.loads(line) for line in asked.stdout.splitlines()]

    def until(
        self, what: str, there: Callable[[], object], moving: Callable[[], object] = lambda: None, patience: int = 90
    ) -> bool:
        """Waits for a condition. Times out after `patience` seconds in which `moving` has not changed."""
        last, began = moving(), time.monotonic()
        while time.monotonic() - began < patience:
            if there():
                return True
            time.sleep(0.5)
            if (new := moving()) != last:
                last, began = new, time.monotonic()
        self.wrong.append(f"{what}: not within {patience} s")
        self.note(self.wrong[-1])
        return False

    # Runs

    def submit(self) -> None:
        kind = list(self.run_kinds)[self.runs % len(self.run_kinds)]
        rounds = self.dice.randint(*self.round_range)
        file = self.folder / "run.toml"
        cohort = COHORTS.get(kind, "min_workers = 1, min_updates = 1")
        evaluation = EVALUATIONS.get(kind, "every = 10")
        file.write_text(
            f'name = "{kind}"\nrounds = {rounds}\nseed = {self.runs}\nmodel = {{ kind = "linear" }}\n'
            f'data = {{ name = "digits" }}\nlocal = {{ steps = 20 }}\nevaluation = {{ {evaluation} }}\n'
            f"cohort = {{ deadline_s = 10, rejoin_s = 5, {cohort} }}\n{self.run_kinds[kind]}\n"
        )
        if self.ask("run", "submit", str(file)):
            self.runs += 1

    def look(self, is_thorough: bool = False) -> list[Json] | None:
        """Records the committed rounds, and detects any earlier round that has changed or disappeared.

        A run that has ended is read again only if `is_thorough` is set.
        """
        runs = self.ask("run", "list")
        if runs is None:
            return None
        known = {run["id"] for run in runs}
        self.wrong += [f"run {run} is gone" for run in self.seen if run not in known]
        for run in runs:
            rounds = self.seen.setdefault(run["id"], {})
            if run["state"] in ENDED and len(rounds) >= run["committed"] and not is_thorough:
                continue
            detail = self.ask("run", "show", run["id"])
            if not detail:
                self.wrong += [f"run {run['id']} cannot be read"] if is_thorough else []
                continue
            if gone := rounds.keys() - {line["round"] for line in detail[0]["metrics"]}:
                self.wrong.append(f"round {min(gone)} of {run['id']} is gone")
            for line in detail[0]["metrics"]:
                before = rounds.setdefault(line["round"], line["model_digest"])
                if before != line["model_digest"]:
                    self.wrong.append(f"round {line['round']} of {run['id']} is another one than before")
        return runs

    def measure(self) -> None:
        """Records the memory, open files and stored files of the coordinator that uses the most of each."""
        megabytes = open_files = stored_files = 0
        for name in self.coordinators:
            process = pathlib.Path("/proc", str(self.processes[name].pid))
            with contextlib.suppress(OSError, IndexError):  # The process may have exited.
                kilobytes = int((process / "status").read_text().split("VmRSS:")[1].split()[0])
                megabytes = max(megabytes, kilobytes // 1024)
                open_files = max(open_files, len(os.listdir(process / "fd")))
            stored_files = max(stored_files, sum(len(names) for _, _, names in os.walk(self.data_dir(name))))
        for what, size in {"MB": megabytes, "open files": open_files, "stored files": stored_files}.items():
            self.sizes[what].append(size)

    # Faults

    def fault_kill(self) -> None:
        name = self.dice.choice(self.targets)
        self.end(name, self.dice.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM]))
        time.sleep(self.dice.uniform(0, 3))
        self.start(name)

    def fault_freeze(self) -> None:
        process = self.processes[self.dice.choice(self.targets)]
        process.send_signal(signal.SIGSTOP)
        time.sleep(self.dice.uniform(1, 12))
        process.send_signal(signal.SIGCONT)

    def fault_line(self) -> None:
        self.interrupt(self.dice.choice(self.workers))

    def interrupt(self, worker: str) -> None:
        lines, state = self.lines[worker], self.dice.choice(["cut", "silent"])
        for line in lines:
            line.set(state)
        time.sleep(self.dice.uniform(0.5, 8))
        for line in lines:
            line.set("well")

    def fault_download(self) -> bool:
        return self.interrupt_transfer("download")

    def fault_upload(self) -> bool:
        return self.interrupt_transfer("upload")

    def interrupt_transfer(self, direction: str) -> bool:
        lines, state = self.lines[self.dice.choice(self.workers)], self.dice.choice(["cut", "silent"])
        for line in lines:
            line.trap = direction, state
        time.sleep(self.dice.uniform(2, 8))
        has_sprung = any(line.trap is None for line in lines)
        for line in lines:
            line.trap = None
            line.set("well")
        return has_sprung

    def fault_evaluation(self) -> bool:
        """Interrupts the slowest link when the worker with the fastest one has just evaluated a model."""
        log = self.folder / f"{self.workers[-1]}.log"
        deadline = time.monotonic() + 5
        with log.open(errors="replace") as lines:
            lines.seek(0, os.SEEK_END)
            while " evaluated run=" not in lines.read():
                if time.monotonic() > deadline:
                    return False
                time.sleep(0.002)
        self.interrupt(self.workers[0])
        return True

    def fault_clock(self) -> bool:
        if not self.library:
            return False
        name, clock = self.dice.choice(self.targets), self.dice.choice(CLOCKS)
        self.note(f"the clock of {name} shows {clock}")
        self.clock(name, clock)
        if self.dice.random() < 0.3:
            self.end(name)
            self.start(name)
        time.sleep(self.dice.uniform(1, 15))
        self.clock(name, "+0")
        return True

    def fault_disk(self) -> bool:
        if not self.is_mounted:
            return False
        filler = self.disk / "filler"
        try:
            with open(filler, "wb") as file:
                while True:
                    file.write(b"\0" * 65536)
                    file.flush()
        except OSError:
            pass
        time.sleep(self.dice.uniform(0.5, 8))
        filler.unlink()
        return True

    def fault_restore(self) -> bool:
        """Restores the backup, or creates one if there is none yet."""
        copy = self.folder / "backup"
        if self.saved is None or self.dice.random() < 0.5:
            seen = {run: dict(rounds) for run, rounds in self.seen.items()}
            if self.ask("backup", "--to", str(copy)):
                self.saved = seen
                return True
            return False
        self.end("coordinator")
        data = self.data_dir("coordinator")
        shutil.rmtree(data)
        shutil.copytree(copy, data)
        # Restoring a backup is expected to lose the rounds that were committed after it.
        self.seen = {run: dict(rounds) for run, rounds in self.saved.items()}
        self.start("coordinator")
        return True

    def next_fault(self) -> str:
        return self.dice.choices(list(self.faults), list(self.faults.values()))[0]

    def fault(self) -> None:
        kind = self.next_fault()
        self.note(kind)
        if getattr(self, f"fault_{kind}")() is not False:
            self.counts[kind] += 1

    # Main loop

    def start_coordinators(self) -> None:
        self.start("coordinator")

    def begin(self) -> None:
        self.prepare_store()
        self.configure()
        for name in self.names:
            self.clock(name, "+0")
        self.start_coordinators()
        self.until("the coordinator", lambda: self.ask("run", "list") is not None)
        for name in self.workers:
            token = self.ask("token", "create", "--name", name)
            if not token:
                raise SystemExit(f"no coordinator issued a join token; see the logs in {self.folder}")
            self.start(name, STARLING__TOKEN=token[0]["token"])
            self.until(f"{name}'s certificate", (self.folder / name / "identity.pem").exists)

    def go(self, seconds: float) -> None:
        self.begin()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            runs = self.look()
            if runs is not None and sum(run["state"] not in ENDED for run in runs) < 2:
                self.submit()
            self.measure()
            time.sleep(self.dice.uniform(0, 2))
            for name in self.names:
                if self.processes[name].poll() is not None:
                    self.wrong.append(f"{name} ended by itself with {self.processes[name].returncode}")
                    self.start(name)
            self.fault()
        self.heal()

    def heal(self) -> None:
        """Ends all faults. Every run must then finish, or report why it is waiting."""
        for name in self.names:
            self.end(name, signal.SIGTERM)
            self.start(name)
        self.until("workers", lambda: sum(w["connected"] for w in self.ask("worker", "list") or []) == WORKERS)
        self.until("the end of all runs", self.is_over, lambda: sum(map(len, self.seen.values())))
        for run in self.look(is_thorough=True) or []:
            self.counts[f"{run['state']} runs"] += 1
            if run["state"] != "finished" and not run["reason"]:
                self.wrong.append(f"run {run['id']} is {run['state']} and does not say why")
        self.measure()

    def is_over(self) -> bool:
        runs = self.look()
        return all(run["state"] in ENDED for run in runs) if runs else False

    def flat(self) -> str:
        """Compares the early and late use of each resource. Growth of more than 50 % is a leak."""
        told = []
        for what, sizes in self.sizes.items():
            quarter = max(1, len(sizes) // 4)
            early, late = max(sizes[:quarter]), max(sizes[-quarter:])
            told.append(f"{early} to {late} {what}")
            if late > early * 1.5 + 30:
                self.wrong.append(f"it grows: {told[-1]}")
        return ", ".join(told)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        if self.is_mounted:
            subprocess.run(["umount", str(self.disk)], check=False)
        self.cleanup.close()
