"""Starts the `starling` binary and connects a model to it.

Either side can start the other. If the user runs `python client.py`, the script creates a socket pair and passes one
end to the binary as its standard input. If a worker daemon starts the script, the script's standard input is the
socket, and the environment variable `STARLING_MODEL_SOCKET` is set to `stdin`.
"""

from __future__ import annotations

import io
import os
import shutil
import signal
import site
import socket
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from types import FrameType, TracebackType
from typing import Any

from starling.model import Model
from starling.results import Round, read_rounds
from starling.wire import Connection, Responder

SOCKET = "STARLING_MODEL_SOCKET"
# The default output directory of `starling simulate`.
DEFAULT_OUT = "starling-simulation"
# Seconds that the binary gets to disconnect from the coordinator before it is terminated.
EXIT_TIMEOUT = 15


class BinaryProcess:
    """A context manager for the connection to the `starling` binary, which it starts if necessary.

    If the `with` block ends normally, it waits for the binary and exits the script if the binary failed. If the block
    raises an exception, it closes the connection, which makes the binary shut down cleanly.
    """

    _child: subprocess.Popen[bytes] | None

    def __init__(self, command: Sequence[str], flags: Mapping[str, Any], *, quiet: bool = False) -> None:
        if not hasattr(socket, "recv_fds"):
            raise OSError("a worker with a custom model needs Unix sockets; on Windows, use WSL 2")
        self._name, self._child = command[0], None
        if os.environ.pop(SOCKET, None) == "stdin":
            self.connection = Connection(_take_stdin())
        else:
            ours, theirs = socket.socketpair()
            with theirs:
                self._child = _start([*command, *_arguments(flags)], theirs, quiet)
            self.connection = Connection(ours)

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
        code = self._child.wait() if kind is None else _wait_or_terminate(self._child)
        if kind is None:
            _expect_success(self._name, code)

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


def work(model: Model, *, command: Sequence[str] = ("starling", "worker"), **flags: Any) -> None:
    """Runs this process as a federated worker until the worker exits or you press Ctrl-C.

    If a worker daemon started this process, the function serves that daemon and ignores `command` and `flags`.

    Args:
        model: The model to train, for example a `starling.torch.Torch`.
        command: The command to start. Use `["starling", "peer"]` for decentralised training.
        **flags: Command-line flags. `state_dir="a"` becomes `--state-dir=a`. `True` passes a flag without a value, a
            list repeats the flag, and `None` or `False` omits it.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        OSError: If the platform has no Unix sockets.
        SystemExit: If the binary fails, or three consecutive rounds fail before their first step.

    Example:
        >>> import starling
        >>> starling.work(model, name="site-3", coordinator="https://fl.example.org:7077")  # doctest: +SKIP
    """
    try:
        _serve_model(model, command, flags)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)


def simulate(
    model: Model | None,
    run: str | os.PathLike[str],
    *,
    clients: int | None = None,
    out: str | os.PathLike[str] | None = None,
    quiet: bool = False,
    **flags: Any,
) -> list[Round]:
    """Trains with simulated clients on this machine, like `starling simulate RUN --clients N`.

    With a custom model, this process trains the clients one after another. Ctrl-C stops the script, and running the
    script again resumes the simulation. A finished simulation is not repeated even if the model's code has changed, so
    choose a new `out` after a change.

    Args:
        model: The model to train, or `None` if the run file specifies a built-in model.
        run: The path of the run file.
        clients: The number of simulated clients. `None` uses the command's default.
        out: The output directory. The default is `starling-simulation`.
        quiet: Whether to print only errors.
        **flags: Other flags of `starling simulate`, converted as in `work`. For example, `set=["local.lr=0.1"]`.

    Returns:
        One dictionary of metrics per round. The keys are `round` (from 0), `train_loss`, `loss` and the model's own
        metrics; a metric that was not measured in a round is absent. A sweep returns an empty list, and writes each
        trial to a subdirectory of `out`.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        SystemExit: If the simulation fails.

    Example:
        >>> import starling
        >>> history = starling.simulate(model, "run.toml", clients=10, out="baseline")  # doctest: +SKIP
        >>> accuracy = history[-1]["accuracy"]  # doctest: +SKIP
    """
    command, named = ["starling", "simulate", os.fspath(run)], {"clients": clients, "out": out, **flags}
    if model is not None:
        _serve_model(model, command, named, quiet=quiet)
    else:
        _expect_success(command[0], _run([*command, *_arguments(named)], quiet))
    return read_rounds(DEFAULT_OUT if out is None else out)


def _run(command: Sequence[str], quiet: bool) -> int:
    """Runs the binary without a model connection, and returns its exit code."""
    binary, child = _find_binary(command[0]), None
    try:
        # An interrupt inside `Popen` would leave a child process that is never waited for.
        with _on_ctrl_c(lambda: None):
            child = subprocess.Popen([binary, *command[1:]], stdout=subprocess.DEVNULL if quiet else None)
        return child.wait()
    except KeyboardInterrupt:
        if child is not None:
            _wait_or_terminate(child)  # The child also received Ctrl-C, and exits after its round.
        raise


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


def _serve_model(model: Model, command: Sequence[str], flags: Mapping[str, Any], *, quiet: bool = False) -> None:
    with closing(model), BinaryProcess(command, flags, quiet=quiet) as binary, binary.interruptible():
        Responder(model, binary.connection, is_child=binary.is_parent).serve()


def inherited_connection() -> Connection | None:
    """Returns the connection to the binary that started this process, or `None` if the binary did not start it."""
    return Connection(_take_stdin()) if os.environ.pop(SOCKET, None) == "stdin" else None


def _take_stdin() -> socket.socket:
    """Takes over the socket that the parent passed as standard input."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # Sends the model's output to the log without delay.
    end = socket.socket(fileno=os.dup(0))
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)  # Stops `input()` and child processes from reading the socket.
    os.close(null)
    return end


def _find_binary(name: str) -> str:
    """Finds the binary, preferring the one installed with this package to a possibly older one on `PATH`."""
    installed = [sysconfig.get_path("scripts")]
    if site.ENABLE_USER_SITE:  # Many notebooks lack the directory of `pip install --user` on `PATH`.
        installed.append(sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")))
    binary = shutil.which(name, path=os.pathsep.join(installed)) or shutil.which(name)
    if binary is None:
        raise FileNotFoundError(f"cannot find the `{name}` binary; install it with: pip install starling-fl")
    return binary


def _start(command: Sequence[str], connection: socket.socket, quiet: bool) -> subprocess.Popen[bytes]:
    # In a new session the binary does not receive Ctrl-C. Python receives it and closes the connection.
    environment = {**os.environ, SOCKET: "stdin"}
    return subprocess.Popen(
        [_find_binary(command[0]), *command[1:]],
        stdin=connection.fileno(),
        stdout=subprocess.DEVNULL if quiet else None,
        env=environment,
        start_new_session=True,
    )


def _wait_or_terminate(child: subprocess.Popen[bytes]) -> int:
    """Waits for a binary that was asked to exit, and terminates it after `EXIT_TIMEOUT` or another Ctrl-C."""
    try:
        return child.wait(EXIT_TIMEOUT)
    except (subprocess.TimeoutExpired, KeyboardInterrupt):
        child.terminate()
        return child.wait()


def _arguments(flags: Mapping[str, Any]) -> Iterator[str]:
    for key, value in flags.items():
        name = "--" + key.replace("_", "-")
        if value is True:
            yield name
        elif isinstance(value, list | tuple):
            yield from (f"{name}={one}" for one in value)
        elif value is not None and value is not False:
            yield f"{name}={value}"


def _expect_success(name: str, code: int) -> None:
    """Exits the script if the binary failed, so that the script does not continue with an untrained model."""
    if code:
        print(f"`{name}` {_describe_exit(code)}", file=sys.stderr)
        raise SystemExit(code if code > 0 else 128 - code)


def _describe_exit(code: int) -> str:
    return f"ended with exit code {code}" if code > 0 else f"was ended by signal {-code}"
