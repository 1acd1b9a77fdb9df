"""A real federation on loopback for notebooks and tests: a coordinator with its own certificate authority, and workers.

Models that are defined in a notebook cannot be imported by another process, so threads of this process serve them.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from types import TracebackType
from typing import Any

from starling.channel import start_connected
from starling.client import POLL_INTERVAL, Client, Event, Run, command_error, run_binary
from starling.errors import StarlingError
from starling.launcher import EXIT_TIMEOUT, find_binary, to_arguments
from starling.log_relay import LogRelay
from starling.model import Model
from starling.settings import RunSettings, to_toml
from starling.standard_error import final_error
from starling.supervisor import start_supervised, stop
from starling.wire import Connection, Json, Responder

PROTECTIONS = {"policy", "budgets", "secure", "send_statistics", "describes_data"}
TRIAL_POLICY = {"min_records": 1, "expressions": True, "site_variable": True, "score_histograms": True}
# Seconds that the coordinator gets to start listening, and that a submission waits for the workers to connect.
START_TIMEOUT = 60
# Models in one process share global random generators, so they take turns.
_MODEL_LOCK = threading.Lock()


class LocalFederation(Client):
    """A context manager that starts a coordinator on this machine. It is also the `Client` of that coordinator.

    The coordinator listens on a free loopback port and requires certificates. The end of the `with` block stops all
    processes and deletes their state, so export your results inside the block. In a notebook, use `start` and `close`
    instead. The output of the workers' scripts and the workers' warnings about the model go to standard error.

    Args:
        config: More settings for the coordinator, with the structure of `coordinator.toml`.

    Attributes:
        url: The coordinator's URL.
        folder: The temporary folder, with the operator's identity in `ca/operator.pem` and a log for each process.

    Example:
        >>> import starling
        >>> with starling.LocalFederation() as federation:  # doctest: +SKIP
        ...     for site in range(2):
        ...         federation.add_worker(make_model(site))
        ...     run = federation.watch(federation.submit("run.toml"), on_round=print)
    """

    url: str
    folder: Path

    def __init__(self, config: Mapping[str, Any] | None = None) -> None:
        self._config = dict(config or {})
        self._cleanup: ExitStack | None = None
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._failures: list[BaseException] = []
        self._models: list[object] = []
        self._relays: list[LogRelay] = []
        # The workers whose owners review runs or code.
        self._reviewers: list[str] = []
        # The processes whose failure has been raised.
        self._reported: set[str] = set()

    def __enter__(self) -> LocalFederation:
        return self.start()

    def start(self) -> LocalFederation:
        """Starts the coordinator, like the start of a `with` block.

        Returns:
            This federation.

        Raises:
            RuntimeError: If it is already running.
        """
        if self._cleanup is not None:
            raise RuntimeError("the federation is already running; call `close` first")
        with ExitStack() as cleanup:
            self._processes, self._failures, self._models, self._reported = {}, [], [], set()
            # On Windows, the worker of a killed script may still have its files open.
            temporary = tempfile.TemporaryDirectory(prefix="starling-", ignore_cleanup_errors=sys.platform == "win32")
            self.folder = Path(cleanup.enter_context(temporary))
            self._cleanup, self._relays, self._reviewers = cleanup, [], []
            cleanup.callback(self._relay_logs)
            cleanup.callback(setattr, self, "_cleanup", None)
            self.url = f"https://{self._start_coordinator()}"
            super().__init__(self.url, identity=self.folder / "ca/operator.pem")
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Stops all processes and deletes their state, like the end of a `with` block."""
        if self._cleanup is not None:
            self._cleanup.close()

    def approve(self, run: Run | str) -> None:
        """Approves a run and its delivered code as the owner of each worker that reviews them.

        Args:
            run: The run.

        Raises:
            TimeoutError: If no worker has received the run after a minute.
        """
        self._running()
        run_id, deadline = self.show(run).id, time.monotonic() + START_TIMEOUT
        waiting, has_approved = set(self._reviewers), False
        while waiting and time.monotonic() < deadline:
            self._check_processes()
            for name in sorted(waiting):
                site = [f"--config={self.folder / f'{name}.toml'}", f"--state-dir={self.folder / f'state-{name}'}"]
                listed = run_binary(["worker", "pending", "--all", "--json", *site], quiet=True).splitlines()
                for request in (request for request in map(json.loads, listed) if request["run"] == run_id):
                    run_binary(["worker", "approve", request["id"], *site], quiet=True)
                    waiting.discard(name)
                    has_approved = True
            time.sleep(POLL_INTERVAL if waiting else 0)
        if not has_approved:
            raise TimeoutError(f"no worker was asked to approve {run_id}; give `add_worker` a `policy` that reviews it")

    def add_worker(
        self,
        model: Model | None = None,
        *,
        script: str | os.PathLike[str] | None = None,
        args: Sequence[object] = (),
        name: str | None = None,
        config: Mapping[str, Any] | None = None,
    ) -> str:
        """Starts a worker. Without `model` and `script`, it trains built-in models on the data in `config`.

        Args:
            model: A model that a thread of this process serves. Each worker needs its own model and module.
            script: Instead of `model`, a Python file to run in its own process. It must call `starling.work` or another
                launcher without a name, coordinator or state folder, which it receives through its environment.
            args: The arguments of the script.
            name: The worker's name. The default is `worker-1`, `worker-2` and so on.
            config: More settings, with the structure of `worker.toml`. A script passes its own. Without a policy,
                a budget or masks, the worker accepts filters, has no minimum of records, and sends score histograms.

        Returns:
            The worker's name.

        Raises:
            ValueError: If the name or the model is already in use, or `script` is combined with `model` or `config`.
        """
        self._running()
        name = name or f"worker-{len(self._processes)}"
        if name in self._processes:
            raise ValueError(f"the name `{name}` is already in use; choose another")
        if script is not None and (model is not None or config is not None):
            raise ValueError("a script has its own model and settings; leave out `model` and `config`")
        if model is not None:
            self._reserve(model)
        token = run_binary(["token", "create", f"--name={name}", *to_arguments(self._target)], quiet=True)
        environment = {
            "STARLING__NAME": name,
            "STARLING__COORDINATOR": self.url,
            "STARLING__TOKEN": token.decode().strip(),
            "STARLING__STATE_DIR": str(self.folder / f"state-{name}"),
        }
        if script is not None:
            self._start(name, [sys.executable, os.fspath(script), *map(str, args)], environment)
            return name
        settings = dict(config or {})
        if not settings.keys() & PROTECTIONS:
            settings["policy"] = TRIAL_POLICY
        command = [find_binary("starling"), "worker", f"--config={self._write_config(name, settings)}"]
        policy = settings.get("policy", {})
        if "code" in policy or policy.get("runs") == "approved":
            self._reviewers.append(name)
        self._start(name, command, environment, model)
        return name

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
        """Waits up to a minute for the workers to connect, so that all take part from the first round, and submits.

        Args:
            settings: The path of a run file, or a dictionary with the same structure.
            weights: A safetensors file with the initial weights.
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
        self._wait_for_workers()
        return super().submit(
            settings,
            weights=weights,
            from_run=from_run,
            last=last,
            signing_key=signing_key,
            valid=valid,
            single_use=single_use,
            sign_weights=sign_weights,
            base=base,
            project=project,
            description=description,
            tags=tags,
            code=code,
        )

    def _wait_for_workers(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            self._check_processes()
            running = {name for name, process in self._processes.items() if process.poll() is None} - {"coordinator"}
            connected = {worker["name"] for worker in self._call(["worker", "list"], {}) if worker["connected"]}
            if not (missing := running - connected):
                return
            if time.monotonic() > deadline:
                print(f"warning: not connected after {START_TIMEOUT} s: {', '.join(sorted(missing))}", file=sys.stderr)
                return
            time.sleep(POLL_INTERVAL)

    def _running(self) -> ExitStack:
        if self._cleanup is None:
            raise RuntimeError("the federation is not running; use `with LocalFederation() as federation:` or `start`")
        return self._cleanup

    def _command(self, words: Sequence[str], flags: Mapping[str, Any], *operands: str) -> list[str]:
        self._running()
        return super()._command(words, flags, *operands)

    def _reserve(self, model: Model) -> None:
        """Refuses a model that shares its weights with another worker's, because each would overwrite the other's."""
        parts = [model, *(part for part in vars(model).values() if _holds_weights(part))]
        if any(part is other for part in parts for other in self._models):
            raise ValueError("this model or its module already belongs to a worker; build a new one for each worker")
        self._models += parts

    def _write_config(self, name: str, settings: Mapping[str, Any]) -> Path:
        file = self.folder / f"{name}.toml"
        file.write_text(to_toml(settings), encoding="utf-8")
        return file

    def _start_coordinator(self) -> str:
        """Starts the coordinator and returns its address."""
        run_binary(["ca", "init", f"--dir={self.folder / 'ca'}"], quiet=True)
        tls = {"authority": self.folder / "ca/authority.pem", **self._config.get("tls", {})}
        settings = {"listen": "127.0.0.1:0", "data_dir": self.folder / "coordinator", **self._config, "tls": tls}
        config, address = self._write_config("coordinator", settings), self.folder / "address"
        flags = to_arguments({"config": config, "address_file": address})
        page = [] if settings.keys() & {"dashboard", "page"} else ["--page=127.0.0.1:0"]
        self._start("coordinator", [find_binary("starling"), "coordinator", *flags, *page], {})
        deadline = time.monotonic() + START_TIMEOUT
        while not (address.exists() and address.read_text().strip()):
            self._check_processes()
            if time.monotonic() > deadline:
                raise TimeoutError(f"the coordinator has not started after {START_TIMEOUT} s")
            time.sleep(0.02)
        return address.read_text().strip()

    def _start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str], model: Model | None = None
    ) -> None:
        """Starts a process that interrupting a notebook cell does not stop, and a thread that serves its `model`."""
        # Settings for another federation in the user's environment would override this one's.
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("STARLING__")}
        environment = {**inherited, **environment}
        with (self.folder / f"{name}.log").open("wb") as log:
            if model is None:
                process = start_supervised(command, environment, stdout=log, stderr=log)
            else:
                process, end = start_connected(command, environment, stdout=log, stderr=log)
                thread = threading.Thread(target=self._serve, args=(model, Connection(end)), name=name, daemon=True)
                thread.start()
                self._running().callback(thread.join, EXIT_TIMEOUT)
        self._processes[name] = process
        self._running().callback(stop, process, EXIT_TIMEOUT)
        if name != "coordinator":
            self._relays.append(LogRelay(name, self.folder / f"{name}.log"))

    def _serve(self, model: Model, connection: Connection) -> None:
        with closing(model), closing(connection):
            try:
                _TakingTurns(model, connection, is_child=False).serve()
            except BaseException as error:  # Recorded before the worker notices the closed connection.
                self._failures.append(error)

    def _events(self, run: str, timeout: float | None) -> Generator[Event, None, None]:
        with closing(super()._events(run, timeout)) as events:
            try:
                for event in events:
                    self._relay_logs()
                    yield event
            finally:
                self._relay_logs()

    def _relay_logs(self) -> None:
        for relay in self._relays:
            relay.relay()

    def _check_processes(self) -> None:
        self._relay_logs()
        if self._failures:
            error = self._failures.pop(0)
            raise StarlingError(f"a worker's model has stopped: {error}") from error.__cause__ or error
        for name, process in self._processes.items():
            if process.poll() and name not in self._reported:
                self._reported.add(name)
                self._relay_logs()
                log = (self.folder / f"{name}.log").read_text("utf-8", errors="replace").strip()
                # A script's traceback has been relayed, and ends with the reason.
                error = command_error(process.returncode, final_error(log) or log.rpartition("\n")[2])
                raise StarlingError(f"`{name}` has stopped: {error}", error.exit_code)


class _TakingTurns(Responder):
    def _handle_or_error(self, request: Json) -> Json:
        with _MODEL_LOCK:
            return super()._handle_or_error(request)


def _holds_weights(value: object) -> bool:
    """Recognises a PyTorch module, a NumPy model and a Flower client, but not their classes."""
    methods = ("state_dict", "get_weights", "get_parameters")
    return not isinstance(value, type) and any(hasattr(type(value), method) for method in methods)
