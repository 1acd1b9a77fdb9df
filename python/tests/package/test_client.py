"""The Python client, local federations, settings as dictionaries and generated gRPC stubs."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tomli

import starling
from harness.paths import ROOT
from harness.processes import wait_until
from starling.numpy import NumPy
from starling.settings import to_toml
from training.test_numpy import SETTINGS, Mean

PROTO = ROOT / "proto"


def test_a_run_is_submitted_watched_exported_and_continued(on_path):
    with starling.LocalFederation() as federation:
        model = NumPy(per_client=Mean)
        for site in range(2):
            federation.add_worker(model.as_client(site))
        client, seen = starling.Client([federation.url] * 2, identity=federation.folder / "ca/operator.pem"), []
        run = client.watch(client.submit({**SETTINGS, "cohort": {"min_workers": 2}}), on_round=seen.append, timeout=120)
        assert (run.state, run.committed) == ("finished", 2)
        assert [metrics["round"] for metrics in seen] == [0, 1] and seen == run.metrics == client.show(run.id).metrics
        assert seen[-1]["loss"] == pytest.approx(1.25 / 3)
        file = client.export(run, "model.safetensors")
        assert model.load(file).weights["mean"] == pytest.approx([0.75])
        with pytest.raises(starling.StarlingError, match="exists") as raised:
            client.export(run, file)
        assert raised.value.exit_code == 73

        waiting = client.submit({**SETTINGS, "name": "b", "cohort": {"min_workers": 9}}, from_run=run)
        with pytest.raises(TimeoutError):
            client.watch(waiting, timeout=0.3)
        assert client.pause(waiting).state == "paused" and client.resume(waiting).state != "paused"
        assert client.cancel(waiting).state == "cancelled"
        with pytest.raises(starling.StarlingError, match="was cancelled"):
            client.watch(waiting)
        assert {run.name: run.state for run in client.list_runs()} == {"mean": "finished", "b": "cancelled"}
        (newest,) = client.list_runs(limit=1, reverse=True)
        assert client.list_runs(after=run) == [newest] and client.list_runs(after=newest.id) == []
        with pytest.raises(starling.StarlingError) as raised:
            client.show("--help")
        assert raised.value.exit_code in (64, 66)
    assert not federation.folder.exists() and os.listdir() == ["model.safetensors"]
    with pytest.raises(starling.StarlingError) as raised:
        starling.Client(federation.url.replace("https", "http")).list_runs()
    assert raised.value.exit_code == 69


def test_a_local_federation_reports_a_failed_worker_and_a_shared_model(on_path, capsys):
    Path("script.py").write_text("raise KeyError('no such column')")
    with starling.LocalFederation() as federation:
        shared = Mean(0, {})
        federation.add_worker(NumPy(shared))
        with pytest.raises(ValueError, match="already belongs to a worker"):
            federation.add_worker(NumPy(shared))
        federation.add_worker(script="script.py", name="broken")
        with pytest.raises(starling.StarlingError, match=r"(?s)`broken` has stopped.*no such column"):
            federation.watch(federation.submit({**SETTINGS, "cohort": {"min_workers": 2}}), timeout=120)
    assert capsys.readouterr().err.count("broken: Traceback") == 1
    with pytest.raises(RuntimeError, match="not running"):
        federation.list_runs()


def test_a_local_federation_shows_the_warnings_of_a_secure_run_that_trains_nothing(on_path, capsys):
    secret = subprocess.check_output(["starling", "worker", "secret"], text=True).strip()
    idle = type("Idle", (Mean,), {"fit": lambda self, config: {"examples": 1}})
    with starling.LocalFederation() as federation:
        for site in range(3):
            federation.add_worker(
                NumPy(idle(site, {})), config={"secure": {"secret": secret}, "policy": {"min_records": 1}}
            )
        settings = {**SETTINGS, "rounds": 1, "evaluation": None, "secure": {}, "cohort": {"min_workers": 3}}
        federation.watch(federation.submit(settings), timeout=120)
    printed = capsys.readouterr().err
    assert "warning: round 0: the sum of the updates is all zeros" in printed
    assert "worker-3: warning: round 0 of `mean`: local training changed nothing" in printed


def test_a_killed_notebook_leaves_no_process(processes, tmp_path):
    script = "import os, starling\nwith starling.LocalFederation():\n    os.kill(os.getpid(), 9)"
    assert processes.start("kernel", sys.executable, "-c", script, TMPDIR=str(tmp_path)).wait() == -9
    wait_until(lambda: not processes.alive(), "the end of the coordinator")


def test_a_dictionary_becomes_the_same_toml():
    same = {"text": 'a"\\\n\x7f\0é😀', "t": {"a.b": [{"x": 1e-7}, [True]], "empty": {}}, "n": -3, "f": float("inf")}
    assert tomli.loads(to_toml(same)) == same
    converted = {"lr": np.float32(0.5), "sizes": np.arange(2), "path": Path("a/b"), "unset": None}
    assert tomli.loads(to_toml(converted)) == {"lr": 0.5, "sizes": [0, 1], "path": "a/b"}
    with pytest.raises(TypeError, match=r"`local\.lr\[0\]` is None"):
        to_toml({"local": {"lr": [None]}})


def test_generated_stubs_call_a_coordinator_next_to_the_package(on_path):
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", "--python_out=.", "--grpc_python_out=."]
    subprocess.run([*protoc, *PROTO.glob("starling/v1/*.proto")], check=True)
    script = f"""
import grpc, starling
from starling.v1 import operator_pb2, operator_pb2_grpc
with starling.LocalFederation() as federation:
    federation.submit({SETTINGS})
    identity = (federation.folder / "ca/operator.pem").read_bytes()
    credentials = grpc.ssl_channel_credentials(identity, identity, identity)
    with grpc.secure_channel(federation.url.removeprefix("https://"), credentials) as channel:
        print(operator_pb2_grpc.OperatorStub(channel).ListRuns(operator_pb2.ListRunsRequest()).runs[0].name)
"""
    assert subprocess.run([sys.executable, "-c", script], check=True, stdout=subprocess.PIPE).stdout == b"mean\n"


def test_the_base_package_needs_no_other_package():
    script = "import starling, starling.loggers; starling.loggers.TensorBoardLogger('logs')"
    ended = subprocess.run([sys.executable, "-S", "-c", script], capture_output=True, text=True)
    assert ended.stderr.endswith('run: pip install "./python[tensorboard]"\n')
    project = tomli.loads((ROOT / "python/pyproject.toml").read_text())["project"]
    assert project["dependencies"] == []
    assert project["optional-dependencies"].keys() >= {"flower", "mlflow", "numpy", "peft", "tensorboard"}
