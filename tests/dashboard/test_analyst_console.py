"""Tests the coordinator's console in Chromium, behind nginx and with a real sign-in provider."""

import csv
import json
import re
from pathlib import Path

import pytest
from consortium import FORMULA, HOSTILE, SITES, Consortium
from harness.processes import wait_until
from pages import SCREENSHOTS, download, inspect, open_link, sign_in_at_provider, table
from playwright.sync_api import Page, expect

TRAINING = """project = "cardio"
rounds = 3
model = { kind = "linear" }
data = { name = "heart" }
cohort = { workers = ["south"] }
evaluation = { federated = true, central = false, best = "loss" }
"""


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button, exact=True).click()


def follow(page: Page, link: str) -> None:
    page.get_by_role("link", name=link, exact=True).first.click()


def submit(page: Page) -> str:
    """Submit the form, pass any warnings, and return the run's id."""
    press(page, "Submit")
    page.wait_for_url(re.compile("/runs/"))
    if "submitted" in page.url:
        follow(page, "Open the run")
    return page.locator("h1").inner_text()


def wait_for_state(page: Page, state: str) -> None:
    """Wait for the page to refresh itself until the run has this state."""
    badge = page.locator(".heading .badge")
    expect(badge).to_have_text(re.compile(f"{state}|failed"), timeout=120_000)
    expect(badge).to_have_text(state)


def start_regression(page: Page, *columns: str) -> None:
    page.get_by_label("Analysis", exact=True).select_option("Logistic regression")
    press(page, "Choose columns")
    page.get_by_label("Outcome").select_option("readmitted")
    for column in columns:
        page.get_by_role("checkbox", name=column).check()


def test_a_regression_goes_from_sign_in_through_approval_to_a_csv_file(consortium: Consortium, page: Page) -> None:
    owner_link = consortium.console("north", "--approver", "Dr Olsen")

    sign_in_at_provider(page, consortium.url, "ada")
    follow(page, "Catalogue")
    inspect(page, "catalogue")
    columns = {row["column"]: row for row in table(page, "columns-0")}
    assert [columns["bmi"][site] for site in SITES] == ["number", "missing", "missing"]
    follow(page, "Analyse heart")
    inspect(page, "new-run")
    start_regression(page, "age", "crp", "smoker")
    page.get_by_label("Name", exact=True).fill("readmission")
    page.get_by_label("Description").fill("Risk factors for readmission within 30 days")
    page.get_by_label("Tags").fill("pilot, protocol-2")
    press(page, "Check")
    expect(page.get_by_role("status").first).to_contain_text("The run is valid")
    inspect(page, "new-analysis")
    run = submit(page)
    expect(page.locator("#approvals tr", has_text="north")).to_contain_text("pending", timeout=120_000)
    inspect(page, "run-waiting")

    owner = page.context.new_page()
    open_link(owner, owner_link)
    inspect(owner, "site-approvals")
    follow(owner, f"Review {run}")
    inspect(owner, "site-review")
    expect(owner.locator("#approval-text")).to_contain_text("smoker")
    expect(owner.locator("#approval-text")).to_contain_text("logistic")
    press(owner, "Approve")
    assert table(owner, "decisions")[0]["by"].startswith("Dr Olsen (console")
    inspect(owner, "site-decided")

    page.goto(f"{consortium.url}runs/{run}")
    wait_for_state(page, "finished")
    inspect(page, "run-regression")
    page.set_viewport_size({"width": 1000, "height": 860})
    page.screenshot(path=SCREENSHOTS / "console.png")
    file = download(page, "coefficients (CSV)")

    ratios = {row["term"]: float(row["estimate"]) for row in csv.DictReader(file.read_text().splitlines())}
    assert ratios == pytest.approx({"(intercept)": -4.5, "age": 0.05, "crp": 0.08, "smoker = yes": 0.9}, rel=0.35)
    assert '"exported"' in "".join(line for line in consortium.command("audit", "--json").splitlines() if run in line)
    for link, flags in [
        ("coefficients (CSV)", ["--to=result.csv"]),
        ("plot (SVG)", ["--to=result.svg"]),
        ("all results (JSON)", ["--to=result.json"]),
        ("model (JSON)", ["--to=model.json", "--model"]),
    ]:
        consortium.command("run", "export", run, *flags)
        assert download(page, link).read_bytes() == (consortium.folder / flags[0].removeprefix("--to=")).read_bytes()
    assert "Logistic regression of readmitted" in download(page, "report (HTML)").read_text()
    follow(owner, "History")
    inspect(owner, "site-history")
    assert any(row["sent"].startswith("answer") for row in table(owner, "history") if row["run"] == run)
    follow(owner, "Results")
    follow(owner, run)
    inspect(owner, "site-analysis")
    expect(owner.locator("main")).to_contain_text("Logistic regression of readmitted")


def test_mistakes_are_explained_and_the_input_is_kept(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}new-run", "ada")
    runs = consortium.command("run", "list", "--json").count("\n")
    start_regression(page, "bmi")
    press(page, "Submit")
    expect(page.get_by_role("alert")).to_contain_text("the site north has no column bmi")
    inspect(page, "new-analysis-refused")
    expect(page.get_by_role("checkbox", name="bmi")).to_be_checked()
    press(page, "Edit as a run file")
    editor = page.get_by_role("textbox", name="Run file")
    text = editor.input_value().replace("family", "famly") + "# </textarea>\n"
    editor.fill(text)
    for button in ["Check", "Submit"]:
        press(page, button)
        expect(page.get_by_role("alert")).to_contain_text("famly")
        expect(editor).to_have_value(text)
    inspect(page, "run-file")
    assert consortium.command("run", "list", "--json").count("\n") == runs


def test_a_check_finds_runs_that_sites_or_other_projects_would_suffer_from(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}new-analysis?project=cardio&dataset=heart&kind=linear", "ada")
    page.get_by_label("Outcome").select_option("age")
    page.get_by_role("checkbox", name="crp").check()
    page.get_by_role("checkbox", name="north").uncheck()
    press(page, "Check")
    expect(page.get_by_role("alert")).to_contain_text("secure aggregation only among 3 or more")

    page.goto(f"{consortium.url}run-file")
    run_file = (Path(__file__).parents[2] / "deploy/samples/run-ward-private.toml").read_text()
    page.get_by_role("textbox", name="Run file").fill(
        'project = "cardio"\n' + re.sub(r"(?m)^(run_)?epsilon", "epsilon", run_file)
    )
    press(page, "Check")
    expect(page.get_by_role("alert")).to_contain_text("limits the data set's whole ledger")


def test_the_editors_example_and_every_kind_of_analysis_are_valid(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}run-file", "ada")
    press(page, "Check")
    expect(page.get_by_role("alert").first).to_contain_text("The run is valid, but would not start")
    expect(page.get_by_role("alert").last).to_contain_text("the connected workers have heart")
    for kind in ["describe", "linear", "poisson", "cox", "kaplan-meier"]:
        page.goto(f"{consortium.url}new-analysis?project=cardio&dataset=heart&kind={kind}")
        for choice, column in zip(page.locator("select[required]").all(), ["age", "readmitted"], strict=False):
            choice.select_option(column)
        if kind != "kaplan-meier":
            page.get_by_role("checkbox", name="crp").check()
        if kind == "cox":
            press(page, "Check")
            expect(page.get_by_role("alert")).to_contain_text("does not allow cox analyses")
        press(page, "Edit as a run file")
        press(page, "Check")
        expect(page.get_by_role("alert" if kind in ("cox", "kaplan-meier") else "status").first).to_contain_text(
            "The run is valid"
        )


def test_a_run_is_copied_compared_found_and_downloaded(consortium: Consortium, page: Page) -> None:
    first = consortium.submit(f"name = 'baseline'\ntags = ['sweep']\nlocal.lr = 0.1\n{TRAINING}")
    sign_in_at_provider(page, f"{consortium.url}runs/{first}", "ada")
    wait_for_state(page, "finished")
    follow(page, "Copy")
    editor = page.get_by_role("textbox", name="Run file")
    editor.fill("description = 'A faster rate'\n" + editor.input_value().replace("lr = 0.1", "lr = 0.25"))
    second = submit(page)
    wait_for_state(page, "finished")
    inspect(page, "run-training")
    for link, flags in [("model (safetensors)", []), ("last round (safetensors)", ["--last"])]:
        consortium.command("run", "export", second, "--to=model.safetensors", "--force", *flags)
        assert download(page, link).read_bytes() == (consortium.folder / "model.safetensors").read_bytes()
    losses = [row["train_loss"] for row in csv.DictReader(download(page, "metrics (CSV)").read_text().splitlines())]
    assert [float(loss) for loss in losses] == [record["train_loss"] for record in consortium.show(second)["metrics"]]

    follow(page, "Compare this run")
    page.get_by_label(first).check()
    press(page, "Compare")
    inspect(page, "compare-settings")
    differences = {row["setting"]: (row[first], row[second]) for row in table(page, "differences")}
    assert differences == {"local.lr": ("0.1", "0.25"), "description": ("not set", "A faster rate")}

    follow(page, "Runs")
    inspect(page, "runs")
    for label, value, found in [
        ("Tags", "sweep", [second, first]),
        ("Name or description", "FASTER", [second]),
        ("Submitter", "admin", []),
    ]:
        page.get_by_label(label).fill(value)
        press(page, "Search")
        expect(page.locator("#runs td:first-child > a:first-child")).to_have_text(found)
    page.goto(f"{consortium.url}runs/{second}/log")
    inspect(page, "events")
    follow(page, "Workers")
    inspect(page, "workers")


def test_the_warnings_of_a_submission_are_shown(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}run-file", "ada")
    run_file = TRAINING.replace('workers = ["south"]', "min_workers = 3, min_updates = 3").split("evaluation")[0]
    page.get_by_role("textbox", name="Run file").fill(f"name = 'warned'\nsecure = {{}}\n{run_file}")
    press(page, "Submit")
    expect(page.locator("main")).to_contain_text("with three workers every round needs all of them")
    inspect(page, "submitted")
    follow(page, "Open the run")
    consortium.command("run", "cancel", page.locator("h1").inner_text())


def tab_to(page: Page, name: str) -> None:
    """Move the focus to a control with the keyboard, and check that the focus is visible."""
    for _ in range(40):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.textContent") == name:
            assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
            return
    pytest.fail(f"the keyboard does not reach {name}")


def test_a_run_is_paused_resumed_and_cancelled_with_the_keyboard(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}run-file", "ada")
    page.get_by_role("textbox", name="Run file").fill("name = 'held'\n" + TRAINING.replace("south", "north"))
    run = submit(page)
    for control, states in [("Pause", ["paused"]), ("Resume", ["waiting", "running"]), ("Cancel", [])]:
        page.goto(f"{consortium.url}runs/{run}?refresh=off")
        tab_to(page, control)
        with page.expect_navigation():
            page.keyboard.press("Enter")
        assert not states or page.locator(".heading .badge").inner_text() in states
    inspect(page, "cancel")
    tab_to(page, "Cancel the run")
    page.keyboard.press("Enter")
    wait_for_state(page, "cancelled")
    assert consortium.show(run)["state"] == "cancelled"


def test_without_secure_aggregation_a_summary_runs_and_a_curve_is_refused(consortium: Consortium, page: Page) -> None:
    form = f"{consortium.url}new-analysis?project=cardio&dataset=heart"
    sign_in_at_provider(page, f"{form}&kind=kaplan-meier", "ada")
    page.get_by_label("Time").select_option("age")
    page.get_by_label("Event").select_option("crp")
    page.get_by_role("checkbox", name="Secure aggregation").uncheck()
    press(page, "Check")
    expect(page.get_by_role("alert")).to_contain_text("needs secure aggregation")

    page.goto(f"{form}&kind=describe")
    page.get_by_role("checkbox", name="age").first.check()
    page.get_by_role("checkbox", name="north").uncheck()
    page.get_by_role("checkbox", name="Secure aggregation").uncheck()
    submit(page)
    wait_for_state(page, "finished")


def test_hostile_text_stays_text(consortium: Consortium, page: Page) -> None:
    sign_in_at_provider(page, f"{consortium.url}catalogue", HOSTILE)
    expect(page.locator(".account span")).to_contain_text("<img src=x")
    expect(page.locator("#sites-0")).to_contain_text(HOSTILE)
    follow(page, "Analyse heart")
    start_regression(page, FORMULA, HOSTILE)
    page.get_by_role("checkbox", name="north").uncheck()
    page.get_by_role("checkbox", name="Secure aggregation").uncheck()
    page.get_by_label("Description").fill(HOSTILE)
    for label, allowed in [("Name", "hostile"), ("Tags", "=1/2")]:
        page.get_by_label(label, exact=True).fill(HOSTILE)
        press(page, "Submit")
        expect(page.get_by_role("alert")).to_contain_text("Not accepted")
        expect(page.get_by_label(label, exact=True)).to_have_value(HOSTILE)
        page.get_by_label(label, exact=True).fill(allowed)
    run = submit(page)
    wait_for_state(page, "finished")
    inspect(page, "run-hostile")
    expect(page.locator(".heading")).to_contain_text(HOSTILE)
    terms = [row["term"] for row in csv.DictReader(download(page, "coefficients (CSV)").read_text().splitlines())]
    assert set(terms) == {"(intercept)", f"'{FORMULA}", HOSTILE}
    follow(page, "=1/2")
    page.get_by_label("Name or description").fill(HOSTILE)
    press(page, "Search")
    expect(page.locator("#runs td:first-child > a:first-child")).to_have_text([run])
    inspect(page, "runs-hostile")

    follow(page, run)
    follow(page, "Copy")
    editor = page.get_by_role("textbox", name="Run file")
    editor.fill(editor.input_value().replace('"south"', '"north"'))
    copy = submit(page)
    wait_until(lambda: copy in consortium.requests(), "the request")
    open_link(page, consortium.console("north", "--approver", HOSTILE))
    follow(page, f"Review {copy}")
    expect(page.locator("#approval-text")).to_contain_text("<img src=x")
    inspect(page, "site-review-hostile")
    press(page, "Refuse")
    assert table(page, "decisions")[0]["by"].startswith(HOSTILE)
    wait_until(lambda: "refused" in json.dumps(consortium.show(copy)["approvals"]), "the refusal")
