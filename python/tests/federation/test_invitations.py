"""Tests a federation that is set up with invitations, from the owners' and the analyst's side."""

import contextlib
import io
import json
import os
import pty
import re
import shlex
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest

from harness.model_exports import assert_same_predictions
from harness.processes import PATIENCE, Processes, free_addresses, wait_until

SITES = ["north", "east", "south"]
HOSTILE = "$(touch owned) `id` <b>\x1b[2J"
REGRESSION = """name = "{name}"
share_result = {shares}
data = {{ name = "ward" }}
analysis = {{ kind = "glm", family = "logistic", outcome = "ill", columns = {columns} }}
cohort = {{ min_workers = 3 }}
secure = {{}}
"""
BY_SITE = """name = "gaps"
data = { name = "ward", where = ["c > -99"] }
analysis = { kind = "describe", by = "site", columns = ["a"], quantiles = [], bins = 0 }
cohort = { min_workers = 3 }
secure = {}
"""


class InvitedFederation:
    """An operator, three sites and an analyst, each with a folder and no environment variable."""

    def __init__(self, processes):
        self.processes, self.folder = processes, processes.folder
        for name in ["operator", "analyst", *SITES]:
            (self.folder / name).mkdir()

    def attempt(self, who, *arguments, answers=""):
        command = ["starling", *map(str, arguments)]
        options = {"capture_output": True, "text": True, "timeout": PATIENCE, "env": self.processes.environment}
        return subprocess.run(command, cwd=self.folder / who, input=answers, **options)

    def run(self, who, *arguments, answers=""):
        ended = self.attempt(who, *arguments, answers=answers)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def query(self, who, *arguments):
        return [json.loads(line) for line in self.run(who, *arguments, "--json").splitlines()]

    def start(self, who, role):
        """Starts a daemon with a hook that appends its input to a file."""
        file = self.folder / who / f"{role}.toml"
        hook = [sys.executable, "-c", "import sys; open('hook.jsonl', 'a').write(sys.stdin.read())"]
        file.write_text(f"hook = {json.dumps(hook)}\n{file.read_text()}")
        self.processes.start(who, "sh", "-c", f"cd {shlex.quote(str(file.parent))} && exec starling {role}")

    def notice(self, who, run, event):
        """Waits for a hook's call, and returns its input."""
        file, found = self.folder / who / "hook.jsonl", []

        def has_arrived():
            notices = map(json.loads, file.read_text().splitlines() if file.exists() else [])
            found[:] = [notice for notice in notices if (notice["run"], notice["event"]) == (run, event)]
            return found

        wait_until(has_arrived, f"`{event}` at {who}")
        return found[0]

    def submit(self, text, *flags):
        (self.folder / "analyst/submitted.toml").write_text(text)
        return self.query("analyst", "run", "submit", "submitted.toml", *flags)[0]["id"]

    def request(self, site, run):
        self.notice(site, run, "approval_pending")
        return next(request for request in self.query(site, "worker", "pending") if request["run"] == run)

    def approve(self, run):
        for site in SITES:
            self.run(site, "worker", "approve", self.notice(site, run, "approval_pending")["request"])


def write_table(file, seed, words):
    rng = np.random.default_rng(seed)
    ill = rng.random(150) < 0.5
    table = pd.DataFrame({"ill": np.where(ill, *words), **{name: rng.normal(ill / 3).round(3) for name in "abc"}})
    if seed == 2:
        table.loc[:1, "c"] = None
    table.to_csv(file, index=False)


@pytest.fixture(scope="module")
def federation(program, tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("invited"), program) as processes:
        federation = InvitedFederation(processes)
        address, console = free_addresses(2)
        flags = ["--host", address, "--dataset", "ward", "--sites", "north,east"]
        federation.run("operator", "init", "federation", *flags)
        file = federation.folder / "operator/coordinator.toml"
        file.write_text(re.sub(r"(\[dashboard\].*\nlisten = ).*", rf'\1"{console}"', file.read_text()))
        federation.start("operator", "coordinator")
        wait_until(lambda: federation.attempt("operator", "worker", "list").returncode == 0, "the coordinator")
        federation.run("operator", "init", "federation", "--sites", "south", "--analyst", "analyst")
        secret = federation.run("north", "worker", "secret")
        for seed, site in enumerate(SITES):
            write_table(federation.folder / site / "export.csv", seed, ["Y", "N"] if seed == 2 else ["True", "False"])
            invitation = f"../operator/{site}.invite"
            federation.run(site, "init", "site", "export.csv", "--invitation", invitation, answers=f"y\ny\n{secret}")
            federation.start(site, "worker")
        federation.run("analyst", "login", "../operator/analyst.invite")
        wait_until(lambda: len(federation.query("operator", "worker", "list")) == 3, "the workers")
        federation.secret = secret.strip()
        yield federation


def test_secrets_stay_private_and_an_invitation_works_once(federation):
    for file in ["operator/north.invite", "north/worker.toml", "north/starling-north/join-token"]:
        assert (federation.folder / file).stat().st_mode & 0o077 == 0
    files = [file for file in (federation.folder / "operator").rglob("*") if file.is_file()]
    assert not any(federation.secret.encode() in file.read_bytes() for file in files)
    assert federation.attempt("analyst", "login", "../operator/analyst.invite").returncode != 0
    assert "invites a site" in federation.attempt("analyst", "login", "../operator/north.invite").stderr
    assert "/sign-in?token=" in federation.processes.log("north")
    wait_until(lambda: all(site in federation.run("analyst", "catalogue") for site in SITES), "the catalogue")


@pytest.mark.parametrize("answers", ["", "n\n", "y\ny\nnot a secret\n"])
def test_nothing_is_written_without_the_owners_confirmation(federation, tmp_path, answers):
    data, invitation = federation.folder / "north/export.csv", federation.folder / "operator/north.invite"
    ended = federation.attempt(tmp_path, "init", "site", data, "--invitation", invitation, answers=answers)
    assert ended.returncode == 64
    assert 'runs = "approved"' in ended.stderr
    assert not list(tmp_path.iterdir())


def assert_onnx_exports(federation, run, model, *flags):
    """Compares the analyst's and a site's ONNX file with the analyst's model file."""
    federation.run("analyst", "run", "export", run, *flags, "--to", "model.onnx")
    federation.run("north", "worker", "export", run, "--to", "model.onnx")
    folder = federation.folder
    rows = pd.read_csv(folder / "north/export.csv")
    for who in ["analyst", "north"]:
        assert_same_predictions(federation.processes, folder / "analyst" / model, rows, folder / who / "model.onnx")


def test_owners_see_the_purpose_and_receive_the_analysis(federation):
    text = REGRESSION.format(name="risk", shares="true", columns=["a", "b"])
    run = federation.submit(text, "--purpose", HOSTILE, "--description", "Only for members")
    request = federation.request("north", run)
    assert (request["purpose"], request["would_decline"]) == (HOSTILE, [])
    claims = {"submitter": "analyst", "sites": ["east", "south"], "site_count": 2, "shares_result": True}
    assert request["claims"] == claims
    shown = federation.run("north", "worker", "pending")
    assert "You receive: the finished analysis (according to the coordinator)" in shown
    assert "Only for members" not in shown
    assert "\x1b" not in shown
    assert federation.notice("operator", run, "approval_pending")["purpose"] == HOSTILE
    federation.approve(run)

    federation.notice("operator", run, "finished")
    federation.run("analyst", "run", "export", run, "--to", "risk.csv")
    for site in SITES:
        federation.notice(site, run, "finished")
        federation.run(site, "worker", "export", run, "--to", "risk.csv")
        assert (federation.folder / site / "risk.csv").read_text() == (
            federation.folder / "analyst/risk.csv"
        ).read_text()
    assert not list(federation.folder.rglob("owned"))
    federation.run("analyst", "run", "export", run, "--model", "--to", "risk.json")
    assert_onnx_exports(federation, run, "risk.json")

    private = federation.submit(REGRESSION.format(name="private", shares="false", columns=["a", "b"]))
    federation.approve(private)
    federation.notice("north", private, "finished")
    assert private not in federation.run("north", "worker", "results")


def test_an_owner_learns_before_approving_that_the_site_would_decline(federation):
    first = federation.submit(REGRESSION.format(name="all-rows", shares="false", columns=["a"]))
    federation.approve(first)
    federation.notice("operator", first, "finished")
    # With `site`, the other sites' rows cannot cover a difference, so the owner can know the outcome.
    run = federation.submit(BY_SITE)
    assert federation.request("north", run)["would_decline"] == []
    (reason,) = federation.request("south", run)["would_decline"]
    federation.approve(run)
    federation.notice("operator", run, "failed")
    assert reason in federation.query("analyst", "run", "show", run)[0]["reason"]


def test_a_refusal_carries_its_reason(federation):
    run = federation.submit(REGRESSION.format(name="refused", shares="false", columns=["a"]))
    federation.request("east", run)
    federation.run("east", "worker", "refuse", run, "--reason", "Outside our ethics approval")
    assert federation.notice("operator", run, "refused")["reason"].endswith(": Outside our ethics approval")
    (details,) = federation.query("analyst", "run", "show", run)
    (refusal,) = [approval for approval in details["approvals"] if approval["state"] == "refused"]
    assert refusal["cause"]["code"] == "policy_refused"
    federation.run("analyst", "run", "cancel", run)
    federation.notice("north", run, "cancelled")


def test_a_run_that_every_site_refuses_fails_with_their_reasons(federation):
    run = federation.submit(REGRESSION.format(name="unwanted", shares="false", columns=["a"]))
    for site in SITES:
        federation.request(site, run)
        federation.run(site, "worker", "refuse", run, "--reason", f"Not at {site}")
    reason = federation.notice("operator", run, "failed")["reason"]
    assert "every site has refused" in reason and all(f"Not at {site}" in reason for site in SITES)


def test_a_run_file_gets_the_name_of_the_data_set_from_the_invitation(federation, tmp_path):
    init = ["init", "run", federation.folder / "north/export.csv", "--target=ill", "--force"]
    assert federation.query(tmp_path, *init)[0]["dataset"] == "ward"
    assert federation.query(tmp_path, *init, "--dataset=export")[0]["dataset"] == "export"
    refusal = federation.attempt("analyst", "run", "submit", tmp_path / "run.toml").stderr
    assert "the sites offer `ward`" in refusal and "known: none" not in refusal


def on_terminal(federation, *arguments):
    """Returns what a command of the analyst prints on a terminal."""
    reader, writer = pty.openpty()
    options = {"cwd": federation.folder / "analyst", "env": federation.processes.environment}
    with (
        subprocess.Popen(["starling", *arguments], stdout=writer, stderr=writer, **options),
        open(reader, "rb", 0) as file,
    ):
        os.close(writer)
        output = b""
        with contextlib.suppress(OSError):
            while chunk := file.read(4096):
                output += chunk
    return output.decode()


def test_sites_receive_the_best_model_of_a_file_from_init(federation):
    data = federation.folder / "north/export.csv"
    federation.run("analyst", "init", "run", data, "--dataset", "ward", "--target", "ill", "--secure")
    (check,) = federation.query("analyst", "run", "check", "run.toml", "--sites")
    assert check["site_check"]["ready"]
    assert "3 of 3 ready, 3 of them checked only in part" in federation.run(
        "analyst", "run", "check", "run.toml", "--sites"
    )
    # Without weight decay the network overfits, so the best round is not the last.
    text = (federation.folder / "analyst/run.toml").read_text().replace("weight_decay = 2e-2", "")
    run = federation.submit(text.replace("server_lr = 0.03", "server_lr = 0.2").replace("rounds = 100", "rounds = 60"))
    federation.approve(run)
    shown = on_terminal(federation, "run", "watch", run)
    assert "round 7:" not in shown
    assert "leave out" not in shown
    assert re.search(rf"score: .*next: starling run export {run} --to", shown, re.DOTALL)

    ended = federation.attempt("analyst", "run", "export", run, "--to", "best.pt", "--json")
    assert "best.pt is written as safetensors" in ended.stderr
    best = json.loads(ended.stdout)
    assert best["round"] < 59
    (last,) = federation.query("analyst", "run", "export", run, "--last", "--to", "last-round.safetensors")
    assert last["round"] > best["round"]
    for site, words in [("north", {"True", "False"}), ("south", {"Y", "N"})]:
        federation.notice(site, run, "finished")
        (kept,) = federation.query(site, "worker", "export", run, "--to", "model.safetensors")
        assert (kept["digest"], kept["round"]) == (best["digest"], best["round"])
        predicted = federation.run(site, "predict", "model.safetensors", "--data", "export.csv")
        assert set(pd.read_csv(io.StringIO(predicted), dtype=str).prediction) == words
    assert "p(True)" in federation.run("analyst", "predict", "best.pt", "--data", data)
    assert_onnx_exports(federation, run, "best.pt", "--best")


def test_connection_mistakes_name_their_cause(federation, tmp_path):
    public = federation.attempt("operator", "run", "list", "--identity", "ca/ca.pem")
    assert "only a public certificate" in public.stderr
    url = re.search(r"https://(.*)\"", (federation.folder / "operator/north.invite").read_text())[1]
    assert "write https://" in federation.attempt("operator", "run", "list", "--coordinator", f"http://{url}").stderr
    assert federation.attempt(tmp_path, "worker", "--name", "west", "--coordinator", f"https://{url}").returncode == 64
    assert "no worker.toml in this folder" in federation.attempt(tmp_path, "worker").stderr


def test_a_target_of_the_wrong_kind_is_found_before_approval(federation):
    text = 'name = "kind"\nrounds = 1\nmodel = { kind = "linear" }\ncohort = { min_workers = 3 }\n'
    run = federation.submit(text + 'data = { name = "ward", predicts = "number", variables.ill.target = true }')
    (reason,) = federation.request("north", run)["would_decline"]
    assert "data.predicts" in reason
    federation.run("analyst", "run", "cancel", run)


def test_an_owner_can_withdraw_the_columns_by_answering_no(federation, tmp_path):
    data, invitation = federation.folder / "north/export.csv", federation.folder / "operator/north.invite"
    for answer in "yn":
        federation.run(
            tmp_path, "init", "site", data, "--invitation", invitation, "--force", answers=f"y\n{answer}\n\n"
        )
        assert ("ill" in federation.run(tmp_path, "worker", "catalogue", "list")) == (answer == "y")


def test_a_revoked_analysts_waiting_run_is_listed_and_marked(federation):
    federation.run("operator", "init", "federation", "--analyst", "leaver")
    federation.run("analyst", "login", "../operator/leaver.invite")
    run = federation.submit(REGRESSION.format(name="left", shares="false", columns=["a"]))
    federation.request("north", run)
    (revoked,) = federation.query("operator", "identity", "revoke", "member", "leaver")
    assert any(f"starling run cancel {run}" in warning for warning in revoked["warnings"])
    marked = "Submitter: leaver, whose access was revoked"
    wait_until(lambda: marked in federation.run("north", "worker", "pending"), "the mark")
    federation.run("operator", "run", "cancel", run)
    federation.run("operator", "init", "federation", "--analyst", "successor")
    federation.run("analyst", "login", "../operator/successor.invite")


def test_a_check_names_an_absent_invitee_a_different_secret_and_a_revoked_site(federation):
    """Comes last, because it adds a site."""
    federation.run("operator", "init", "federation", "--sites", "west")
    text = REGRESSION.format(name="late", shares="false", columns=["a"])
    text = text.replace("min_workers = 3", "min_workers = 3, require_all = true")
    run = federation.submit(text)
    federation.approve(run)

    def show(run):
        return federation.query("analyst", "run", "show", run)[0]

    wait_until(lambda: "waits for west (invited, but not joined yet);" in show(run)["reason"], "the reason")
    assert show(run)["committed"] == 0
    folder = shlex.quote(str(federation.folder / "analyst"))
    federation.processes.start("watch", "sh", "-c", f"cd {folder} && exec starling run watch {run} 2> watch.txt")
    watched = federation.folder / "analyst/watch.txt"
    wait_until(lambda: watched.exists() and "waits for west (invited" in watched.read_text(), "the watcher's note")
    text = REGRESSION.format(name="without", shares="false", columns=["a"])
    without = federation.submit(text.replace("min_workers = 3", "min_workers = 3, require_all = false"))
    federation.approve(without)
    federation.notice("operator", without, "finished")
    assert "lacks 1 of 4 sites" in federation.run("analyst", "run", "list")
    assert [site["site"] for site in show(without)["summary"]["sites"]["absent"]] == ["west"]

    federation.run("operator", "identity", "revoke", "worker", "west")
    federation.notice("operator", run, "finished")
    assert show(run)["summary"]["sites"]["missing"] == 0
    federation.run("operator", "identity", "restore", "worker", "west")
    (federation.folder / "operator/west.invite").unlink()
    federation.run("operator", "init", "federation", "--sites", "west")
    check = ["run", "check", "submitted.toml", "--sites"]
    assert "not joined yet: west" in federation.run("analyst", *check)

    (federation.folder / "west").mkdir()
    flags = ["../north/export.csv", "--invitation", "../operator/west.invite"]
    federation.run("west", "init", "site", *flags, answers="y\nn\nnew\n")
    federation.start("west", "worker")
    wait_until(
        lambda: "differs between east, north, south and west" in federation.attempt("analyst", *check).stdout, "west"
    )
    assert "not joined" not in federation.attempt("analyst", *check).stdout

    federation.run("operator", "identity", "revoke", "worker", "west")
    assert "west" not in federation.run("analyst", *check)
    named = text.replace("min_workers = 3", f"min_workers = 3, workers = {[*SITES, 'west']}")
    (federation.folder / "analyst/submitted.toml").write_text(named)
    assert "worker `west` was revoked" in federation.attempt("analyst", *check).stdout
