"""Environment settings for the tests and for the processes that they start."""

import os
import signal
from pathlib import Path

import pytest

from harness.processes import Processes

# The tests' processes share a few cores. These variables must be set before torch is imported.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ["OMP_WAIT_POLICY"] = "passive"
# No library may report its use. Only Hugging Face models are downloaded.
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "1"
os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
os.environ["DO_NOT_TRACK"] = "true"
os.environ["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[1]), *filter(None, [os.getenv("PYTHONPATH")])])
# A shell starts background jobs with Ctrl-C ignored, and the tests that send it would wait for ever.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session")
def program():
    """Returns the path of the `starling` binary: `STARLING_PROGRAM`, or else cargo's debug build."""
    given, built = os.getenv("STARLING_PROGRAM"), Path(__file__).parents[2] / "target/debug/starling"
    found = Path(given).absolute() if given else built
    if not found.exists() and not given and os.getenv("STARLING_PROGRAM_NEEDED") != "1":
        pytest.skip("no `starling` program; `cargo build` makes it, or set STARLING_PROGRAM")
    assert found.exists(), f"expected the `starling` program at {found}"
    return found


@pytest.fixture
def processes(program, tmp_path):
    """Starts processes in the test's folder, and kills those that remain when the test ends."""
    with Processes(tmp_path, program) as started:
        yield started


@pytest.fixture
def on_path(program, tmp_path, tmp_path_factory, monkeypatch):
    """Makes the package start the binary under test, and changes to an empty folder."""
    folder = tmp_path_factory.mktemp("bin")
    (folder / "starling").symlink_to(program)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
