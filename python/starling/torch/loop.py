"""Federates an existing training loop: loads the global weights before each round, and uploads the result after it."""

from __future__ import annotations

import io
import os
import sys
import tempfile
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from starling.delivered.job import EARLY_STOPPING, LEFT_LOOP, current_job
from starling.errors import ExitError
from starling.launcher import BinaryProcess
from starling.lossy_log import lossy_stderr
from starling.model import Unsupported
from starling.settings import RunSettings, run_file
from starling.torch.custom_loop import Own
from starling.torch.final_model import FinalModelFile
from starling.torch.rank_metrics import UncoveredRecords
from starling.torch.ranks import Ranks
from starling.torch.scored_weights import WrongWeights
from starling.wire import Json, Responder

__all__ = ["Own", "rounds", "simulated_rounds"]

# The binary and the model of a loop that has not ended. A notebook keeps a generator alive after an exception.
_unfinished: tuple[BinaryProcess, Own] | None = None


def rounds(
    own: Own,
    *,
    command: Sequence[str] = ("starling", "worker"),
    distributed: bool = True,
    quiet: bool = False,
    **flags: Any,
) -> Generator[Json, None, None]:
    """Runs this process as a federated worker, and yields once for each round of local training.

    At the start of the loop body, the module holds the round's global weights. At the end of the body, its weights are
    uploaded. Parameters are updated in place, so an optimiser that was created before the loop keeps its state and its
    learning rate schedule. After the loop, the module holds the run's final model. A warning is printed if that model
    is not available, for example because the run was cancelled.

    Under `torchrun`, call this function on every rank after `init_process_group`. The ranks then count as one worker.

    Args:
        own: The wrapped module.
        command: The command to start, as for `starling.work`.
        distributed: Pass `False` if the script calls this function on one rank only and distributes the weights itself.
        quiet: Whether the binary prints only errors.
        **flags: Command-line flags, as for `starling.work`. For example, `name="site-3"` becomes `--name=site-3`. The
            loop ends with the run if you pass `until_done=True`.

    Yields:
        A dictionary with the keys `round` (the round number), `rounds` (the number of rounds in the run), `options`
        (the run's `[model.options]`) and `lr` (the run's learning rate for that round). If the run file sets no
        `local.lr`, the key `lr_scale` holds the factor of the run's schedule.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        ExitError: If the binary fails.
        Failure: If the loop changes or unfreezes a frozen parameter.

    Example:
        >>> from starling.torch import Own, rounds
        >>> own = Own(net, examples=len(train))  # doctest: +SKIP
        >>> for _ in rounds(own, name="site-3", coordinator="https://fl.example.org:7077"):  # doctest: +SKIP
        ...     train_one_epoch(net)
    """
    _stop_unfinished_loop()
    ranks = own._ranks = Ranks.join(flags) if distributed else Ranks()
    try:
        with closing(own), tempfile.TemporaryDirectory(prefix="starling-") as folder:
            loop = _run_leader(own, command, flags, folder, quiet) if ranks.is_leader else _run_follower(own)
            final = yield from loop
            if final is not None:
                own._load_final_model(final)
    finally:
        if own._ranks is ranks:  # A later loop may already use the model.
            own._ranks = Ranks()


def simulated_rounds(
    own: Own,
    run: RunSettings,
    *,
    clients: int | None = None,
    out: str | os.PathLike[str] | None = None,
    quiet: bool = False,
    **flags: Any,
) -> Iterator[Json]:
    """Replaces `rounds` in a simulation, and yields once for each client in each round.

    The loop body must train on `own.train_data`, which holds the current client's examples. After the loop, the module
    holds the final model, and `out` holds the metrics.

    Args:
        own: The wrapped module. Pass the optimiser as its `state`, so that each client has its own.
        run: The path of the run file, or a dictionary with the same structure.
        clients: The number of simulated clients. `None` uses the command's default.
        out: The output directory. The default is `starling-simulation`.
        quiet: Whether to print only errors.
        **flags: Other flags of `starling simulate`, as for `starling.simulate`.

    Yields:
        The same dictionary as `rounds`.

    Raises:
        FileNotFoundError: If the `starling` binary is not installed.
        ExitError: If the simulation fails.

    Example:
        >>> from starling.torch import Own, simulated_rounds
        >>> own = Own(net, train, state=[optimizer])  # doctest: +SKIP
        >>> for _ in simulated_rounds(own, "run.toml", clients=4, out="baseline"):  # doctest: +SKIP
        ...     train_one_epoch(net, own.train_data)
    """
    with run_file(run) as file:
        yield from rounds(own, command=["starling", "simulate", file], quiet=quiet, clients=clients, out=out, **flags)


def _stop_unfinished_loop() -> None:
    global _unfinished
    if _unfinished is not None:
        binary, own = _unfinished
        _unfinished, own._report = None, None  # The loop's optimiser hook must not use the closed connection.
        binary.stop()


def _run_leader(
    own: Own, command: Sequence[str], flags: Mapping[str, Any], folder: str, quiet: bool
) -> Generator[Json, None, Path | None]:
    """Serves the binary until it exits. Returns the final model's file, if there is one."""
    global _unfinished
    final, has_trained = FinalModelFile(command, flags, folder), False
    binary = BinaryProcess(command, final.flags, quiet=quiet)
    try:
        with lossy_stderr(), binary:
            _unfinished = binary, own
            responder = Responder(own, binary.connection, is_child=binary.is_parent)
            while True:
                with binary.interruptible():
                    request = responder.serve(until="fit")
                if request is None:
                    break
                final.mark_outdated()
                if request.get("client") is not None and binary.is_parent and own._state and not has_trained:
                    _warn("simulation processes do not share the clients' optimiser states; use `--processes 1`")
                has_trained = True
                with own._local_round(request, responder.report_progress) as settings:
                    yield settings
                if not responder.reply(own.finish()):
                    break
    except GeneratorExit:  # An exception in the loop's body also ends it this way.
        LEFT_LOOP.set()
        if current_job() is None and own._train is None:
            print(f"note: the loop ended during a round, so its update is missing; {EARLY_STOPPING}", file=sys.stderr)
        raise
    except ExitError as error:
        own._ranks.forward("fail", str(error), error.exit_code)
        raise
    finally:
        if _unfinished is not None and _unfinished[0] is binary:
            _unfinished = None
    file = final.current_path()
    own._ranks.forward("end", file)
    if file is None and (job := current_job()) is not None and job.is_simulated:
        raise SystemExit  # The simulation has failed and reports why. The rest of the script would only add errors.
    is_simulation_process = binary.is_parent and own._request.get("client") is not None
    if file is None and has_trained and not is_simulation_process:
        _warn(
            "the module may hold this site's local weights, because the run's final model did not arrive; "
            "get the model with `starling run export`, and read it with `starling.torch.load`"
        )
    return file


def _run_follower(own: Own) -> Generator[Json, None, Path | None]:
    """Takes part in the requests that rank 0 forwards. Returns the same as `_run_leader`."""
    while True:
        request, arguments = own._ranks.receive()
        match request:
            case "fit":
                with own._local_round(arguments[0], None) as settings:
                    yield settings
                own.finish()
            case "open" | "evaluate":
                with suppress(Unsupported, WrongWeights, UncoveredRecords):  # Rank 0 reports it.
                    getattr(own, request)(*arguments)
            case "save_state":
                own.save_state(io.BytesIO())
            case "load_state":
                own._restore_state(*arguments)
            case "fail":
                raise ExitError(*arguments)
            case _:
                file: Path | None = arguments[0]
                return file


def _warn(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)
