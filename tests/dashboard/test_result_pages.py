"""Every result page leads with the delivered model: the analyst's, an owner's, and both reports."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from consortium import HOSTILE, Consortium, running
from federation import Federation
from harness.peer_sites import PeerSites
from harness.processes import wait_until
from harness.targets import json_lines
from pages import download, inspect, open_link, screenshot, table
from playwright.sync_api import Locator, Page, expect

SAMPLES = Path(__file__).parents[2] / "deploy/samples"
PURPOSE = f"Plan follow-up calls {HOSTILE}"


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consortium]:
    """The three sites of the sample `readmissions`."""
    with running(tmp_path_factory.mktemp("hospitals")) as hospitals:
        hospitals.start_coordinator()
        secret = hospitals.new_secret()
        for file in sorted((SAMPLES / "readmissions").iterdir()):
            hospitals.start_site(
                file.stem,
                f'[secure]\nsecret = "{secret}"\nrequired = false\n[policy]\nruns = "all"\nanalyses = ["trees"]\n'
                f'[data.readmissions]\nkind = "table"\npath = "{file}"\n',
            )
        yield hospitals


def generated(hospitals: Consortium, *flags: str) -> str:
    hospitals.command("init", "run", str(SAMPLES / "readmissions"), "--out=generated.toml", "--force", *flags)
    return (hospitals.folder / "generated.toml").read_text()


def finish(hospitals: Consortium, run_file: str) -> dict[str, Any]:
    """Run a file until the site `village` has its result."""
    run = hospitals.submit(run_file, "--purpose", PURPOSE, "--watch")

    def has_result() -> bool:
        results = hospitals.query("worker", "results", "--config=village.toml")
        return any(result["run"] == run and result["state"] == "finished" for result in results)

    wait_until(has_result, "the result")
    return dict(hospitals.show(run))


def tile(page: Page, section: str, metric: str) -> Locator:
    return page.locator(f"#{section} .tile", has_text=re.compile(f"^{metric}"))


def result_pages(hospitals: Consortium, page: Page, run: str, name: str) -> Iterator[str]:
    """Open the pages of a run in turn, and yield the reader and the kind of each."""
    open_link(page, hospitals.link())
    page.goto(f"{hospitals.url}runs/{run}")
    for reader, link in [("analyst", "report (HTML)"), ("owner", "Report (HTML)")]:
        if reader == "owner":
            open_link(page, hospitals.console("village"))
            page.get_by_role("link", name="Results").click()
            page.get_by_role("link", name=run, exact=True).click()
            expect(page.locator("#comparison .notice").first).to_be_visible(timeout=300_000)
        inspect(page, f"{name}-{reader}")
        expect(page.locator("main .card").first).to_have_id("result-summary")
        expect(page.get_by_text("starling convert FILE --to model.onnx")).to_have_count(1)
        yield reader
        report = download(page, link).rename(hospitals.folder / f"{run}-{reader}.html")
        page.goto(report.as_uri())
        for prefix, width in [("narrow-", 375), ("", 1200)]:
            page.set_viewport_size({"width": width, "height": 800})
            screenshot(page, f"{prefix}{name}-{reader}-report")
        if reader == "owner":
            expect(page.locator("td.coverage", has_text="not recorded")).to_have_count(0)
        expect(page.locator("#purpose")).to_contain_text(PURPOSE)
        expect(page.locator("#inputs")).to_contain_text("heart")
        expect(page.locator("#settings pre")).to_contain_text('name = "readmissions"')
        expect(page.locator("#privacy")).to_contain_text("differential privacy")
        expect(page.locator("script, img")).to_have_count(0)
        yield f"{reader} report"


def test_a_masked_network_is_shown_as_of_its_best_round(hospitals: Consortium, page: Page) -> None:
    run_file = generated(hospitals, "--target=readmitted", "--secure").replace("after = 6", "after = 2")
    shown = finish(hospitals, run_file)
    run, records = shown["id"], shown["metrics"]
    best = records[shown["best"]["round"]]
    auroc = f"{best['eval_metrics']['auroc']:.4f}"
    assert auroc != f"{records[-1]['eval_metrics']['auroc']:.4f}", "equal scores would hide the wrong round"
    own = hospitals.query("worker", "results", run, "--config=village.toml")[best["round"]]
    for kind in result_pages(hospitals, page, run, "network"):
        card = page.locator("#result-summary")
        expect(card).to_contain_text(f"round {best['round']}, which had the best loss")
        expect(page.locator("#model-digest")).to_have_text(best["model_digest"])
        expect(card.locator(".roc, .calibration")).to_have_count(2)
        expect(card).to_contain_text("It predicts readmitted.")
        expect(card).to_contain_text("the positive class is")
        expect(page.locator(".bar")).to_have_count(0)
        assert page.locator(".charts figcaption").all_text_contents().count("loss") <= 1
        if kind.startswith("owner"):
            expect(tile(page, "own-scores", "auroc")).to_contain_text(f"{own['shared']['auroc']:.4f}")
            expect(card.locator(".roc")).to_contain_text(f"{own['shared']['auroc']:.4f}")
            expect(page.locator("#compared-0")).to_contain_text(f"{own['shared']['auroc']:.4f}")
            expect(page.locator("#scores")).to_have_count(0)
            assert not re.search("city|county", page.locator("body").text_content())
        else:
            expect(tile(page, "scores", "auroc")).to_contain_text(f"{auroc}a constant: 0.5000")
            expect(card.locator(".roc")).to_contain_text(auroc)
        if kind != "owner report":
            name = "metrics" if kind == "owner" else "rounds"
            expect(page.locator(f"#{name}")).to_be_hidden()
            page.locator(f"details:has(#{name}) > summary").click()
            assert {int(row["round"]) % 10 for row in table(page, name)} == {9}
        if kind == "analyst":
            page.get_by_role("link", name="Include rounds without an evaluation").click()
            page.wait_for_url(re.compile("rounds=all"))
            expect(page.locator("#rounds")).to_be_visible()
            assert len({int(row["round"]) % 10 for row in table(page, "rounds")}) == 10

    assert [file.stem for file in (hospitals.folder / "village/results" / run / "evaluations").iterdir()] == [
        str(best["round"])
    ]
    page.goto(hospitals.url)
    inspect(page, "runs-with-scores")
    expect(page.locator("#runs tr", has_text=run)).to_contain_text(re.compile(f"Plan follow-up.*auroc {auroc}"))


def test_trees_have_the_same_card(hospitals: Consortium, page: Page) -> None:
    run_file = generated(hospitals, "--target=readmitted", "--model=trees").replace("count = 300", "count = 20")
    shown = finish(hospitals, run_file)
    auroc = f"{shown['summary']['scores'][1]['value']:.4f}"
    rows = shown["summary"]["rows"]
    for kind in result_pages(hospitals, page, shown["id"], "trees"):
        expect(tile(page, "scores", "auroc")).to_contain_text(auroc)
        expect(page.locator("#result-summary")).to_contain_text("is optimistic")
        if kind == "analyst report":
            expect(page.locator("#settings")).to_contain_text("are placeholders")
            page.set_viewport_size({"width": 375, "height": 800})
            for part in page.locator("figure.wide, .scroll:has(.by-class)").all():
                assert part.evaluate("part => part.scrollWidth <= part.clientWidth")
        # An owner gets the pooled figures, but only that site's own curves.
        expect(page.locator("#scores .roc")).to_have_count(int(kind.startswith("analyst")))
        expect(page.locator("#own-scores .roc")).to_have_count(int(kind.startswith("owner")))
        expect(page.locator("#report")).to_contain_text(
            f"Rows used: {rows['used']}. Rows held out: {rows['held_out']}."
        )


def test_a_regression_says_why_it_has_no_plot(hospitals: Consortium, page: Page) -> None:
    run_file = generated(hospitals, "--target=medicines", "--model=linear", "--read=predicts=number")
    shown = finish(hospitals, run_file.replace("rounds = 300", "rounds = 30"))
    for _ in result_pages(hospitals, page, shown["id"], "regression"):
        expect(page.locator(".tile", has_text="rmse")).to_contain_text(re.compile(r"a constant: \d"))
        expect(page.locator("#result-summary")).to_contain_text("allow no residual plot")


def test_noised_scores_are_marked(hospitals: Consortium, page: Page) -> None:
    schema = hospitals.command("schema", str(SAMPLES / "readmissions/city.csv"), "--read=label=readmitted")
    run_file = """name = "readmissions"
rounds = 10
model.kind = "linear"
local = { lr = 0.5, steps = 5 }
cohort.min_workers = 3
evaluation = { federated = true, central = false, every = 10, details = true }
[privacy]
unit = "record"
adjacency = "zero_out"
mechanism = "dp_sgd"
clip_norm = 1.0
noise_multiplier = 1.0
delta = 1e-5
sampling = { kind = "poisson", rate = 0.05 }
[data]
name = "readmissions"
"""
    shown = finish(hospitals, run_file + schema)
    for kind in result_pages(hospitals, page, shown["id"], "noised"):
        # An owner's own scores are exact.
        expect(page.locator(".tile").first).to_contain_text("noised" if kind.startswith("analyst") else "rows")
        expect(page.locator("#own-scores .badge")).to_have_count(0)
        expect(page.get_by_text("too large for a calibration plot")).to_have_count(int(kind.startswith("analyst")))


def test_a_peers_page_has_its_own_and_the_pooled_scores(tmp_path: Path, page: Page) -> None:
    run = {"name": "r", "mode": "decentralised", "rounds": 10, "model.kind": "linear", "data.name": "d"}
    run |= {"algorithm.kind": "sgp", "topology": {"kind": "full", "nodes": 2}, "evaluation.details": True}
    paths = {name: str(SAMPLES / f"readmissions/{name}.csv") for name in ["county", "village"]}
    with Federation(tmp_path) as processes:
        sites = PeerSites(processes)
        tables = {name: {"kind": "table", "path": path, "label": "readmitted"} for name, path in paths.items()}
        sites.create(run, {name: {"data.d": source} for name, source in tables.items()})
        sites.start(paths)
        pooled = sites.result("county")["pooled"]["metrics"]
        wait_until(lambda: sites.records("county", "worker", "results")[0]["summary"]["scores"], "the summary")
        processes.start("console", "starling", "worker", "console", "--config=county/peer.toml", "--json")
        wait_until(lambda: json_lines(tmp_path / "console.log"), "the console's link")
        open_link(page, json_lines(tmp_path / "console.log")[0]["url"])
        page.get_by_role("link", name="Results").click()
        page.locator("#results a").click()
        expect(page.locator("#compared-0")).to_be_visible(timeout=300_000)
        inspect(page, "peer-owner")
        expect(tile(page, "scores", "auroc")).to_contain_text(f"{pooled['auroc']:.4f}")
        expect(page.locator("#own-scores .roc, #scores .roc")).to_have_count(2)
