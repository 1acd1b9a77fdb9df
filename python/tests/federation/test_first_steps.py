"""Tests the slips that newcomers make between `init run` and `predict`, such as a wrong folder or a second attempt."""

import os
import shutil
import stat

import pytest
import tomllib

from harness.paths import ROOT
from harness.processes import free_addresses, wait_until
from harness.settings import write_toml

SAMPLES = ROOT / "deploy/samples"
INIT_RUN = ("init", "run", "ward.csv", "--target=readmitted")
QUICK = ("--data=ward.csv", "--threads=1")


@pytest.fixture(autouse=True)
def _ward(processes):
    shutil.copy(SAMPLES / "readmissions/village.csv", processes.folder / "ward.csv")


def attempt(processes, *arguments, folder="."):
    return processes.attempt("sh", "-c", 'cd "$0" && exec starling "$@"', folder, *arguments)


def succeed(processes, *arguments, folder="."):
    ended = attempt(processes, *arguments, folder=folder)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout + ended.stderr


def refusal(processes, *arguments, folder="."):
    ended = attempt(processes, *arguments, folder=folder)
    assert ended.returncode != 0, ended.stdout
    return ended.stderr


def test_a_site_is_told_about_the_flag_dataset_only_without_it(processes):
    site = ("init", "site", "ward.csv", "--target=readmitted", "--force")
    assert "set it with --dataset" in succeed(processes, *site)
    assert "--dataset" not in succeed(processes, *site, "--dataset=stays")


def test_a_site_that_is_configured_again_from_another_folder_keeps_its_state(processes):
    def state_dir(name, folder):
        data, file = processes.folder / "ward.csv", processes.folder / "worker.toml"
        succeed(processes, "init", "site", data, f"--name={name}", f"--out={file}", "--force", folder=folder)
        return tomllib.loads(file.read_text())["state_dir"]

    (processes.folder / "other").mkdir()
    os.mkdir(first := state_dir("a", "."))
    assert state_dir("a", "other") == first
    assert state_dir("b", ".") != first


def test_a_renamed_federation_names_the_cause_and_creates_no_store(processes):
    (old := processes.folder / "Étude 1").mkdir()
    (address,) = free_addresses(1)
    succeed(processes, "init", "federation", f"--host={address}", "--dataset=ward", "--sites=a", folder=old)
    assert "`starling init federation`" in refusal(processes, "run", "list", f"--coordinator=https://{address}")
    old.rename(processes.folder / "new")
    for command in (["coordinator"], ["init", "federation", "--sites=b"]):
        assert "moved or renamed" in refusal(processes, *command, folder="new")
    assert not old.exists()


@pytest.mark.parametrize(
    ("flags", "cause"), [([], "where is the data set `ward`"), (["--data=wrad.csv"], "wrad.csv: No such file")]
)
def test_a_simulation_without_its_data_says_so(processes, flags, cause):
    succeed(processes, *INIT_RUN)
    assert cause in refusal(processes, "simulate", "run.toml", *flags)


def test_the_results_of_two_run_files_are_not_confused(processes):
    succeed(processes, *INIT_RUN)
    succeed(processes, "simulate", "run.toml", *QUICK, "--set=rounds=2")
    printed = succeed(processes, *INIT_RUN, "--epsilon=3", "--out=private.toml")
    assert "starling simulate private.toml --data ward.csv --out starling-simulation-private\n" in printed
    private = ("simulate", "private.toml", *QUICK, "--set=analysis.count=2", "--reproducible-noise")
    assert "are from an earlier training run" in succeed(processes, *private)
    assert "earlier training run" not in succeed(processes, *private, "--out=trees")
    assert "holds no simulated training run" in refusal(processes, "simulate", "run.toml", *QUICK, "--out=trees")


def test_an_output_that_cannot_be_a_file_is_left_alone(processes):
    os.mkfifo(pipe := processes.folder / "pipe")
    (processes.folder / "results").mkdir()
    for out, cause in {
        "pipe": "pipe is not a regular file",
        "results": "results is a folder",
        "new/": "new/ is a folder",
        "new/run.toml": "the folder new does not exist",
    }.items():
        assert cause in refusal(processes, *INIT_RUN, f"--out={out}", "--force")
    assert stat.S_ISFIFO(pipe.stat().st_mode)


def test_a_peer_is_not_added_to_the_run_file_of_a_coordinator(processes):
    succeed(processes, *INIT_RUN)
    before = (processes.folder / "run.toml").read_text()
    assert "--mode decentralised" in refusal(processes, "peer", "init", "--name=a", "--data=ward=ward.csv")
    assert (processes.folder / "run.toml").read_text() == before
    assert not list(processes.folder.glob("peer.*"))


def test_a_peer_that_could_not_start_gets_a_warning(processes):
    def init(name, *flags):
        return succeed(processes, "peer", "init", f"--name={name}", f"--dir=site {name}", *flags)

    succeed(processes, *INIT_RUN, "--mode=decentralised", "--sites=2", "--out=peers.toml")
    assert "there is no run file run.toml" in init("a", "--data=ward=ward.csv")
    assert "needs the data set `ward`" in init("b", "--run=peers.toml", "--data=wrad=ward.csv")
    printed = init("c", "--run=peers.toml", "--data=ward=ward.csv", "--preset=consortium")
    assert "peers.toml needs" not in printed and "no run file" not in printed
    assert '`starling peer --config "site c/peer.toml"`' in printed


def test_workers_with_data_that_the_coordinator_cannot_use_name_the_cause(processes):
    url = "http://" + processes.start_server("coordinator", "coordinator", {"plaintext": True, "data_dir": "store"})
    processes.environment["STARLING_COORDINATOR"] = url
    data = {"digits": {"kind": "digits", "train": 20, "test": 10}, "ward": {"kind": "table", "path": "gone.csv"}}
    processes.start_daemon("a", "worker", {"name": "a", "coordinator": url, "state_dir": "a", "data": data})
    wait_until(lambda: processes.query("worker", "list"), "the worker")

    def run_file(name, **keys):
        return write_toml(processes.folder / "run.toml", {"name": name, **keys})

    file = run_file("digits", rounds=1, model={"kind": "linear"}, data={"name": "digits"})
    advice = refusal(processes, "run", "submit", file)
    assert "does not know the shape of `digits`" in advice and "add [data.digits] or [shapes.digits]" in advice

    succeed(processes, "run", "submit", run_file("ward", rounds=1, model={"kind": "linear"}, data={"name": "ward"}))
    wait_until(lambda: processes.show("ward")["declines"], "the decline")
    assert "a file is missing" in processes.show("ward")["declines"][0]["detail"]

    succeed(processes, "run", "submit", run_file("trees", analysis={"kind": "describe"}, data={"name": "other"}))
    export = ("run", "export", "trees", "--best", "--to=model.safetensors")
    assert "`--model --to model.json`" in refusal(processes, *export)
