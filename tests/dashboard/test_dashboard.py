"""Tests what Chromium displays of a real federation. Start them with run.sh."""

import json
from collections.abc import Iterator
from itertools import pairwise
from urllib.parse import urljoin

import pytest
from consortium import Client
from federation import MARKUP, PUBLIC_HOST, Federation
from pages import inspect, screenshot, table
from playwright.sync_api import Page, expect

WARD = "model = { kind = 'linear' }\ndata = { name = 'ward' }\ncohort = { min_workers = 3 }\n"
EVALUATION = "[evaluation]\nfederated = true\ncentral = false\ndetails = true\n"


@pytest.fixture(scope="session")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """A federation with the finished runs `fast-1` (8 rounds) and `slow-2` (12 rounds)."""
    with Federation(tmp_path_factory.mktemp("federation")) as federation:
        federation.start_all()
        for name, rounds, rate in [("fast", 8, 0.3), ("slow", 12, 0.03)]:
            settings = f"name = '{name}'\nrounds = {rounds}\nlocal = {{ lr = {rate} }}\n"
            run = federation.submit(settings + WARD + EVALUATION, "--watch")
            federation.wait_for_run(run, lambda status: status["state"] == "finished")
        yield federation


def percent(fraction: float) -> str:
    return f"{fraction * 100:.2f} %"


def test_each_metric_has_a_column(federation: Federation, page: Page) -> None:
    page.goto(f"{federation.url}/runs/fast-1")
    page.get_by_text("Newest rounds").click()
    screenshot(page, "run")
    for row, record in zip(table(page, "rounds"), federation.json("runs/fast-1.json")["metrics"][::-1], strict=True):
        assert row["round"] == str(record["round"])
        assert row["workers' accuracy"] == percent(record["federated_accuracy"])
        assert row["train loss"] == f"{record['train_loss']:.4f}"
        assert "ε" not in row


def test_plots_and_tables_number_rounds_alike(federation: Federation, page: Page) -> None:
    page.goto(f"{federation.url}/runs/fast-1")
    page.get_by_text("Newest rounds").click()
    rounds = [row["round"] for row in table(page, "rounds")][::-1]
    plot = page.locator(".charts figure").first
    ticks = plot.locator("text[text-anchor=middle]").evaluate_all(
        "all => all.map(tick => [tick.getAttribute('x'), tick.textContent.trim()])"
    )
    markers = plot.locator("circle").evaluate_all("all => all.map(marker => marker.getAttribute('cx'))")
    assert [dict(ticks).get(x) for x in markers[: len(rounds)]] == rounds == [str(number) for number in range(8)]


def test_results_by_site_and_class(federation: Federation, page: Page) -> None:
    record = federation.json("runs/fast-1.json")["evaluation"]
    page.goto(f"{federation.url}/runs/fast-1")
    accuracies = {site: percent(record["by_worker"][site]["metrics"]["accuracy"]) for site in ["east", "north"]}
    assert accuracies["east"] != accuracies["north"], "equal values would hide swapped sites"
    assert {row["site"]: row["accuracy"] for row in table(page, "sites")} == accuracies
    expect(page.get_by_text("1 of 3 workers appear only in the totals")).to_be_visible()
    classes = table(page, "classes")
    assert {row["class"] for row in classes} == {"healthy", "pneumonia", MARKUP}
    assert sum(int(row["examples"]) for row in classes) == sum(record["clients"]["confusion"]["counts"])

    page.locator("#sites").get_by_role("link", name="north").click()
    expect(page.locator("h1")).to_have_text("north in fast-1")
    screenshot(page, "site")
    counts = [int(count) for count in page.locator("#confusion td").all_inner_texts()]
    assert counts == record["by_worker"]["north"]["confusion"]["counts"]
    response = page.goto(f"{federation.url}/runs/fast-1/site?name=south")
    assert response is not None and response.status == 404


def test_runs_are_overlaid_in_one_plot(federation: Federation, page: Page) -> None:
    page.goto(f"{federation.url}/runs/fast-1")
    page.get_by_role("link", name="compare this run").click()
    page.get_by_label("slow-2").check()
    page.get_by_role("button", name="Compare").click()
    plot = page.locator("figure", has_text="train loss")
    expect(plot.locator(".legend li")).to_have_text(["fast-1", "slow-2"])
    screenshot(page, "compare")
    colours = plot.locator("circle").evaluate_all("all => all.map(marker => marker.getAttribute('fill'))")
    assert sorted(colours.count(colour) for colour in set(colours)) == [8, 12]
    assert [len(run["curve"]) for run in federation.json("compare.json?run=slow-2&run=fast-1")["runs"]] == [12, 8]


@pytest.mark.parametrize("prefix", ["default", "stripped/twice", "kept"])
def test_every_link_works_behind_a_proxy(federation: Federation, page: Page, prefix: str) -> None:
    root = f"http://{PUBLIC_HOST}:{federation.proxy_port}/{prefix}/"
    page.goto(root.removesuffix("/") if prefix == "kept" else root)
    assert page.url == root
    pending, visited = {root}, set()
    while pending:
        url = pending.pop()
        visited.add(url)
        assert url.startswith(root)
        # Chromium would download the metrics instead of displaying them.
        if url.endswith(("metrics", ".json")):
            path = url.replace(PUBLIC_HOST, "127.0.0.1")
            assert page.request.get(path, headers={"Host": PUBLIC_HOST}).status == 200, url
            continue
        response = page.goto(url)
        assert response is not None and response.status == 200, url
        links = page.locator("a, form").evaluate_all("all => all.map(link => link.href ?? link.action)")
        pending |= {link.split("#")[0] for link in links if "slow-2" not in link} - visited
    assert {urljoin(root, path) for path in ["workers", "runs/fast-1/log", "runs/fast-1/site?name=east"]} <= visited

    page.goto(f"{root}runs/unknown-9/log")
    page.get_by_role("link", name="Back to the overview").click()
    expect(page).to_have_url(root)


def test_another_host_is_refused_with_advice(federation: Federation, page: Page) -> None:
    response = page.goto(f"http://other.example.test:{federation.proxy_port}/kept/")
    assert response is not None and response.status == 421
    expect(page.locator("p").first).to_contain_text("dashboard.public_url")


def test_an_evaluation_run_shows_its_sites(federation: Federation, page: Page) -> None:
    federation.command("run", "export", "fast-1", "--to", "model.safetensors")
    run_file = f"name = 'check'\nrounds = 1\n{WARD}{EVALUATION}only = true\n"
    run = federation.submit(run_file, "--weights", "model.safetensors", "--watch")
    federation.wait_for_run(run, lambda status: status["evaluation"])
    page.goto(f"{federation.url}/runs/{run}")
    screenshot(page, "evaluation")
    assert [row["site"] for row in table(page, "sites")] == ["east", "north"]
    expect(page.locator(".charts")).to_have_count(0)
    assert "evaluated: [3 sites, " in federation.command("run", "watch", run)
    open_report(federation, page, run)
    screenshot(page, "evaluation-report")
    expect(page.locator(".roc")).to_have_count(3)
    expect(page.locator("#progress")).to_have_count(0)


def test_alerts_name_the_worker_and_the_remedy(federation: Federation, page: Page) -> None:
    run = federation.submit(
        "name = 'stuck'\nrounds = 2\nmodel = { kind = 'linear' }\ndata = { name = 'digits' }\n"
        "cohort = { min_workers = 3, min_updates = 3 }\n"
    )
    federation.wait_for_run(run, lambda status: status["alerts"])
    [alert] = federation.json(f"runs/{run}.json")["alerts"]
    assert (alert["kind"], alert["worker"]) == ("worker_excluded", "south")
    for name, path in [("overview", ""), ("alerts", f"runs/{run}")]:
        page.goto(f"{federation.url}/{path}")
        for text in ["south", alert["remedy"].replace("`", "")]:
            expect(page.locator(".alerts", has_text="worker excluded")).to_contain_text(text)
        screenshot(page, name)


def test_a_run_page_shows_the_summary(federation: Federation, page: Page) -> None:
    run = federation.submit("name = 'unscored'\nrounds = 1\nmodel = { kind = 'linear' }\ndata = { name = 'digits' }\n")
    federation.wait_for_run(run, lambda status: status["state"] == "finished")
    page.goto(f"{federation.url}/runs/{run}")
    expect(page.locator("#result-summary")).to_contain_text("the result lacks 1 of 3 sites")


def test_pages_fit_a_narrow_screen(federation: Federation, page: Page) -> None:
    pages = [("overview", ""), ("run", "runs/fast-1"), ("compare", "compare"), ("site", "runs/fast-1/site?name=east")]
    for name, path in pages:
        page.goto(f"{federation.url}/{path}")
        inspect(page, name)


def test_the_dashboard_changes_nothing_without_a_sign_in(federation: Federation, page: Page) -> None:
    for path in ["", "runs/fast-1"]:
        page.goto(f"{federation.url}/{path}")
        expect(page.locator("form, #downloads")).to_have_count(0)
    client, runs = Client(f"{federation.url}/"), len(federation.json("runs.json")["runs"])
    for path in ["run-file", "new-analysis", "runs/fast-1/control", "sign-in"]:
        fields = {"text": f"name = 'a'\nrounds = 1\n{WARD}", "action": "submit", "command": "cancel"}
        assert client.send(path, fields).status == 403
    for path in ["new-run", "catalogue", "run-file?copy=fast-1", "runs/fast-1/download?file=model"]:
        assert client.send(path).status == 403
    assert len(federation.json("runs.json")["runs"]) == runs


def open_report(federation: Federation, page: Page, run: str) -> None:
    """Write a run's report and open the file, which must not load anything else."""
    federation.command("run", "report", run, "--force")
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.goto((federation.folder / f"{run}.html").as_uri())
    assert requests == [page.url]
    expect(page.locator("script, [href], [src]")).to_have_count(0)


def test_a_report_draws_the_pooled_curves(federation: Federation, page: Page) -> None:
    open_report(federation, page, "slow-2")
    screenshot(page, "report")
    record = json.loads(federation.command("run", "show", "slow-2", "--json"))["metrics"][-1]
    curves = record["evaluation"]["curves"]
    expect(page.locator(".roc", has_text=MARKUP)).to_have_count(1)
    for plot, curve in zip(page.locator(".roc").all(), curves["roc"], strict=True):
        low, high = curve["interval"]
        expect(plot).to_contain_text("no interval" if curve["auroc"] > 0.99999 else f"({low:.4f} to {high:.4f})")
        left, top, side = (float(plot.locator("rect").get_attribute(key) or "") for key in ["x", "y", "width"])
        points = plot.locator(".curve").evaluate("line => [...line.points].map(point => [point.x, point.y])")
        rates = [((x - left) / side, 1 - (y - top) / side) for x, y in points]
        area = sum((x1 - x0) * (y0 + y1) / 2 for (x0, y0), (x1, y1) in pairwise(rates))
        assert area == pytest.approx(curve["auroc"], abs=0.005)
    expect(page.locator(".calibration .interval")).to_have_count(len(curves["calibration"]))
    assert [row["site"] for row in table(page, "best-sites")] == ["east", "north"]
    rounds = {row["site"]: row["rounds with an update"] for row in table(page, "participation")}
    assert rounds == {"east": "12", "north": "12", "south": "12"}


def test_a_report_fits_a_phone_and_a_sheet_of_paper(federation: Federation, page: Page) -> None:
    open_report(federation, page, "slow-2")
    page.set_viewport_size({"width": 400, "height": 800})
    screenshot(page, "narrow-report")
    # A4 without its margins. Paper cannot scroll, so a wide table would widen the page.
    page.set_viewport_size({"width": 680, "height": 1000})
    page.emulate_media(media="print")
    screenshot(page, "printed-report")
