"""Starts the `starling` binary and connects a model to it.

Either side can start the other. If the user runs `python client.py`, the script starts the binary. If a worker daemon
starts the script, the environment variable `STARLING_MODEL_SOCKET` is set, and the script serves that daemon.
"""

from __future__ import annotations

import io
import os
import shutil
import signal
import site
import subprocess
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from types import FrameType, TracebackType
from typing import Any

from starling.channel import SOCKET as SOCKET
from starling.channel import inherited_socket, start_connected
from starling.errors import ErrorLog, ExitError, summarise
from starling.lossy_log import lossy_stderr
from starling.model import Model
from starling.results import MetricsFollower, OnRound, Round, RoundCallbacks, read_rounds
from starling.settings import RunSettings, run_file
from starling.wire import Connection, Responder

# Names a file to which the binary also writes its error message. Its standard error stays connected to the terminal.
ERROR_FILE = "STARLING_ERROR_FILE"
# The default output directory of `starling simulate`.
DEFAULT_OUT = "starling-simulation"
# Seconds that the binary gets to disconnect from the coordinator before it is terminated.
EXIT_TIMEOUT = 15
# Seconds between two checks for new rounds of a simulation with a built-in model.
POLL_INTERVAL = 0.1


class BinaryProcess:
    """A context manager for the connection to the `starling` binary, which it starts if necessary.

    If the `with` block ends normally, it waits for the binary and raises `ExitError` if the binary failed. If the block
    raises an exception, it closes the connection, which makes the binary shut down cleanly.
    """

    _child: _Child | None

    def __init__(self, command: Sequence[str], flags: Mapping[str, Any], *, quiet: bool = False) -> None:
        self._child, connection = None, inherited_connection()
        if connection is None:
            self._child = _Child(_with_name([*command, *to_arguments(flags)]), quiet, connect=True)
            connection = self._child.connection
        self.connection = connection

    @property
    def is_parent(self) -> bool:
        """Whether the binary started this process."""
        return self._child is None

    def __enter__(self) -> BinaryProcess:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.connection.close()
        if self._child is None:
            return
        if kind is None:
            self._child.expect_success()
            return
        self._child.wait_or_terminate()
        if isinstance(error, ExitError):  # Python does not print it, and it belongs after the binary's last output.
            print(error, file=sys.stderr)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Ensures that Ctrl-C interrupts the block.

        Python ignores exceptions raised in destructors, and a data loader waits for its processes in one. The signal
        handler therefore also closes the connection, and `KeyboardInterrupt` is raised again when the block ends.
        """
        if self.is_parent:
            yield
            return

        def disconnect() -> None:
            self.connection.disconnect()
            raise KeyboardInterrupt

        with _on_ctrl_c(disconnect):
            yield

    def stop(self) -> None:
        """Stops the binary and ignores its exit code."""
        self.__exit__(KeyboardInterrupt, None, None)


def work(
    model: Model,
    *,
    command: Sequence[str] = ("starling", "worker"),
    config: str | os.PathLike[str] | None = None,
    name: str | None = None,
    coordinator: str | Sequence[str] | None = None,
    state_dir: str | os.PathLike[str] | None = None,
    until_done: bool = False,
    **flags: Any,
) -> None:
    """Runs this process as a federated worker until the worker exits or you press Ctrl-C.

    If a worker daemon started this process, the function serves that daemon and ignores the other arguments.

    Args:
        model: The model to train, for example a `starling.torch.Torch`.
        command: The command to start. Use `["starling", "peer"]` for decentralised training.
        config: The worker's configuration file.
        name: The worker's name.
        coordinator: The coordinator's URL, or a list of URLs if it has standbys.
        state_dir: The worker's state folder.
        until_done: Whether to return when the run ends.
        **flags: Other command-line flags. `final_model="a"` becomes `--final-model=a`. `True` passes a flag without a
            value, a list repeats the flag, and `None` or `False` omits it.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        ExitError: If the binary fails, or three consecutive rounds fail before their first step.

    Example:
        >>> import starling
        >>> starling.work(model, name="site-3", coordinator="https://fl.example.org:7077")  # doctest: +SKIP
    """
    named = {"config": config, "name": name, "coordinator": coordinator, "state_dir": state_dir}
    try:
        with lossy_stderr():
            _serve_model(model, command, {**named, "until_done": until_done, **flags}, ErrorLog())
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)


def simulate(
    model: Model | None,
    run: RunSettings,
    *,
    clients: int | None = None,
    out: str | os.PathLike[str] | None = None,
    quiet: bool = False,
    on_round: OnRound = None,
    code: str | os.PathLike[str] | None = None,
    data: str | os.PathLike[str] | Sequence[str] | None = None,
    compare: bool = False,
    **flags: Any,
) -> list[Round]:
    """Trains with simulated clients on this machine, like `starling simulate RUN --clients N`.

    With a custom model, this process trains the clients one after another. Ctrl-C stops the script, and running the
    script again resumes the simulation. A finished simulation returns its stored results. It is an error if `out` holds
    a simulation with other settings, other tensors or other PyTorch layers. Other changes to your code or its data are
    not detected, so choose a new `out` after them.

    Args:
        model: The model to train, or `None` for a built-in model or for `code`.
        run: The path of the run file, or a dictionary with the same structure.
        clients: The number of simulated clients. `None` uses the command's default.
        out: The output directory. The default is `starling-simulation`.
        quiet: Whether to print only errors.
        on_round: A function, or a list of functions, to call with each dictionary of the result as soon as its round is
            complete. A resumed or finished simulation also reports its earlier rounds. An exception in a callback stops
            the simulation.
        code: A folder with the code of a custom model, as for `Client.submit`.
        data: The data set, or for `code` a folder with one file or folder for each site.
        compare: Whether to compare the result with what each site reaches alone.
        **flags: Other flags of `starling simulate`, converted as in `work`. For example, `set=["local.lr=0.1"]`.

    Returns:
        One dictionary of metrics per round. The keys are `round` (from 0), `train_loss`, `loss`, the model's own
        metrics, `bytes_up` and `bytes_down`; a metric that was not measured in a round is absent. A sweep returns the
        rounds of all trials in `out`, with the keys `trial` and `seed`. An analysis returns an empty list, and
        `Report.read(out)` loads its result.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        ExitError: If the simulation fails.
        ValueError: If `on_round` is given for a sweep.

    Example:
        >>> import starling
        >>> history = starling.simulate(model, "run.toml", clients=10, out="baseline")  # doctest: +SKIP
        >>> accuracy = history[-1]["accuracy"]  # doctest: +SKIP
    """
    if model is not None and SOCKET not in os.environ and (problem := model._simulation_problem()):
        print(f"error: {problem}", file=sys.stderr)
        raise ExitError(problem)
    callbacks, folder = RoundCallbacks(on_round), DEFAULT_OUT if out is None else out
    with run_file(run) as file, closing(MetricsFollower(folder, callbacks)) as follower:
        named = {"clients": clients, "out": out, "code": code, "data": data, "compare": compare}
        command = ["starling", "simulate", file, *to_arguments({**named, **flags})]
        if callbacks:
            _refuse_sweep(command)
        try:
            if model is not None:
                _serve_model(model, command, {}, ErrorLog(defer=SOCKET not in os.environ), quiet, follower.poll)
            else:
                _run(command, quiet, follower.poll)
        except ExitError:
            follower.poll()  # Rounds may have been completed just before the failure or the time limit.
            raise
        follower.finish()
    return read_rounds(folder)


def _with_name(command: list[str]) -> list[str]:
    """Passes a worker's name from the environment as a flag, without which the binary demands a configuration file."""
    name = os.getenv("STARLING__NAME")
    has_flag = any(part.partition("=")[0] == "--name" for part in command)
    return [*command, f"--name={name}"] if name and command[1:2] == ["worker"] and not has_flag else command


def _refuse_sweep(command: Sequence[str]) -> None:
    """Raises `ValueError` if a simulation has several trials. The simulation itself reports invalid settings."""
    listing = [find_binary(command[0]), *(part for part in command[1:] if part != "--json"), "--list", "--json"]
    trials = subprocess.run(listing, stdin=subprocess.DEVNULL, capture_output=True).stdout.splitlines()
    if len(trials) > 1:
        raise ValueError(
            f"`on_round` follows one simulation, but these settings are a sweep of {len(trials)} trials; "
            "call `simulate` once for each trial, or leave out `on_round`"
        )


def _run(command: Sequence[str], quiet: bool, poll: Callable[[], None]) -> None:
    """Runs the binary without a model connection, and calls `poll` at short intervals while it runs."""
    child = None
    try:
        # An interrupt inside `Popen` would leave a child process that is never waited for.
        with _on_ctrl_c(lambda: None):
            child = _Child(command, quiet)
        while child.process.returncode is None:
            # An interrupt inside `wait` can leave its lock held, and the next `wait` would then never return.
            with _on_ctrl_c(lambda: None), suppress(subprocess.TimeoutExpired):
                child.process.wait(POLL_INTERVAL)
            poll()
    except BaseException as error:
        if child is not None:
            if not isinstance(error, KeyboardInterrupt):  # The child receives Ctrl-C from the terminal.
                child.process.terminate()
            child.wait_or_terminate()  # It exits after its round.
        raise
    child.expect_success()


@contextmanager
def _on_ctrl_c(act: Callable[[], None]) -> Iterator[None]:
    """Calls `act` if Ctrl-C is pressed inside the block, and raises `KeyboardInterrupt` when the block ends."""
    # Only the main thread receives signals. A handler that the user installed is left in place.
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    is_pressed = False

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal is_pressed
        is_pressed = True
        act()

    signal.signal(signal.SIGINT, handle)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if is_pressed:
        raise KeyboardInterrupt


def _serve_model(
    model: Model,
    command: Sequence[str],
    flags: Mapping[str, Any],
    errors: ErrorLog,
    quiet: bool = False,
    poll: Callable[[], None] = lambda: None,
) -> None:
    model.check_servable()
    try:
        with closing(model), BinaryProcess(command, flags, quiet=quiet) as binary, binary.interruptible():
            Responder(model, binary.connection, is_child=binary.is_parent, errors=errors, between_runs=poll).serve()
    except ExitError as error:
        if error.__cause__ is None and errors.last is not None:
            # The binary learns only the type of the model's exception, because the message may quote private data.
            raise ExitError(f"{error}; the model raised {summarise(errors.last)}", error.exit_code) from errors.last
        raise
    finally:
        errors.flush()


def inherited_connection() -> Connection | None:
    """Returns the connection to the binary that started this process, or `None` if the binary did not start it."""
    if (end := inherited_socket()) is None:
        return None
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # Sends the model's output to the log without delay.
    return Connection(end)


def find_binary(name: str) -> str:
    """Finds the binary, preferring the one installed with this package to a possibly older one on `PATH`."""
    installed = [sysconfig.get_path("scripts")]
    if site.ENABLE_USER_SITE:  # Many notebooks lack the directory of `pip install --user` on `PATH`.
        installed.append(sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")))
    binary = shutil.which(name, path=os.pathsep.join(installed)) or shutil.which(name)
    if binary is None:
        raise FileNotFoundError(f"cannot find the `{name}` binary; in a clone of Starling, run: pip install ./python")
    return binary


class _Child:
    """A running binary, and the temporary file that receives its error message."""

    connection: Connection

    def __init__(self, command: Sequence[str], quiet: bool, *, connect: bool = False) -> None:
        self._name, command = command[0], [find_binary(command[0]), *command[1:]]
        self._error_file = tempfile.TemporaryFile()  # noqa: SIM115
        options: dict[str, Any] = {"stdout": subprocess.DEVNULL if quiet else None}
        if sys.platform == "win32":  # Only there does the file have a name.
            path = self._error_file.name
        else:
            path, options["pass_fds"] = f"/dev/fd/{self._error_file.fileno()}", [self._error_file.fileno()]
        environment = {**os.environ, ERROR_FILE: path}
        if connect:  # Python receives Ctrl-C instead of the binary, and closes the connection.
            self.process, end = start_connected(command, environment, **options)
            self.connection = Connection(end)
        else:
            self.process = subprocess.Popen(command, env=environment, **options)

    def expect_success(self) -> None:
        """Waits for the binary, and raises if it failed, so that a script does not continue with an untrained model."""
        with self._error_file as file:
            code = self.process.wait()
            if code:
                ending = f"`{self._name}` {describe_exit(code)}"
                print(ending, file=sys.stderr)
                file.seek(0)
                raise ExitError(file.read().decode(errors="replace").strip() or ending, shell_exit_code(code))

    def wait_or_terminate(self) -> None:
        """Waits for a binary that was asked to exit, and terminates it after `EXIT_TIMEOUT` or another Ctrl-C."""
        self._error_file.close()
        try:
            self.process.wait(EXIT_TIMEOUT)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            self.process.terminate()
            self.process.wait()


def to_arguments(flags: Mapping[str, Any]) -> Iterator[str]:
    """Converts keyword arguments to command-line flags, as `work` describes."""
    for key, value in flags.items():
        name = "--" + key.replace("_", "-")
        if value is True:
            yield name
        elif isinstance(value, list | tuple) and key == "coordinator":
            yield f"{name}={','.join(value)}"
        elif isinstance(value, list | tuple):
            yield from (f"{name}={one}" for one in value)
        elif value is not None and value is not False:
            yield f"{name}={value}"


def shell_exit_code(code: int) -> int:
    """Converts the return code of `subprocess`, which is negative for a signal, to the code that a shell reports."""
    return code if code >= 0 else 128 - code


def describe_exit(code: int) -> str:
    """Describes a non-zero return code of `subprocess`."""
    return f"ended with exit code {code}" if code > 0 else f"was ended by signal {-code}"
