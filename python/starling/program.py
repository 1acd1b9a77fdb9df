"""The `starling` program at the other end of the line, and who starts whom.

`python client.py` starts the program and keeps one end of a pair of sockets; the other is the program's standard input.
A daemon starts `client.py` in the same way round: standard input is the line, and `STARLING_MODEL_SOCKET` says so.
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
from starling.wire import Line, Responder

SOCKET = "STARLING_MODEL_SOCKET"
# Folder in which `starling simulate` writes by default.
OUT = "starling-simulation"
# Seconds for a program that is left to say goodbye to the coordinator.
PATIENCE = 15


class Program:
    """The program that asks, for as long as a `with` block lasts.

    A block that ends by itself waits for the program, whose failure is then the script's. A block that is left by an
    exception closes the line, upon which the program ends in good order.
    """

    _child: subprocess.Popen[bytes] | None

    def __init__(self, command: Sequence[str], flags: Mapping[str, Any], *, quiet: bool = False) -> None:
        if not hasattr(socket, "recv_fds"):
            raise OSError("a worker with a model of its own needs Unix sockets; on Windows, use WSL 2")
        self._name, self._child = command[0], None
        if os.environ.pop(SOCKET, None) == "stdin":
            self.line = Line(_take_stdin())
        else:
            ours, theirs = socket.socketpair()
            with theirs:
                self._child = _start([*command, *_arguments(flags)], theirs, quiet)
            self.line = Line(ours)

    @property
    def is_parent(self) -> bool:
        """Whether the program started this process."""
        return self._child is None

    def __enter__(self) -> Program:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.line.close()
        if self._child is None:
            return
        code = self._child.wait() if kind is None else _leave(self._child)
        if kind is None:
            _expect_success(self._name, code)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Makes sure that Ctrl-C ends a block.

        Python drops an exception that comes in a destructor, and there a data loader waits for its processes. So the
        line is closed besides, and the exception raised when the block has noticed that.
        """
        if self.is_parent:
            yield
            return

        def hang_up() -> None:
            self.line.hang_up()
            raise KeyboardInterrupt

        with _at_ctrl_c(hang_up):
            yield

    def leave(self) -> None:
        """Ends the program, although nobody waits for what it does."""
        self.__exit__(KeyboardInterrupt, None, None)


def work(model: Model, *, command: Sequence[str] = ("starling", "worker"), **flags: Any) -> None:
    """Makes this process a worker until the federation ends or somebody presses Ctrl-C.

    `flags` are those of the command: ``name="site-3"`` is `--name=site-3`. They are ignored in a process that a daemon
    started.
    """
    try:
        _answer(model, command, flags)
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
    """Trains with simulated clients on this machine, as `starling simulate RUN --clients N` does.

    `model` is None where the run file names a built-in one.

    Gives what was measured after each round, by name: ``simulate(...)[-1]["accuracy"]``. This process trains every
    client, one after the other. Of a sweep nothing comes: each of its points has a folder in `out`. With `quiet` only
    errors are printed. ``set=["local.lr=0.1"]`` and the other flags are those of the command, which also says what
    is written where.

    Ctrl-C ends the script, too; when it is run again, the simulation goes on from there. One that has ended is not
    begun again, even if the model's code is another: choose a new `out` then.
    """
    command, named = ["starling", "simulate", os.fspath(run)], {"clients": clients, "out": out, **flags}
    if model is not None:
        _answer(model, command, named, quiet=quiet)
    else:
        _expect_success(command[0], _run([*command, *_arguments(named)], quiet))
    return read_rounds(OUT if out is None else out)


def _run(command: Sequence[str], quiet: bool) -> int:
    """Runs a program that asks nothing; gives its exit code."""
    program, child = _installed(command[0]), None
    try:
        # An exception within `Popen` would leave a program for which nobody waits.
        with _at_ctrl_c(lambda: None):
            child = subprocess.Popen([program, *command[1:]], stdout=subprocess.DEVNULL if quiet else None)
        return child.wait()
    except KeyboardInterrupt:
        if child is not None:
            _leave(child)  # Ctrl-C has reached it, too: it ends after its round.
        raise


@contextmanager
def _at_ctrl_c(act: Callable[[], None]) -> Iterator[None]:
    """Calls a function when Ctrl-C is pressed within a block, and raises `KeyboardInterrupt` at its end."""
    # Ctrl-C reaches the main thread alone, and whoever handles it otherwise has a reason.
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


def _answer(model: Model, command: Sequence[str], flags: Mapping[str, Any], *, quiet: bool = False) -> None:
    with closing(model), Program(command, flags, quiet=quiet) as program, program.interruptible():
        Responder(model, program.line, is_child=program.is_parent).serve()


def take_line() -> Line | None:
    """The line to the program that started this process; `None`: somebody else did."""
    return Line(_take_stdin()) if os.environ.pop(SOCKET, None) == "stdin" else None


def _take_stdin() -> socket.socket:
    """The line that a daemon left in the place of standard input."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # Brings what a model prints into the log at once.
    end = socket.socket(fileno=os.dup(0))
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)  # Keeps `input()` and child processes from reading the line.
    os.close(null)
    return end


def _installed(name: str) -> str:
    """The program that came with this package, not an older one that happens to be on the path."""
    installed = [sysconfig.get_path("scripts")]
    if site.ENABLE_USER_SITE:  # `pip install --user`; many notebooks' path lacks its folder.
        installed.append(sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")))
    program = shutil.which(name, path=os.pathsep.join(installed)) or shutil.which(name)
    if program is None:
        raise FileNotFoundError(f"there is no program `{name}` here: pip install starling-fl")
    return program


def _start(command: Sequence[str], line: socket.socket, quiet: bool) -> subprocess.Popen[bytes]:
    # A session of its own: Ctrl-C reaches Python alone, which closes the line.
    environment = {**os.environ, SOCKET: "stdin"}
    return subprocess.Popen(
        [_installed(command[0]), *command[1:]],
        stdin=line.fileno(),
        stdout=subprocess.DEVNULL if quiet else None,
        env=environment,
        start_new_session=True,
    )


def _leave(child: subprocess.Popen[bytes]) -> int:
    """Waits for a program that was told to end, but not for ever."""
    try:
        return child.wait(PATIENCE)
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
    """Ends the script if a program failed: nobody should go on with a model that was never trained."""
    if code:
        print(f"`{name}` {_ending(code)}", file=sys.stderr)
        raise SystemExit(code if code > 0 else 128 - code)


def _ending(code: int) -> str:
    return f"ended with exit code {code}" if code > 0 else f"was ended by signal {-code}"
