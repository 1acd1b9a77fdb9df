"""The worked examples: each beats its baselines, which it checks itself, and one trains in a real federation, too."""

import ast
import json
import os
import re
import sys

import pytest

from federation import PATIENCE, Federation, Processes
from test_examples import EXAMPLES

# Those that compare several models; the others are files that they share, and examples of the package itself.
PAPERS = sorted(run.stem for run in EXAMPLES.glob("*.toml"))
# Among the others, one tells the figures of a site that never trains, and one only simulates.
SERVED = ["recommend", "anomaly_ahead", "forecast_auxiliary", "forecast_scan", "forecast_wavelet", "language_zeros"]


def example(name):
    return EXAMPLES / f"{name}.py"


@pytest.mark.parametrize("name", PAPERS)
def test_a_paper_beats_its_baselines(name, program, tmp_path):
    with Processes(tmp_path, program) as processes:
        told = processes.run(sys.executable, example(name))
        assert not processes.alive()
    assert len(told.splitlines()) >= 2, "the result and a baseline"
    assert (tmp_path / f"{name}.svg").read_text().startswith("<svg")


@pytest.mark.parametrize("name", PAPERS)
def test_an_example_says_what_it_is_and_the_manual_shows_it(name):
    header = ast.get_docstring(ast.parse(example(name).read_text()))
    assert all(f"\n{part}: " in header for part in ("Paper", "Data", "Who needs it"))
    manual = EXAMPLES.parents[1] / "docs"
    page = (manual / "examples.md").read_text()
    assert f"(../python/examples/{name}.py)" in page
    (plot,) = re.findall(rf"\((examples/{name}\.svg)\)", page)
    assert (manual / plot).exists()


@pytest.mark.parametrize("name", SERVED if os.getenv("STARLING_ALL_EXAMPLES") == "1" else SERVED[:1])
def test_sites_train_in_a_federation_as_in_the_simulation(name, program, tmp_path):
    """One script and one run file for both, and the same figures. `STARLING_ALL_EXAMPLES=1` does it for all."""
    script = example(name)
    spec = script.with_suffix(".toml").read_text()
    kind, sites = re.search(r'options = { kind = "(.+?)"', spec)[1], int(re.search(r"min_workers = (\d+)", spec)[1])
    with Federation(tmp_path, program) as federation:
        command = [sys.executable, script, "--coordinator", federation.url, "--site"]
        workers = [federation.start(f"site-{site}", *command, site) for site in range(sites)]
        told = federation.run("starling", "run", "submit", script.with_suffix(".toml"), "--json")
        run = json.loads(told.splitlines()[0])["id"]
        assert federation.last_metrics(run)["participants"] == sites
        assert [worker.wait(PATIENCE) for worker in workers] == [0] * sites
        rounds = json.loads(federation.run("starling", "run", "show", run, "--json"))["metrics"]
        simulated = re.search(rf"^{kind} +([\d.]+)  (\w+)$", federation.run(sys.executable, script), re.MULTILINE)
    best, metric = simulated.groups()
    assert best in [f"{measured['eval_metrics'][metric]:.3f}" for measured in rounds]
