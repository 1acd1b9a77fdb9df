"""The operator's client, which submits and controls runs.

It calls the `starling` binary with `--json`, so it needs no gRPC library and validates settings as the command does.
"""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import IO, Any, Literal

from starling.catalogue import Catalogue
from starling.errors import StarlingError
from starling.launcher import describe_exit, find_binary, shell_exit_code, to_arguments
from starling.report import Report
from starling.results import OnRound, Round, RoundCallbacks, flatten_metrics
from starling.settings import RunSettings, run_file
from starling.site_check import SiteCheck
from starling.standard_error import final_error, is_warning

RunState = Literal["waiting", "running", "paused", "finished", "cancelled", "failed", "exhausted", "unknown"]
Event = dict[str, Any]
# The exit code of `starling run watch` for a run that has spent its privacy budget. Its model is valid.
EXHAUSTED = 3
# Seconds between two checks of the timeout while no event arrives.
POLL_INTERVAL = 0.2
# Events that explain why a run does not advance, or why its result may be poor.
WARNINGS = ("alert", "run_refused", "update_rejected", "worker_declined", "quarantined", "metric_missing")


@dataclass(frozen=True)
class Run:
    """The state of a run at the time of a `Client` call.

    Attributes:
        id: The unique ID, such as `digits-1`.
        name: The name in the run's settings.
        state: `waiting`, `running`, `paused`, `finished`, `cancelled`, `failed` or `exhausted`.
        committed: The number of completed rounds.
        rounds: The number of planned rounds.
        reason: Why the run waits or has stopped, if there is a reason.
        model_digest: The digest of the latest model.
        metrics: One dictionary per round, as from `starling.simulate`. Only `show` and `watch` fill it in.
        details: Every field that the command prints with `--json`.
        project: The run's project. Only `list_runs`, `show` and `watch` fill in this and the following attributes.
        submitter: The name of the person who submitted the run, if it is known.
        submitted: The time of submission, if it is known.
        description: The purpose of the run.
        tags: The run's labels.
        cause: The stable `code` of `reason` and its `arguments`, if it has one.
        declines: The `worker`, `round`, `reason`, `detail` and `cause` of each worker's latest decline. Only `show` and
            `watch` fill it in.
        summary: What the result of an ended run left out, and how good it is: `sites`, `rows`, `scores`, `warnings`,
            `notes` and `unchecked`. It is `None` before the end, and if the coordinator is too old to provide it.

    Example:
        >>> run = client.watch(client.submit("run.toml"))  # doctest: +SKIP
        >>> run.state, run.metrics[-1]["accuracy"]  # doctest: +SKIP
    """

    id: str
    name: str
    state: RunState
    committed: int
    rounds: int
    reason: str
    model_digest: str
    metrics: list[Round] = field(repr=False)
    details: Mapping[str, Any] = field(repr=False)
    project: str | None = field(default=None, repr=False)
    submitter: str | None = field(default=None, repr=False)
    submitted: datetime | None = field(default=None, repr=False)
    description: str = field(default="", repr=False)
    tags: tuple[str, ...] = field(default=(), repr=False)
    cause: Mapping[str, Any] | None = field(default=None, repr=False)
    declines: tuple[Mapping[str, Any], ...] = field(default=(), repr=False)
    summary: Mapping[str, Any] | None = field(default=None, repr=False)

    @property
    def warnings(self) -> dict[str, str]:
        """Why the result may be wrong: the text of each warning in `summary`, by its code."""
        return _warnings(self.summary)


class Client:
    """Submits, lists, watches, controls and exports the runs of a coordinator.

    A method that takes a run accepts a `Run`, its ID, or its name if that is unique. Every method raises
    `StarlingError` with the reason and the exit code if its command fails.

    Args:
        coordinator: The coordinator's URL, or a list of URLs if it has standbys. The default is
            `STARLING_COORDINATOR`, or else `https://127.0.0.1:7077`.
        identity: Your key and certificate. The default is `STARLING_IDENTITY`, or else that of `starling login`.
        insecure: Whether to allow an unencrypted connection to a host other than loopback.

    Example:
        >>> from starling import Client
        >>> client = Client("https://fl.example.org:7077", identity="ca/operator.pem")
        >>> run = client.watch(client.submit("run.toml"), on_round=print)  # doctest: +SKIP
        >>> client.export(run, "model.safetensors")  # doctest: +SKIP
    """

    def __init__(
        self,
        coordinator: str | list[str] | tuple[str, ...] | None = None,
        *,
        identity: str | os.PathLike[str] | None = None,
        insecure: bool = False,
    ) -> None:
        path = None if identity is None else os.path.abspath(identity)
        self._target = {"coordinator": coordinator, "identity": path, "insecure": insecure}

    def submit(
        self,
        settings: RunSettings,
        *,
        weights: str | os.PathLike[str] | None = None,
        from_run: Run | str | None = None,
        last: bool = False,
        signing_key: str | os.PathLike[str] | None = None,
        valid: str | None = None,
        single_use: bool = False,
        sign_weights: bool = False,
        base: str | os.PathLike[str] | None = None,
        project: str | None = None,
        description: str | None = None,
        tags: str | Sequence[str] = (),
        code: str | os.PathLike[str] | None = None,
    ) -> Run:
        """Validates and submits a run, without waiting for it.

        Args:
            settings: The path of a run file, or a dictionary with the same structure.
            weights: A safetensors file with the initial weights, or a PEFT adapter for a pretrained model.
            from_run: A run whose model, as `export` writes it, gives the initial weights.
            last: Whether to start from the last round of `from_run` instead of its best.
            signing_key: A key from `starling run key create`, for sites that accept only signed runs.
            valid: The time after which the signature expires, such as `"12h"` or `"7d"`.
            single_use: Whether each site accepts the signature only once.
            sign_weights: Whether the signature covers `weights`, or else the weights that follow from the seed.
            base: A folder with the base model of the adapter in `weights`. The default is the cache or hub.
            project: The run's project, instead of `project` in the settings.
            description: The purpose of the run, instead of `description` in the settings.
            tags: Labels for filtering, instead of `tags` in the settings.
            code: A folder with the code of a custom model, which is sent to the sites for their owners' approval.

        Returns:
            The new run.
        """
        origin = from_run and _id(from_run)
        flags: dict[str, Any] = {"weights": weights, "from": origin, "signing_key": signing_key, "base": base}
        flags |= {"valid": valid, "single_use": single_use, "sign_weights": sign_weights, "code": code}
        flags |= {"project": project, "description": description, "tag": _names(tags), "last": last}
        with run_file(settings) as file:
            return _parse_run(self._call(["run", "submit"], flags, file)[0])

    def copy(
        self,
        run: Run | str,
        *,
        name: str | None = None,
        project: str | None = None,
        description: str | None = None,
        tags: str | Sequence[str] = (),
    ) -> Run:
        """Submits the settings of an existing run again. The copy is not signed.

        Args:
            run: The run to copy.
            name: The name of the new run. By default, this and the following values are the original's.
            project: Its project.
            description: Its purpose.
            tags: Its labels.

        Returns:
            The new run.
        """
        flags = {"name": name, "project": project, "description": description, "tag": _names(tags)}
        return _parse_run(self._call(["run", "copy"], flags, _id(run))[0])

    def catalogue(self, dataset: str | None = None, *, project: str | None = None) -> Catalogue:
        """Reads what site owners have published about the data sets of your projects.

        Args:
            dataset: The only data set to read.
            project: The only project whose sites and data sets are read.

        Returns:
            The entries, which `Catalogue.columns` arranges by site.
        """
        return Catalogue(self._call(["catalogue"], {"project": project}, *([] if dataset is None else [dataset])))

    def check_sites(
        self,
        settings: RunSettings,
        *,
        timeout: int | None = None,
        weights: str | os.PathLike[str] | None = None,
        signing_key: str | os.PathLike[str] | None = None,
        valid: str | None = None,
        single_use: bool = False,
        sign_weights: bool = False,
        request_approval: bool = False,
        project: str | None = None,
        code: str | os.PathLike[str] | None = None,
    ) -> SiteCheck:
        """Lists every site's problems with a run, without starting it or charging a budget.

        Args:
            settings: The path of a run file, or a dictionary with the same structure.
            timeout: The seconds that a site has for each of its one or two replies. The default is 60.
            weights: A safetensors file with the initial weights, whose schema the run would use.
            signing_key: A key from `starling run key create`, for sites that accept only signed runs.
            valid: The time after which the signature expires, such as `"12h"` or `"7d"`.
            single_use: Whether each site accepts the signature only once.
            sign_weights: Whether the signature covers `weights`, or else the weights that follow from the seed.
            request_approval: Whether to ask owners who approve each run to approve this check of their rows.
            project: The run's project, instead of `project` in the settings.
            code: A folder with the code of a custom model. Each site trains one step on its synthetic data.

        Returns:
            The findings. A problem at a site does not raise an exception.
        """
        self._wait_for_workers()
        flags: dict[str, Any] = {"timeout": timeout, "weights": weights, "signing_key": signing_key, "project": project}
        flags |= {"valid": valid, "single_use": single_use, "sign_weights": sign_weights, "code": code}
        with run_file(settings) as file:
            command = self._command(["run", "check", "--sites"], {**flags, "request_approval": request_approval}, file)
            ended = subprocess.run([find_binary("starling"), *command], stdin=subprocess.DEVNULL, capture_output=True)
        if not ended.stdout:
            raise command_error(ended.returncode, ended.stderr.decode(errors="replace"))
        found = json.loads(ended.stdout)["site_check"]
        return SiteCheck(found["id"], found["status"], found["sites"], found["findings"])

    def list_runs(
        self,
        *,
        limit: int | None = None,
        after: Run | str | None = None,
        reverse: bool = False,
        project: str | None = None,
        submitter: str | None = None,
        tags: str | Sequence[str] = (),
        states: RunState | Sequence[RunState] = (),
        dataset: str | None = None,
        search: str | None = None,
        days: int | None = None,
    ) -> list[Run]:
        """Lists the runs of your projects that meet all filters, in order of submission, or one page of them.

        Args:
            limit: The maximum number of runs. By default, all are listed.
            after: The last run of the previous page, or its id.
            reverse: Whether to list the newest run first.
            project: The runs' project.
            submitter: The name of their submitter, or `"me"`.
            tags: Labels that each run must all have.
            states: The states, one of which each run must be in.
            dataset: The runs' data set.
            search: A text in each run's ID, description or tags.
            days: The number of past days in which the runs were submitted.

        Returns:
            The runs, without their metrics. The list is empty after the last page.
        """
        page = {"limit": limit, "after": None if after is None else _id(after), "reverse": reverse}
        filters = {"project": project, "submitter": submitter, "tag": _names(tags), "state": _names(states)}
        flags = {**page, **filters, "dataset": dataset, "search": search, "days": days}
        return [_parse_run(record) for record in self._call(["run", "list"], flags)]

    def show(self, run: Run | str) -> Run:
        """Reads the current state of a run.

        Args:
            run: The run.

        Returns:
            The run, with the metrics of its rounds.
        """
        return self._control("show", run)

    def watch(
        self,
        run: Run | str,
        *,
        on_round: OnRound = None,
        on_event: Callable[[Event], object] | None = None,
        timeout: float | None = None,
    ) -> Run:
        """Follows a run from its first round until it ends. An interrupt or an exception does not stop the run.

        Args:
            run: The run.
            on_round: A function, or a list of functions, to call with the metrics of each round.
            on_event: A function to call with every event of the run's log. By default, alerts, events about workers
                that refuse or fail, and the result's warnings are printed to standard error.
            timeout: The maximum number of seconds to wait.

        Returns:
            The run, which has finished or has spent its privacy budget.

        Raises:
            StarlingError: If the run failed or was cancelled.
            TimeoutError: If the run has not ended within `timeout`.
        """
        callbacks, run_id, metrics = RoundCallbacks(on_round), _id(run), []
        on_event = on_event or partial(_print_warning, printed=set())
        with closing(self._events(run_id, timeout)) as events:
            for event in events:
                on_event(event)
                if event.get("event") == "round_metrics":
                    metrics.append(flatten_metrics(event["metrics"]))
                    callbacks(metrics[-1])
        return replace(self.show(run_id), metrics=metrics)

    def logs(self, run: Run | str) -> dict[str, str]:
        """Reads the logs of a run's delivered code that site owners have released.

        Args:
            run: The run.

        Returns:
            The text of each log by its site.
        """
        return {log["site"]: log["text"] for log in self._call(["run", "code"], {}, _id(run))[0]["logs"]}

    def cancel(self, run: Run | str) -> Run:
        """Cancels a run permanently.

        Args:
            run: The run.

        Returns:
            The cancelled run.
        """
        return self._control("cancel", run)

    def pause(self, run: Run | str) -> Run:
        """Pauses a run.

        Args:
            run: The run.

        Returns:
            The paused run.
        """
        return self._control("pause", run)

    def resume(self, run: Run | str) -> Run:
        """Resumes a paused run, or a failed run from its last completed round.

        Args:
            run: The run.

        Returns:
            The resumed run.
        """
        return self._control("resume", run)

    def export(
        self,
        run: Run | str,
        to: str | os.PathLike[str],
        *,
        best: bool = False,
        last: bool = False,
        average: Literal["ema", "swa"] | None = None,
        force: bool = False,
        table: str | None = None,
        model: bool = False,
        analysis: str | None = None,
    ) -> Path:
        """Writes the model of a run to a safetensors file, or the result of an analysis.

        It is the model of the best round if the settings have `evaluation.best`, and otherwise that of the last.

        Args:
            run: The run.
            to: The file to write. For an analysis, the extension selects CSV, JSON or SVG.
            best: Whether to fail if the run has no best round.
            last: Whether to export the last round's model instead of the best.
            average: The weight average to export, which needs `[average]` in the settings.
            force: Whether to overwrite an existing file.
            table: For an analysis, the table to write as CSV. The default is the main table.
            model: For an analysis, whether to write the fitted regression or trees instead of the result.
            analysis: For a run with several analyses, the name of the one to write.

        Returns:
            The path of the file.
        """
        flags = {"to": Path(to), "best": best, "average": average, "force": force, "table": table, "model": model}
        self._call(["run", "export"], {**flags, "last": last, "analysis": analysis}, _id(run))
        return Path(to)

    def report(self, run: Run | str) -> Report:
        """Downloads the result of a finished analysis. For an HTML page about any run, use `export_report`.

        Args:
            run: The run, whose settings have an `analysis` or `analyses` section.

        Returns:
            The result, with tables that `pandas.DataFrame` accepts.
        """
        with tempfile.TemporaryDirectory() as folder:
            return Report.read(self.export(run, Path(folder, "report.json")))

    def export_report(self, run: Run | str, to: str | os.PathLike[str] | None = None, *, force: bool = False) -> Path:
        """Writes a run's results, plots, sites, privacy cost and settings as one self-contained HTML page.

        Args:
            run: The run, which may be in any state and may be an analysis.
            to: The file to write. The default is the run's ID with `.html`, in the current folder.
            force: Whether to overwrite an existing file.

        Returns:
            The path of the file.
        """
        flags = {"to": None if to is None else Path(to), "force": force}
        return Path(self._call(["run", "report"], flags, _id(run))[0]["file"])

    def export_adapter(self, run: Run | str, to: str | os.PathLike[str], model: Any, *, best: bool = False) -> Path:
        """Writes the result of a LoRA run to a folder that `PeftModel.from_pretrained` loads.

        Args:
            run: The run.
            to: The folder to write. An adapter in it is replaced.
            model: A new PEFT model that is built as on the workers. See `starling.peft.save_adapter`.
            best: Whether to fail if the run has no best round.

        Returns:
            The path of the folder.
        """
        from starling.peft import save_adapter

        with tempfile.TemporaryDirectory() as folder:
            save_adapter(model, self.export(run, Path(folder, "model.safetensors"), best=best), to)
        return Path(to)

    def export_pretrained(
        self,
        run: Run | str,
        to: str | os.PathLike[str],
        *,
        format: Literal["peft", "merged", "gguf"] = "peft",
        dtype: Literal["f32", "f16", "bf16", "q8_0"] | None = None,
        base: str | os.PathLike[str] | None = None,
        best: bool = False,
        force: bool = False,
    ) -> Path:
        """Writes the result of a run with `kind = "pretrained"` for PEFT, transformers or llama.cpp.

        Args:
            run: The run.
            to: The folder to write, or the file for GGUF.
            format: The adapter alone, or the adapter merged into its base as a checkpoint or as GGUF.
            dtype: The type of merged weights. The default is `f32`, or `f16` for GGUF.
            base: A folder with the base model for merging. The default is the Hugging Face cache or hub.
            best: Whether to fail if the run has no best round.
            force: Whether to overwrite an existing output.

        Returns:
            The path that was written.
        """
        flags = {format: Path(to), "dtype": dtype, "base": base, "best": best, "force": force}
        self._call(["run", "export"], flags, _id(run))
        return Path(to)

    def _control(self, action: str, run: Run | str) -> Run:
        return _parse_run(self._call(["run", action], {}, _id(run))[0])

    def _command(self, words: Sequence[str], flags: Mapping[str, Any], *operands: str) -> list[str]:
        return [*words, *to_arguments({**self._target, **flags}), "--json", "--", *operands]

    def _call(self, words: Sequence[str], flags: Mapping[str, Any], *operands: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in run_binary(self._command(words, flags, *operands)).splitlines()]

    def _wait_for_workers(self) -> None:
        """Waits for the workers that this client has started, if there are any."""

    def _check_processes(self) -> None:
        """Raises if waiting for a run is pointless. Only a client that owns the federation's processes can know."""

    def _events(self, run: str, timeout: float | None) -> Generator[Event, None, None]:
        command, began = [find_binary("starling"), *self._command(["run", "watch"], {}, run)], time.monotonic()
        lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        log: list[str] = []
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as process:
            readers = [
                threading.Thread(target=_forward_lines, args=(process.stdout, lines), daemon=True),
                threading.Thread(target=_collect_log, args=(process.stderr, log), daemon=True),
            ]
            for reader in readers:
                reader.start()
            try:
                while True:
                    if timeout is not None and time.monotonic() - began > timeout:
                        raise TimeoutError(f"run {run} has not ended after {timeout} s, and continues")
                    try:
                        line = lines.get(timeout=POLL_INTERVAL)
                    except queue.Empty:
                        self._check_processes()
                        continue
                    if not line:
                        break
                    yield json.loads(line)
                code = process.wait()
            finally:
                process.kill()
                for reader in readers:
                    reader.join()
            if code not in (0, EXHAUSTED):
                raise command_error(code, "".join(log))


def run_binary(arguments: Sequence[str], *, quiet: bool = False) -> bytes:
    """Runs the binary and returns its output. Unless `quiet`, its notes are passed on to standard error."""
    ended = subprocess.run([find_binary("starling"), *arguments], stdin=subprocess.DEVNULL, capture_output=True)
    log = ended.stderr.decode(errors="replace")
    if ended.returncode:
        raise command_error(ended.returncode, log)
    if not quiet:
        print(log, end="", file=sys.stderr)
    return ended.stdout


def command_error(code: int, log: str) -> StarlingError:
    """Builds the exception for a failed command from its standard error, which ends with the reason."""
    reason = final_error(log) or log.strip() or f"`starling` {describe_exit(code)}"
    return StarlingError(reason, shell_exit_code(code), cause=_reported_cause(log))


def _reported_cause(log: str) -> Mapping[str, Any] | None:
    """Returns the cause in the JSON object that a command prints when it fails."""
    for line in reversed(log.splitlines()):
        if line.startswith("{"):
            with suppress(ValueError):
                if "exit_code" in (report := json.loads(line)):
                    cause: Mapping[str, Any] | None = report.get("cause")
                    return cause
    return None


def _forward_lines(source: IO[bytes], lines: queue.SimpleQueue[bytes]) -> None:
    for line in source:
        lines.put(line)
    lines.put(b"")


def _collect_log(source: IO[bytes], log: list[str]) -> None:
    """Keeps the log of `run watch`, and prints its warnings about the coordinator, such as a full disk."""
    for line in source:
        log.append(line.decode(errors="replace"))
        if is_warning(log[-1]):
            print(log[-1], end="", file=sys.stderr)


def _print_warning(event: Event, printed: set[str]) -> None:
    """Prints an event that needs attention, unless it repeats an earlier one."""
    for text in _warnings(event.get("summary")).values():
        if text not in printed:
            printed.add(text)
            print("warning:", text, file=sys.stderr)
    if event.get("event") in WARNINGS:
        # An alert's detail is a whole sentence that names its worker.
        keys = ("detail", "remedy") if event["event"] == "alert" else ("event", "worker", "detail")
        parts = [event.get(key) for key in keys]
        if event["event"] == "metric_missing":
            parts = [
                f"the metric `{event['metric']}` was not reported, so it cannot select a model or stop the run; "
                f"the metrics are {', '.join(event['measured'])}"
            ]
        if (text := ": ".join(str(part) for part in parts if part)) not in printed:
            printed.add(text)
            print("warning:", text, file=sys.stderr)


def _warnings(summary: Mapping[str, Any] | None) -> dict[str, str]:
    return {warning["cause"]["code"]: warning["text"] for warning in (summary or {}).get("warnings", ())}


def _id(run: Run | str) -> str:
    return run.id if isinstance(run, Run) else run


def _names(names: str | Sequence[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _parse_run(record: Mapping[str, Any]) -> Run:
    submitted_ms = record.get("submitted_ms")
    return Run(
        id=record["id"],
        name=record["name"],
        state=record["state"],
        committed=record["committed"],
        rounds=record["rounds"],
        reason=record["reason"] or "",
        model_digest=record["model_digest"] or "",
        metrics=[flatten_metrics(line) for line in record.get("metrics", [])],
        details=record,
        project=record.get("project"),
        submitter=record.get("submitter_name"),
        submitted=datetime.fromtimestamp(submitted_ms / 1000, timezone.utc) if submitted_ms else None,
        description=record.get("description", ""),
        tags=tuple(record.get("tags", ())),
        cause=record.get("cause"),
        declines=tuple(record.get("declines", ())),
        summary=record.get("summary"),
    )
