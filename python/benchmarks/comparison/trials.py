"""Runs lists of trials as sweeps of `starling simulate`, which checkpoints them and skips the finished ones."""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comparison.images import ComparisonError

# The keys of a run file as dotted paths, such as `local.lr`.
Settings = Mapping[str, Any]

# The accuracy of guessing one of ten classes. A diverged trial scores this, so that it is never dropped from a mean.
CHANCE = 10.0
# How a simulation reports that its updates or weights left the representable range.
DIVERGENCE = re.compile(r"quarantined|rejected|infinite or not a number")

#: The algorithms whose papers weight all clients equally.
UNIFORM = (
    *("afedpd", "afedpdsam", "diloco", "fedadmm", "fedcm", "feddyn", "fedgamma", "fedlada", "fedlesam-d"),
    *("fedlesam-s", "fedpd", "fedslr", "fedsmoo", "fedspeed", "mofedsam", "qfedavg", "scaffold"),
)


@dataclass(frozen=True)
class Outcome:
    """The result of one trial. Accuracies are percentages on the held-out split after the last round.

    `accuracy` is the mean over the peers' models, or that of the model's average over rounds if the run keeps one.
    `model_accuracy` is that of the saved model: the peers' average, or the last global model. A trial that diverged has
    no `folder`.
    """

    accuracy: float
    model_accuracy: float
    folder: Path | None


@dataclass(frozen=True)
class Unlearned:
    """The files of a model before and after unlearning, and their held-out accuracies in per cent."""

    original: Path
    original_accuracy: float
    model: Path
    accuracy: float


@dataclass(frozen=True)
class Simulator:
    """The `starling` binary, with the folder for its trials and the number of trials that run concurrently."""

    program: str
    folder: Path
    parallel: int

    def run(self, trials: Sequence[Settings], data: Path) -> list[Outcome]:
        """Runs the trials that have not finished, and returns all outcomes in order.

        A trial's folder is named by its settings and data, so studies share the trials that they have in common.
        """
        labels = [_label(trial) for trial in trials]
        entries = {label: {"label": label, **trial} for label, trial in zip(labels, trials, strict=True)}
        out = self.folder / data.name
        out.mkdir(parents=True, exist_ok=True)
        file = out / "sweep.toml"
        file.write_text(
            "[sweep]\nsettings = [\n" + "".join(f"  {_toml(_as_published(e))},\n" for e in entries.values()) + "]\n"
        )
        # A sweep with one trial creates no subfolder.
        target = out if len(entries) > 1 else out / labels[0]
        command: list[str | Path] = ["simulate", file, "--data", data, "--out", target]
        states = {state["point"]: state for state in self._json(*command, "--list")}
        if pending := [label for label, state in states.items() if not _has_ended(state)]:
            options = [f"--parallel={self.parallel}", f"--threads={self.parallel}", "--device=cpu"]
            ended = self._call(*command, *options, *(f"--only={label}" for label in pending))
            states = {state["point"]: state for state in self._json(*command, "--list")}
            if unfinished := [label for label, state in states.items() if not _has_ended(state)]:
                raise ComparisonError(
                    f"trial {unfinished[0]} of {file} did not finish; repeat the command to resume\n{ended.stderr}"
                )
        return [_read_outcome(states[label]) for label in labels]

    def training_accuracy(self, outcome: Outcome, data: Path) -> float:
        """Returns the accuracy of a trial's saved model on all training images."""
        if outcome.folder is None:
            return CHANCE
        return self.accuracy(outcome.folder / "model.safetensors", outcome.folder / "run.toml", data, "--training")

    def accuracy(self, model: Path, run: Path, data: Path, *flags: str) -> float:
        """Returns the accuracy of a model file on held-out images, in per cent."""
        (found,) = self._json("evaluate", "--model", model, "--run", run, "--data", data, *flags, "--threads=1")
        return 100 * float(found["accuracy"])

    def unlearn(self, settings: Settings, seeds: Sequence[int], data: Path, flags: Settings) -> list[Unlearned]:
        """Unlearns the first client with each of two or more seeds. Calls that differ in `flags` share the training.

        The next call with the same settings overwrites the unlearned models.
        """
        out = self.folder / data.name / f"unlearning-{_label(settings)}"
        out.mkdir(parents=True, exist_ok=True)
        file = out / "unlearning.toml"
        file.write_text("".join(f"{key} = {_toml(value)}\n" for key, value in _as_published(settings).items()))
        options = [f"--{flag}={value}" for flag, value in flags.items()]
        options += [f"--seeds={','.join(map(str, seeds))}", f"--threads={self.parallel}", "--device=cpu"]
        options.append("--reproducible-noise")
        report = self._json("simulate", file, "--data", data, "--out", out, "--unlearn=worker-1", *options)[-1]
        return [
            # The second row is the method's result, and for retraining also the last.
            Unlearned(
                original=out / f"with-worker-1,seed={seed['seed']}" / "model.safetensors",
                original_accuracy=100 * seed["rows"][0]["held_out"],
                model=Path(seed["model_file"]),
                accuracy=100 * seed["rows"][1]["held_out"],
            )
            for seed in report["seeds"]
        ]

    def _call(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.program, *map(str, arguments), "--json"], capture_output=True, text=True)

    def _json(self, *arguments: str | Path) -> list[dict[str, Any]]:
        ended = self._call(*arguments)
        if ended.returncode != 0:
            raise ComparisonError(f"`starling {arguments[0]}` exited with {ended.returncode}: {ended.stderr}")
        return [json.loads(line) for line in ended.stdout.splitlines()]


def _as_published(settings: Settings) -> Settings:
    """Adds the key with which an algorithm weights all clients equally, if its paper does."""
    if settings.get("mode") == "decentralised":
        return {"topology.weighting": "peers", **settings}
    kind = str(settings.get("algorithm.base", settings.get("algorithm.kind")))
    return {"algorithm.weighting": "uniform", **settings} if kind in UNIFORM else settings


def _label(settings: Settings) -> str:
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()[:16]


def _has_ended(state: Mapping[str, Any]) -> bool:
    return state["state"] == "finished" or (state["state"] == "failed" and bool(DIVERGENCE.search(state["detail"])))


def _read_outcome(state: Mapping[str, Any]) -> Outcome:
    if state["state"] == "failed":
        return Outcome(CHANCE, CHANCE, None)
    folder = Path(state["folder"])
    summary = json.loads((folder / "summary.json").read_text())
    accuracy = summary.get("averages", {}).get("swa", summary)["accuracy"]
    return Outcome(100 * accuracy, 100 * summary.get("consensus_accuracy", summary["accuracy"]), folder)


def _toml(value: object) -> str:
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{key} = {_toml(inner)}" for key, inner in value.items()) + " }"
    return json.dumps(value)
