#!/usr/bin/env python3
"""A soak test: runs a coordinator and three workers on loopback while injecting random, seeded faults.

    tests/soak.py target/release/starling --seconds 3600 [--seed 7] [--older BINARY]

Processes are killed, stopped, frozen and restarted with an older binary. Clocks jump, connections are cut or go silent,
the disk fills up, and an old backup is restored. At the end, every round that was seen committed must still exist,
every run must have finished or report why not, and memory use and file counts must have stayed flat. The script prints
one line and exits with 1 if anything was lost. After a failure, the logs remain in --folder.

The full disk needs root, for a small tmpfs, and clock faults need the Debian package faketime. Otherwise these faults
are skipped and reported as such. The script touches only the processes and ports that it opened itself.
"""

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
import sys
import tempfile
import threading
import time

WORKERS = 3
DISK_MB = 192
# Two runs are active at any time, and the kinds of run take turns.
RUNS = {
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
delta = 1e-2
sampling = { kind = "poisson", rate = 0.9 }""",
}
ENDED = {"finished", "failed", "cancelled", "exhausted"}
# Clock offsets for processes. None of them may lock out a process permanently.
CLOCKS = ["+1h", "-1h", "+2d", "-20m", "+2y", "-56y"]


class Line:
    """A loopback proxy between one worker and the coordinator, which can drop connections or stop forwarding."""

    def __init__(self, target):
        self.target, self.state, self.open = target, "well", set()
        self.lock = threading.Lock()
        self.server = socket.create_server(("127.0.0.1", 0))
        self.port = self.server.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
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
            with self.lock:
                self.open |= {near, far}
            for pair in ((near, far), (far, near)):
                threading.Thread(target=self.pump, args=pair, daemon=True).start()

    def pump(self, source, sink):
        try:
            while data := source.recv(65536):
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

    def set(self, state):
        self.state = state
        if state == "cut":
            with self.lock:
                cut = list(self.open)
            for end in cut:
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)


class Soak:
    """The federation under test, the rounds observed so far, and the faults."""

    def __init__(self, args, folder):
        self.program, self.older, self.folder = args.program, args.older, folder
        self.dice, self.counts, self.left_out = random.Random(args.seed), collections.Counter(), []
        self.processes, self.names = {}, ["coordinator", *(f"w{n}" for n in range(WORKERS))]
        # The model digest that was observed after each round of each run.
        self.seen, self.saved, self.runs, self.wrong = {}, None, 0, []
        # The coordinator's resource use over time: memory in MB, open files and stored files.
        self.sizes = []
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        self.library = libraries[0] if libraries else None
        self.disk = folder / "disk"
        self.disk.mkdir()
        mounted = ["mount", "-t", "tmpfs", "-o", f"size={DISK_MB}M", "starling-soak", str(self.disk)]
        is_root = os.geteuid() == 0
        self.is_mounted = is_root and subprocess.run(mounted, check=False, capture_output=True).returncode == 0
        self.left_out += [] if self.is_mounted else ["full disks (needs root)"]
        self.left_out += [] if self.library else ["wrong clocks (needs faketime)"]
        self.left_out += [] if self.older else ["upgrades (needs --older)"]
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.lines = [Line(self.port) for _ in range(WORKERS)]
        self.configure()

    def configure(self):
        subprocess.run([self.program, "ca", "init", "--dir", self.folder / "ca"], check=True, capture_output=True)
        data = '[data.digits]\nkind = "digits"\ntrain = 300\ntest = 50\n'
        (self.folder / "coordinator.toml").write_text(
            f'listen = "127.0.0.1:{self.port}"\nthreads = 1\ndata_dir = "{self.disk}/data"\n'
            f'[tls]\nauthority = "{self.folder}/ca/authority.pem"\n{data}'
        )
        for name, line in zip(self.names[1:], self.lines, strict=True):
            (self.folder / f"{name}.toml").write_text(
                f'name = "{name}"\ncoordinator = "https://127.0.0.1:{line.port}"\nthreads = 1\n'
                f'state_dir = "{self.folder}/{name}"\n{data}'
            )

    def note(self, text):
        with open(self.folder / "faults.log", "a") as log:
            log.write(f"{time.strftime('%H:%M:%S')} {text}\n")

    # Processes

    def clock(self, name, offset):
        file = self.folder / f"{name}.clock"
        new = file.with_suffix(".new")
        new.write_text(offset)
        new.rename(file)

    def start(self, name, program=None, **more):
        environment = os.environ | {"FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"} | more
        if self.library:
            environment |= {"LD_PRELOAD": self.library, "FAKETIME_TIMESTAMP_FILE": str(self.folder / f"{name}.clock")}
        role = name if name == "coordinator" else "worker"
        command = [program or self.program, role, "--config", self.folder / f"{name}.toml"]
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def end(self, name, how=signal.SIGKILL):
        process = self.processes.pop(name)
        process.send_signal(how)
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            self.wrong.append(f"{name} did not end after {how.name}")
            process.kill()
            process.wait()

    def ask(self, *words):
        """Runs a command and returns its output as one JSON object per line, or `None` if the command fails."""
        command = [self.program, *words, "--json", "--coordinator", f"https://127.0.0.1:{self.port}"]
        command += ["--identity", self.folder / "ca/operator.pem"]
        try:
            asked = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        except subprocess.TimeoutExpired:
            return None
        return [json.loads(line) for line in asked.stdout.splitlines()] if asked.returncode == 0 else None

    def until(self, what, there, moving=lambda: None, patience=90):
        """Waits for a condition. Times out after `patience` seconds in which `moving` has not changed."""
        last, began = moving(), time.monotonic()
        while time.monotonic() - began < patience:
            if there():
                return
            time.sleep(0.5)
            if (new := moving()) != last:
                last, began = new, time.monotonic()
        self.wrong.append(f"{what}: not within {patience} s")

    # Runs

    def submit(self):
        kind = list(RUNS)[self.runs % len(RUNS)]
        rounds = self.dice.randint(50, 500)
        file = self.folder / "run.toml"
        least = "population = 3" if kind == "private" else "min_updates = 1"
        file.write_text(
            f'name = "{kind}"\nrounds = {rounds}\nseed = {self.runs}\nmodel = {{ kind = "linear" }}\n'
            f'data = {{ name = "digits" }}\nlocal = {{ steps = 20 }}\nevaluation = {{ every = 10 }}\n'
            f"cohort = {{ min_workers = 1, deadline_s = 10, rejoin_s = 5, {least} }}\n{RUNS[kind]}\n"
        )
        if self.ask("run", "submit", str(file)):
            self.runs += 1

    def look(self):
        """Records the committed rounds, and detects any earlier round that has changed or disappeared."""
        runs = self.ask("run", "list")
        if runs is None:
            return None
        known = {run["id"] for run in runs}
        self.wrong += [f"run {run} is gone" for run in self.seen if run not in known]
        for run in runs:
            rounds = self.seen.setdefault(run["id"], {})
            if run["state"] in ENDED and len(rounds) >= run["committed"]:
                continue
            detail = self.ask("run", "show", run["id"])
            for line in detail[0]["metrics"] if detail else []:
                before = rounds.setdefault(line["round"], line["model_digest"])
                if before != line["model_digest"]:
                    self.wrong.append(f"round {line['round']} of {run['id']} is another one than before")
        return runs

    def measure(self):
        process = pathlib.Path("/proc", str(self.processes["coordinator"].pid))
        megabytes = open_files = 0
        with contextlib.suppress(OSError, IndexError):  # The process may have exited.
            megabytes = int((process / "status").read_text().split("VmRSS:")[1].split()[0]) // 1024
            open_files = len(os.listdir(process / "fd"))
        stored_files = sum(len(names) for _, _, names in os.walk(self.disk / "data"))
        self.sizes.append((megabytes, open_files, stored_files))

    # Faults

    def fault_kill(self):
        name = self.dice.choice(self.names)
        self.end(name, self.dice.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM]))
        time.sleep(self.dice.uniform(0, 3))
        self.start(name)

    def fault_freeze(self):
        process = self.processes[self.dice.choice(self.names)]
        process.send_signal(signal.SIGSTOP)
        time.sleep(self.dice.uniform(1, 12))
        process.send_signal(signal.SIGCONT)

    def fault_line(self):
        line = self.dice.choice(self.lines)
        line.set(self.dice.choice(["cut", "silent"]))
        time.sleep(self.dice.uniform(0.5, 8))
        line.set("well")

    def fault_clock(self):
        if not self.library:
            return False
        name, clock = self.dice.choice(self.names), self.dice.choice(CLOCKS)
        self.note(f"the clock of {name} shows {clock}")
        self.clock(name, clock)
        if self.dice.random() < 0.3:
            self.end(name)
            self.start(name)
        time.sleep(self.dice.uniform(1, 15))
        self.clock(name, "+0")
        return True

    def fault_disk(self):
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

    def fault_restore(self):
        """Restores the backup, or creates one if there is none yet."""
        copy = self.folder / "backup"
        if self.saved is None or self.dice.random() < 0.5:
            seen = {run: dict(rounds) for run, rounds in self.seen.items()}
            if self.ask("backup", "--to", str(copy)):
                self.saved = seen
                return True
            return False
        self.end("coordinator")
        data = self.disk / "data"
        shutil.rmtree(data)
        shutil.copytree(copy, data)
        # Restoring a backup is expected to lose the rounds that were committed after it.
        self.seen = {run: dict(rounds) for run, rounds in self.saved.items()}
        self.start("coordinator")
        return True

    def fault_older(self):
        if not self.older:
            return False
        # Only workers are downgraded, because an older coordinator is not guaranteed to read a newer one's store.
        name = self.dice.choice(self.names[1:])
        self.end(name, signal.SIGTERM)
        self.start(name, self.older if self.dice.random() < 0.6 else None)
        return True

    def fault(self):
        kinds = {"kill": 6, "freeze": 2, "line": 5, "clock": 3, "disk": 2, "restore": 2, "older": 2}
        kind = self.dice.choices(list(kinds), kinds.values())[0]
        self.note(kind)
        if getattr(self, f"fault_{kind}")() is not False:
            self.counts[kind] += 1

    # Main loop

    def begin(self):
        for name in self.names:
            self.clock(name, "+0")
        # The coordinator is upgraded by its first restart.
        self.start("coordinator", self.older)
        self.until("the coordinator", lambda: self.ask("run", "list") is not None)
        for name in self.names[1:]:
            token = self.ask("token", "create", "--name", name)
            self.start(name, STARLING__TOKEN=token[0]["token"])
            self.until(f"{name}'s certificate", (self.folder / name / "identity.pem").exists)

    def go(self, seconds):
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

    def heal(self):
        """Ends all faults. Every run must then finish, or report why it is waiting."""
        for name in self.names:
            self.end(name, signal.SIGTERM)
            self.start(name)
        for line in self.lines:
            line.set("well")
        self.until("workers", lambda: sum(w["connected"] for w in self.ask("worker", "list") or []) == WORKERS)
        self.until("the end of all runs", self.is_over, lambda: sum(map(len, self.seen.values())))
        for run in self.look() or []:
            self.counts[f"{run['state']} runs"] += 1
            if run["state"] != "finished" and not run["reason"]:
                self.wrong.append(f"run {run['id']} is {run['state']} and does not say why")
        self.measure()

    def is_over(self):
        runs = self.look()
        return bool(runs) and all(run["state"] in ENDED for run in runs)

    def flat(self):
        """Compares the coordinator's early and late memory and file counts. Growth of more than 50 % is a leak."""
        told = []
        quarter = max(1, len(self.sizes) // 4)
        for what, sizes in zip(["MB", "open files", "stored files"], zip(*self.sizes, strict=True), strict=True):
            early, late = max(sizes[:quarter]), max(sizes[-quarter:])
            told.append(f"{early} to {late} {what}")
            if late > early * 1.5 + 30:
                self.wrong.append(f"it grows: {told[-1]}")
        return ", ".join(told)

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()
        if self.is_mounted:
            subprocess.run(["umount", str(self.disk)], check=False)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the program, built for release")
    parser.add_argument("--seconds", type=float, default=600, help="time with faults (600)")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--older", type=os.path.abspath, help="an earlier release, which workers go back to at times")
    parser.add_argument("--folder", help="for logs and state; a new one without it")
    args = parser.parse_args()
    if args.folder:
        pathlib.Path(args.folder).mkdir(parents=True, exist_ok=True)
    folder = pathlib.Path(tempfile.mkdtemp(prefix="starling-soak-", dir=args.folder))
    soak = Soak(args, folder)
    try:
        soak.go(args.seconds)
        flat = soak.flat()
    finally:
        soak.close()
    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(soak.counts.items()))
    rounds = sum(map(len, soak.seen.values()))
    left_out = f"; left out: {', '.join(soak.left_out)}" if soak.left_out else ""
    wrong = "; ".join(dict.fromkeys(soak.wrong))
    verdict = f"WRONG, see {folder}: {wrong}" if wrong else "all is there"
    print(f"seed {args.seed}, {args.seconds:.0f} s: {counts}; {rounds} rounds; {flat}{left_out}: {verdict}")
    if not wrong:
        shutil.rmtree(folder)
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
