"""Tests the site owner's console."""

import csv
import getpass
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from consortium import HOSTILE, Client, Consortium
from harness.processes import wait_until
from pages import download, inspect, open_link, table
from playwright.sync_api import Page, expect

TRAINING = """name = "model"
project = "cardio"
rounds = 3
model = { kind = "linear" }
data = { name = "heart" }
# A run that all of its sites refuse fails at once, so this one also names a site that never decides.
cohort = { workers = ["north", "absent"] }
evaluation = { federated = true, central = false }
"""


def signed_in(link: str) -> Client:
    return Client(link.split("sign-in")[0]).sign_in(link)


@pytest.fixture
def pending(consortium: Consortium) -> Iterator[dict[str, str]]:
    """A request that waits at the site `north`."""
    run = consortium.submit(TRAINING)
    wait_until(lambda: run in consortium.requests(), "the request")
    yield consortium.requests()[run]
    if consortium.show(run)["state"] != "finished":
        consortium.command("run", "cancel", run)


def test_the_page_shows_the_whole_text_and_records_who_decided(
    consortium: Consortium, pending: dict[str, str], page: Page
) -> None:
    run, digest = pending["run"], pending["id"]
    consortium.command("worker", "refuse", digest, "--config=north.toml")
    open_link(page, consortium.console("north", "--approver", "Dr Olsen"))
    page.get_by_role("link", name=run, exact=True).click()
    for line in [pending["trains"], *pending["reads"], *pending["sends"]]:
        expect(page.locator("#approval-text")).to_contain_text(line.replace("`", ""))
    expect(page.locator("#digest")).to_have_text(digest)
    page.get_by_role("button", name="Approve").click()
    user = getpass.getuser()
    decisions = [(row["decision"], row["by"], row["digest"]) for row in table(page, "decisions") if row["run"] == run]
    assert decisions == [
        ("approved", f"Dr Olsen (console, account {user})", digest),
        ("refused", f"{user} (command line)", digest),
    ]
    assert "Approved by Dr Olsen" in consortium.command("worker", "pending", "--all", "--config=north.toml")

    wait_until((consortium.folder / "north/results" / run / "shared.safetensors").exists, "the model")
    page.get_by_role("link", name="Results").click()
    inspect(page, "site-results")
    page.get_by_role("link", name=run, exact=True).click()
    inspect(page, "site-result")
    consortium.command("worker", "export", run, "--config=north.toml", "--to=north.safetensors")
    assert download(page, "Shared model").read_bytes() == (consortium.folder / "north.safetensors").read_bytes()
    rounds = map(json.loads, consortium.command("worker", "results", run, "--json", "--config=north.toml").splitlines())
    rows = csv.DictReader(download(page, "Metrics (CSV)").read_text().splitlines())
    assert [float(row["train_loss"]) for row in rows] == [record["train_loss"] for record in rounds]


def test_a_refusal_takes_a_reason(consortium: Consortium, pending: dict[str, str], page: Page) -> None:
    open_link(page, consortium.console("north"))
    page.get_by_role("link", name=f"Review {pending['run']}").click()
    page.get_by_label("Reason for refusing").fill("Outside our <b>ethics</b> approval")
    page.get_by_role("button", name="Refuse").click()
    wait_until(
        lambda: "Outside our <b>ethics</b> approval" in json.dumps(consortium.show(pending["run"])), "the reason"
    )


def test_a_run_that_changed_since_it_was_displayed_is_not_approved(
    consortium: Consortium, pending: dict[str, str]
) -> None:
    # A copy of the state directory stands for a coordinator that offers other settings under the same id.
    state, name = consortium.folder / "changed/consent/requests", f"{pending['run']}.json"
    state.mkdir(parents=True)
    stored = (consortium.folder / "north/consent/requests" / name).read_text()
    request = json.loads(stored)
    owner = signed_in(consortium.console("north", "--state-dir=changed"))
    path = f"requests/{pending['id']}"
    for earlier_decision in [None, "refuse"]:
        (state / name).write_text(stored)
        assert owner.send(path).status == 200
        assert not earlier_decision or owner.send(path, {"decision": earlier_decision}).status == 303
        (state / name).write_text(json.dumps({**request, "spec": {**request["spec"], "seed": 7}}))
        reply = owner.send(path, {"decision": "approve"})
        assert reply.status == 409 and "has changed" in reply.text
    listed = consortium.command("worker", "pending", "--all", "--json", "--config=north.toml", "--state-dir=changed")
    assert sorted(json.loads(line)["state"] for line in listed.splitlines()) == ["pending", "refused"]

    # An earlier release stored only the decision and its request.
    (state / name).write_text(stored)
    (state.parent / "decisions" / name).write_text(f'{{"is_approved": true, "request": {stored}}}')
    assert "an earlier release" in owner.send("").text and ">approved<" in owner.send(path).text


def test_only_the_owners_browser_can_decide(consortium: Consortium, pending: dict[str, str], page: Page) -> None:
    link = consortium.console()
    owner, stranger = signed_in(link), Client(link.split("sign-in")[0])
    path, approve = f"requests/{pending['id']}", {"decision": "approve"}
    assert stranger.send("sign-in", {"token": link.split("=")[1]}).status == 403
    for other in ["", path, "code", "history", "budgets", "results", f"results/{pending['run']}/shared"]:
        assert stranger.send(other).status == 403
    operator = consortium.client()
    assert operator.send(path, approve).status == 404
    stranger.cookie, stranger.csrf = operator.cookie, operator.csrf
    assert stranger.send(path, approve).status == 403
    assert owner.send(path, {**approve, "csrf": operator.csrf}).status == 403
    assert owner.send(path, approve, Origin=consortium.direct_url.rstrip("/")).status == 403
    assert owner.send(path, approve, Host="other.example.test").status == 421
    assert consortium.requests()[pending["run"]]["state"] == "pending"

    # Browsers send a host's cookies to all of its ports, such as the coordinator's.
    open_link(page, consortium.console())
    assert len(page.context.cookies()) == 1 and page.context.cookies(consortium.direct_url) == []
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("h1")).to_have_text("You are signed out")
    inspect(page, "site-signed-out")


def test_a_private_run_appears_in_the_budget(consortium: Consortium, page: Page) -> None:
    samples = Path(__file__).parents[2] / "deploy/samples"
    table_section = f'[data.ward]\nkind = "table"\npath = "{samples / "ward-1.csv"}"\n'
    consortium.start_site("private", table_section + "[budgets]\nward = { epsilon = 8.0, delta = 1e-5 }\n")
    open_link(page, consortium.console("private"))
    expect(page.locator("main")).to_contain_text("takes part in runs without approval")
    page.get_by_role("link", name="Budgets").click()
    expect(page.locator("dd").first).to_have_text("0.0000 of 8")
    run_file = (samples / "run-ward-private.toml").read_text()
    run = consortium.submit(re.sub(r"(min_workers|min_updates) = \d", r"\1 = 1", run_file))
    consortium.wait_for_state(run, "finished")
    page.reload()
    inspect(page, "site-budgets")
    ledger = json.loads(consortium.command("privacy", "ledger", "show", "--state-dir=private", "--json"))
    assert ledger["budget"]["charged"] > 2.9
    expect(page.locator("dd").first).to_have_text(f"{ledger['budget']['charged']:.4f} of 8")

    open_link(page, consortium.link())
    page.goto(f"{consortium.url}runs/{run}")
    page.locator("#settings > summary").click()
    inspect(page, "run-private")
    consortium.command("run", "report", run, "--to=report.html")
    reports = [download(page, "report (HTML)"), consortium.folder / "report.html"]
    assert len({re.sub("Written at .*? by", "", report.read_text()) for report in reports}) == 1


def test_code_is_reviewed_as_a_diff_and_its_log_is_edited_and_released(consortium: Consortium, page: Page) -> None:
    consortium.start_site("lab", f'[policy.code]\nenvironment = "{sys.prefix}"\ndata = {{ visits = "east.csv" }}\n')
    (consortium.folder / "code").mkdir()
    open_link(page, consortium.console("lab", "--approver", "Dr Olsen"))
    home, runs = page.url, []
    for rate in [0.1, 0.2]:
        source = f"# {HOSTILE}\nimport sys\n\nRATE = {rate}\nprint('patient 4711', file=sys.stderr)\nraise ValueError\n"
        (consortium.folder / "code/model.py").write_text(source)
        run_file = "name = 'code'\nrounds = 1\nmodel = { kind = 'external', name = 'm' }\ndata.name = 'visits'\n"
        runs.append(consortium.submit(run_file + "cohort.workers = ['lab']\n", "--code=code"))
        page.goto(home)
        page.get_by_role("link", name=f"Review {runs[-1]}").click(timeout=120_000)
        expect(page.locator(".diff")).to_contain_text(HOSTILE)
        inspect(page, "site-review-code")
        changed = page.locator(".diff :is(.added, .removed) td:last-child").all_inner_texts()
        assert changed == (source.splitlines() if rate == 0.1 else ["RATE = 0.1", "RATE = 0.2"])
        page.get_by_role("button", name="Approve").click()

    wait_until(lambda: runs[0] in consortium.command("worker", "code", "log", "--config=lab.toml"), "the log")
    page.get_by_role("link", name="Code", exact=True).click()
    inspect(page, "site-code")
    page.locator("#logs").get_by_role("link", name=runs[0]).click()
    inspect(page, "site-log")
    editor = page.get_by_label("Text to release")
    assert "patient 4711" in editor.input_value()
    editor.fill(editor.input_value().replace("patient 4711", "[removed]"))
    page.get_by_role("button", name="Release to the analyst").click()
    wait_until(lambda: "[removed]" in consortium.command("run", "code", runs[0], "--json"), "the release")
    assert "patient 4711" not in consortium.command("run", "code", runs[0], "--json")

    page.locator("#approved tr", has_text=runs[1]).get_by_role("button").click()
    assert [row["runs"] for row in table(page, "approved")] == [runs[0]]
    assert consortium.requests("lab")[runs[1]]["decisions"][-1]["approver"] == "Dr Olsen"


def test_enter_prints_a_new_link(consortium: Consortium) -> None:
    keyboard, terminal = os.openpty()
    command = ["setsid", "--ctty", consortium.binary, "worker", "console", "--config=north.toml"]
    with subprocess.Popen(command, cwd=consortium.folder, stdin=terminal, stdout=subprocess.PIPE, text=True) as console:
        try:
            assert console.stdout
            first = console.stdout.readline().strip()
            os.write(keyboard, b"\n")
            for link in [first, console.stdout.readline().strip()]:
                assert signed_in(link).send("").status == 200
        finally:
            console.terminate()
    os.close(keyboard)
    os.close(terminal)
    assert console.returncode == 0


def test_the_console_listens_only_on_loopback(consortium: Consortium) -> None:
    command = [consortium.binary, "worker", "console", "--config=north.toml", "--listen=0.0.0.0:0"]
    ended = subprocess.run(command, cwd=consortium.folder, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 64 and "not a loopback address" in ended.stderr
