"""Starts a bundle's entry point, and reports an exception that ends it to the worker."""

from __future__ import annotations

import faulthandler
import os
import runpy
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path

from starling.delivered.data_loaders import adapt_data_loaders
from starling.delivered.job import GENERATOR, Job, current_job
from starling.launcher import SOCKET
from starling.model import Failure
from starling.wire import Connection


def main() -> None:
    """Runs the job that the environment describes. Standard input is the socket to the worker."""
    job = current_job()
    assert job is not None, "only a worker starts this module"
    faulthandler.enable()  # A crash in native code leaves its traceback in the log.
    # This copy of the socket outlives the model's own, which is closed while an exception unwinds.
    connection = Connection(socket.socket(fileno=os.dup(0)))
    try:
        _run(job)
    except BaseException as error:
        has_served = SOCKET not in os.environ
        if has_served and isinstance(error, SystemExit) and not error.code:
            return
        print(job.format_traceback(error), file=sys.stderr, flush=True)
        with suppress(OSError):
            # Without a pending request, the worker takes this as the response to its next one.
            connection.send({"error": {"kind": "training" if has_served else "model", "text": job.describe(error)}})
            if not has_served:
                connection.receive()  # The worker would miss the error if it could not send the handshake.
        sys.exit(1)


class ModelNotStarted(Failure):
    """The script ended without serving a model."""


def _run(job: Job) -> None:
    adapt_data_loaders(job.scratch)
    sys.path[:0] = [str(folder) for folder in (job.code, job.code / "src") if folder.is_dir()]
    if job.is_synthetic and (generator := job.code / "synthetic" / GENERATOR).exists():
        job.generated.mkdir(exist_ok=True)
        os.chdir(job.generated)
        try:
            _run_script(generator)
        except SystemExit as ending:
            if ending.code:
                raise
    _enter_working_directory(job)
    if "script" in job.entry:
        _run_script(job.code / job.entry["script"])
    else:
        from starling.delivered.flower_project import serve

        serve(job)
    if SOCKET in os.environ:
        raise ModelNotStarted("the entry point ended without calling `starling.work`, `rounds` or `federate`")


def _run_script(script: Path) -> None:
    sys.argv = [str(script)]
    sys.path.insert(0, str(script.parent))
    runpy.run_path(str(script), run_name="__main__")


def _enter_working_directory(job: Job) -> None:
    """Links the bundle's files into a writable folder, so that relative paths work for reading and for writing."""
    folder = job.scratch / "work"
    folder.mkdir(exist_ok=True)
    for source in job.code.iterdir():
        link = folder / source.name
        if link.is_symlink() and link.readlink() == source:
            continue
        shutil.rmtree(link, ignore_errors=True)
        link.unlink(missing_ok=True)
        with suppress(FileExistsError):
            link.symlink_to(source)
    os.chdir(folder)
