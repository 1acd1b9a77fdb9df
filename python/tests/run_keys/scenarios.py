"""Tiny runs of every kind on every target, and what can be observed of them."""

import json
import random
import shlex
import shutil
import struct
import sys
import tempfile
import zlib
from contextlib import ExitStack
from pathlib import Path

from safetensors import safe_open

from harness.processes import Processes, wait_until
from harness.settings import is_analysis, merged, write_toml
from harness.targets import Coordinator, Outcome, Peers, simulate, starling

CLIENTS = 4
BERT, LLAMA = "tiny/bert", "tiny/llama"
TEMPLATE = "{% for message in messages %}{{ message.content }}<|im_end|>{% endfor %}"
MODEL_COMMAND = [sys.executable, "-S", str(Path(__file__).with_name("model.py"))]
SCHEMA = {
    "version": 1,
    "kind": "table",
    "label": {"name": "label", "kind": "category", "values": ["0", "1", "2"]},
    "columns": [
        {"name": "x", "kind": "number", "mean": 0.5, "std": 0.3},
        {"name": "ward", "kind": "category", "values": ["north", "south"]},
        {"name": "smoker", "kind": "yes-no"},
    ],
}
DATA = {
    "rows": {"kind": "table", "path": "rows.csv"},
    "other": {"kind": "table", "path": "other.csv"},
    "images": {"kind": "folder", "path": "images"},
    "text": {"kind": "text", "path": "text.txt", "key": "none"},
    "reviews": {"kind": "table", "path": "reviews.csv"},
    "chats": {"kind": "table", "path": "chats.jsonl"},
}
RULES = """from starling.rule import Plan, Rule
class Near(Rule):
    pull = 0.9
    def plan(self, got, own):
        return Plan(prox=self.pull)
class Far(Near):
    pull = 0.1
"""

_COMMON = {
    "name": "keys",
    "model.kind": "linear",
    "data": {"name": "rows", "partition": {"kind": "size", "exponent": 0.5}},
}
_TRAINING = {**_COMMON, "rounds": 3, "local.batch": 10}
KINDS = {
    "training": _TRAINING,
    "custom": {**_TRAINING, "model": {"kind": "external", "name": "custom"}},
    "gossip": {
        **_TRAINING,
        "mode": "decentralised",
        "algorithm.kind": "dfedavg",
        "topology": {"kind": "ring", "nodes": CLIENTS},
    },
    "analysis": {"name": "keys", "data.name": "rows", "analysis.kind": "describe"},
    "evaluation": {
        **_COMMON,
        "data.partition": {"kind": "iid"},
        "rounds": 1,
        "evaluation": {"only": True, "federated": True},
    },
}
TARGETS = "simulator", "coordinator", "relay", "peer"
SUPPORTED = {
    "training": ("simulator", "coordinator", "relay"),
    "custom": ("simulator", "coordinator", "relay"),
    "gossip": ("simulator", "peer"),
    "analysis": ("simulator", "coordinator", "relay"),
    "evaluation": ("coordinator", "relay"),
}


def run_file(kind, *layers):
    """Returns the scenario's run file with further settings."""
    run = merged(KINDS[kind], *layers)
    is_custom = run.get("model", {}).get("kind") == "external"
    # Private runs do not negotiate the schema of a table.
    if "privacy" in run and run["data"]["name"] in ("rows", "other") and not is_custom:
        run["data"].setdefault("schema", SCHEMA)
    return run


def is_repeatable(target, run):
    """Whether a run gives the same models each time. Secret noise and the order of arrival do not repeat."""
    is_unordered = "async" in run or "barrier" in run.get("topology", {})
    is_unordered |= run.get("algorithm", {}).get("kind") in ("adpsgd", "osgp")
    return target == "simulator" or not (is_unordered or "privacy" in run)


def _png(rows):
    def chunk(body):
        return struct.pack(">I", len(body) - 4) + body + struct.pack(">I", zlib.crc32(body))

    header = struct.pack(">IIB4x", len(rows[0]), len(rows), 8)
    pixels = zlib.compress(b"".join(b"\0" + row for row in rows))
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR" + header) + chunk(b"IDAT" + pixels) + chunk(b"IEND")


def _write_inputs(folder):
    rng = random.Random(0)
    for name in "rows", "other":
        lines = ["x,y,days,visits,ward,smoker,dead,label"]
        for _ in range(400):
            x, y = round(rng.random(), 3), round(rng.random(), 3)
            flags = ["yes" if rng.random() < risk else "no" for risk in (y, x)]
            cells = x, y, rng.randint(1, 40), rng.randint(1, 4), rng.choice(["north", "south"]), *flags, round(x + y)
            lines.append(",".join(map(str, cells)))
        (folder / f"{name}.csv").write_text("\n".join(lines))
    for i in range(80):
        image = folder / f"images/{'ab'[i % 2]}/{i}.png"
        image.parent.mkdir(parents=True, exist_ok=True)
        image.write_bytes(_png([rng.randbytes(8) for _ in range(8)]))
    (folder / "text.txt").write_text("".join(rng.choices("abcdef ", k=1000)))
    reviews = [f"the film {i} is {word},{word}\n" for i, word in enumerate(["good", "bad"] * 30)]
    (folder / "reviews.csv").write_text("".join(["text,label\n", *reviews]))
    chats = [{"instruction": f"film {i}", "output": word} for i, word in enumerate(["good", "bad"] * 30)]
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, chats)))
    (folder / "chat.jinja").write_text(TEMPLATE)
    for name, rows in ("first", 40), ("second", 80):
        (folder / f"{name}.json").write_text(json.dumps([list(range(i, rows, CLIENTS)) for i in range(CLIENTS)]))
    (folder / "rules.py").write_text(RULES)
    for name in BERT, LLAMA:
        cache, commit = folder.parent / f"hub/models--{name.replace('/', '--')}", "0" * 40
        fixture = Path(__file__).parents[3] / "pretrained/tests/fixtures" / Path(name).name
        shutil.copytree(fixture, cache / "snapshots" / commit)
        (cache / "refs").mkdir()
        (cache / "refs/main").write_text(commit)


class Bench(ExitStack):
    """Starts each target on first use, and remembers the result of each run file."""

    def __init__(self, folder, program):
        super().__init__()
        self._folder, self._program, self._targets, self._seen = folder, program, {}, {}
        self._local = self.enter_context(self._processes())
        _write_inputs(self._local.folder)
        for outcome in "dead", "smoker":
            glm = {"kind": "glm", "family": "logistic", "outcome": outcome, "columns": ["x", "y"]}
            report = self._simulate(run_file("analysis", {"analysis": glm, "data.name": "other"})).models[0]
            shutil.copy(report.with_name("model.json"), self._local.folder / f"{outcome}.json")
        self._providers = {
            name: self._simulate(run_file("training", {"data.name": "images", "seed": seed})).models[0]
            for seed, name in enumerate(["first", "second"])
        }
        for name, model in self._providers.items():
            self._local.start(
                name, "starling", "provider", model, "--listen=127.0.0.1:0", f"--address-file={name}.address"
            )

    def _processes(self):
        processes = Processes(Path(tempfile.mkdtemp(dir=self._folder)), self._program)
        processes.environment |= {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(self._folder / "hub")}
        processes.show_logs = lambda: None  # They cover hundreds of runs.
        return processes

    def _start(self, target, processes):
        inputs = self._local.folder
        for name in "dead.json", "smoker.json", "rules.py", "first.json", "second.json", "chat.jinja":
            shutil.copy(inputs / name, processes.folder)
        data = {name: {**keys, "path": inputs / keys["path"]} for name, keys in DATA.items()}
        site = {"data": data, "model.custom.command": MODEL_COMMAND, "rules.own": "allowed"}
        site["pretrained.download"] = [BERT, LLAMA]
        if target != "peer":
            analyses = ["describe", "glm", "cox", "kaplan-meier", "trees", "thresholds"]
            site["policy"] = {"analyses": analyses, "trusts_coordinator": True, "min_records": 1}
            site["policy"] |= {"expressions": True, "site_variable": True}
            site["secure"] = {"secret": processes.new_secret(), "required": False}
            for name in self._providers:
                file = inputs / f"{name}.address"
                wait_until(lambda file=file: file.exists() and file.read_text(), "the provider")
                site[f"provider.{name}"] = {
                    "url": f"http://{file.read_text().strip()}/score",
                    "data": ["images"],
                    "queries": 10**9,
                }
        sites = {f"worker-{i + 1}": {**site, "share": {"index": i, "of": CLIENTS}} for i in range(CLIENTS)}
        if target == "peer":
            return Peers(processes, sites)
        return Coordinator(
            processes, sites, {"data": {name: data[name] for name in ("rows", "text")}}, relay=target == "relay"
        )

    def _simulate(self, run):
        model = run.get("model", {})
        flags = [] if "topology" in run else ["--clients", CLIENTS]
        if model.get("kind") == "external":
            return simulate(self._local, run, *flags, "--model", shlex.join(MODEL_COMMAND))
        if "provider" in model:
            flags += ["--provider", self._providers[model["provider"]]]
        return simulate(self._local, run, *flags, "--data", DATA[run["data"]["name"]]["path"])

    def simulate_sweep(self, run):
        """Returns the summary of each trial."""
        file = write_toml(self._local.folder / "sweep.toml", run)
        starling(self._local, "simulate", file, "--data=rows.csv", "--out=sweep").check_returncode()
        return [json.loads(path.read_text()) for path in self._local.folder.glob("sweep/*/summary.json")]

    def check(self, target, run):
        """Returns the error of `run check`, if any, and the keys that it reports as unused."""
        file = write_toml(self._local.folder / "check.toml", run)
        ended = starling(self._local, "run", "check", file, "--target", target, "--json")
        if ended.returncode:
            return ended.stderr, []
        return None, [warning["key"] for warning in json.loads(ended.stdout)["warnings"]]

    def run(self, target, run):
        """Like `run_again`, but runs each file only once."""
        key = target, json.dumps(run, sort_keys=True)
        if key not in self._seen:
            self._seen[key] = self.run_again(target, run)
        return self._seen[key]

    def run_again(self, target, run):
        """Runs a file on a target."""
        if target == "simulator":
            return self._simulate(run)
        if "privacy" in run:
            # Ledgers outlive a run, so each private run gets its own processes.
            with self._processes() as processes:
                return self._deploy(self._start(target, processes), target, run)
        if target not in self._targets:
            self._targets[target] = self._start(target, self.enter_context(self._processes()))
        return self._deploy(self._targets[target], target, run)

    def _deploy(self, deployment, target, run):
        if target == "peer":
            # The first messages of gossip may be sent before their receiver is ready. Exact sums refuse the key.
            retrying = {**run, "topology": {"retry_ms": 200, **run["topology"]}}
            error, unused = self.check(target, retrying)
            return deployment.run(run if error or "topology.retry_ms" in unused else retrying)
        flags = []
        if run.get("evaluation", {}).get("only"):
            inputs = {
                key: value
                for key, value in run["data"].items()
                if key in ("name", "schema", "size", "fit", "sequence", "predicts")
            }
            source = {"name": "keys", "rounds": 1, "model": run.get("model"), "data": inputs}
            trained = self.run(target, merged(source, {"local": run["local"]} if "provider" in run["model"] else {}))
            if trained.error:
                return Outcome(error=trained.error)
            flags = ["--from", trained.summary["id"]]
        elif "privacy" in run and run.get("model", {}).get("kind") == "external":
            flags = ["--weights", self.run("simulator", run_file("custom")).models[0]]
        until = ["worker_declined", "update_rejected", "round_short"]
        if "async" in run:
            until.remove("update_rejected")  # A stale update is routine.
        needed = [run.get("cohort", {}).get(key, 1) for key in ("min_workers", "min_updates")]
        if max(needed) > CLIENTS or run.get("model", {}).get("name") == "absent":
            until.append("submitted")
        outcome = deployment.run(run, *flags, until=until)
        for name in run.get("average", {}) if outcome.models else ():
            file = outcome.models[0].with_stem(name)
            deployment.processes.run(
                "starling", "run", "export", outcome.summary["id"], "--average", name, "--out", file
            )
            with safe_open(file, "numpy") as model:
                outcome.summary[name] = model.get_tensor(min(model.keys())).tolist()
        return outcome


def observe(target, run, outcome):
    """Returns the results that repeat exactly. Output that merely echoes the run file is left out."""
    if outcome.error:
        return None
    if not is_repeatable(target, run):
        return [line.get("epsilon") for line in outcome.rounds[-1:]]
    if is_analysis(run):
        uploaded = [line["bytes_up"] for line in outcome.rounds]
        return outcome.summary["name"], json.loads(outcome.models[0].read_text()), uploaded
    with safe_open(outcome.models[0], "numpy") as model:
        exported = [model.metadata().get(key) for key in ("run" if target == "peer" else "name", "schema")]
    if target == "peer":
        return exported, [(line["model_digest"], line["eval_loss"]) for line in outcome.rounds]
    ignored = {"seconds", "peak_bytes", "metrics_file", "model_file", "plot_file", "seed", "algorithm"}
    ignored |= {"id", "spec", "metrics", "alerts", "data", "model", "project", "description", "tags", "submitted_ms"}
    # Simulated time is virtual. What a real worker downloads depends on the model that it already has.
    varying = () if target == "simulator" else ("seconds", "bytes_down")
    rounds = [{key: value for key, value in line.items() if key not in varying} for line in outcome.rounds]
    return exported, rounds, {key: value for key, value in outcome.summary.items() if key not in ignored}
