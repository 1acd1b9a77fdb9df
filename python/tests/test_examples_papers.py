"""Checks that each worked example is documented. The nightly tier runs them briefly, in full and in federations."""

import ast
import json
import math
import re
import sys
from functools import partial

import pytest

import starling
from harness.federation import Federation
from harness.marks import NIGHTLY
from harness.processes import PATIENCE
from starling.select import datamask
from starling.torch import Torch
from test_examples import EXAMPLES

# The examples that reproduce a paper are those with a run file. `test_rl_federation.py` covers `reinforcement`.
PAPERS = sorted(run.stem for run in EXAMPLES.glob("*.toml") if run.stem != "reinforcement")
# The examples that support `--site`. `black_box` uses the binary's built-in workers instead.
SERVED = [name for name in PAPERS if name != "black_box"]
# The constants that a short run replaces, so that two rounds of two steps reach every phase of training.
SHORT = {
    "anomaly_shell": {"BALL_ROUNDS": 3},
    "data_selection": {"datamask": partial(datamask, steps=2)},
    "forecast_sparse": {"ROUND_STEPS": 2, "ANNEAL": 1, "PRUNE": 2, "TEST": 100},
    "incident_process": {"SERIES": 4, "DAYS": 2.0},
}
# The examples whose short run uses few records. The others need whole data sets, for an AUC or a covariance.
SUBSAMPLED = {name for name in PAPERS if name.startswith(("forecast", "language", "recommend"))} - {"forecast_sparse"}
# Runs a script, and prints the last line of metrics of each of its simulations.
WITH_METRICS = """
import pathlib, runpy, sys, starling
def simulate(*arguments, simulate=starling.simulate, **flags):
    rounds = simulate(*arguments, **flags)
    print(pathlib.Path(flags["out"], "metrics.jsonl").read_text().splitlines()[-1])
    return rounds
starling.simulate, sys.argv = simulate, sys.argv[1:]
sys.path.insert(0, str(pathlib.Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def example(name):
    return EXAMPLES / f"{name}.py"


def tiny_autoencoder(*_, **settings):
    """Returns an untrained masked autoencoder that needs no download."""
    from transformers import ViTMAEConfig, ViTMAEForPreTraining

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    sizes |= {f"decoder_{name}": size for name, size in sizes.items()}
    return ViTMAEForPreTraining(ViTMAEConfig(image_size=64, **sizes, **settings))


@NIGHTLY
@pytest.mark.parametrize("name", PAPERS)
def test_a_short_run_trains_every_model_and_draws_its_plot(name, on_path, tmp_path, monkeypatch, capsys):
    """Runs the whole script in this process, without its assertions about the results."""
    runs = []

    def simulate(*arguments, simulate=starling.simulate, **flags):
        flags["set"] = [key for key in flags.get("set", []) if not key.startswith("rounds=")]
        flags["set"] += ["rounds=2", "local.steps=2", *(["local.batch=2"] if name in SUBSAMPLED else [])]
        runs.append(simulate(*arguments, **flags))
        return runs[-1]

    def evaluate_few(model, client, split, examples=None, evaluate=Torch.evaluate):
        return evaluate(model, client, split, range(2))

    if name in SUBSAMPLED:
        monkeypatch.setattr(Torch, "evaluate", evaluate_few)
    monkeypatch.setattr(starling, "simulate", simulate)
    monkeypatch.setattr(sys, "argv", [name, "--alone"] if name == "forecast_sparse" else [name])
    monkeypatch.syspath_prepend(EXAMPLES)
    if name == "anomaly_vision":
        monkeypatch.setattr("transformers.ViTMAEForPreTraining.from_pretrained", tiny_autoencoder)
    *definitions, main = ast.parse(example(name).read_text()).body
    scope = {"__name__": "__main__", "__file__": str(example(name))}
    exec(compile(ast.Module(definitions, []), example(name), "exec"), scope)
    scope.update(SHORT.get(name, {}), SEEDS=1)
    exec(compile(ast.Module([main], []), example(name), "exec", optimize=1), scope)
    if "server" in scope:
        scope["server"].shutdown()
        scope["server"].server_close()
    assert runs and all(len(rounds) == 2 and math.isfinite(rounds[-1]["loss"]) for rounds in runs)
    output = capsys.readouterr().out
    assert len(output.splitlines()) >= 2 and not re.search(r"\b(nan|inf)\b", output)
    assert (tmp_path / f"{name}.svg").read_text().count("<polyline") >= 2


@NIGHTLY
@pytest.mark.parametrize("name", PAPERS)
def test_a_full_run_reproduces_its_findings(name, processes, tmp_path):
    told = processes.run(sys.executable, example(name))
    assert not processes.alive()
    assert len(told.splitlines()) >= 2, "the result and a baseline"
    assert (tmp_path / f"{name}.svg").read_text().startswith("<svg")


@pytest.mark.parametrize("name", PAPERS)
def test_an_example_has_a_description_and_appears_in_the_manual(name):
    header = ast.get_docstring(ast.parse(example(name).read_text()))
    assert all(f"\n{part}: " in header for part in ("Paper", "Data", "Use case"))
    manual = EXAMPLES.parents[1] / "docs/reference"
    page = (manual / "papers.md").read_text()
    assert f"(../../python/examples/{name}.py)" in page
    (plot,) = re.findall(rf"\((\.\./examples/{name}\.svg)\)", page)
    assert (manual / plot).exists()


@NIGHTLY
@pytest.mark.parametrize("name", SERVED)
def test_sites_train_in_a_federation_as_in_the_simulation(name, program, tmp_path):
    """A real federation reproduces the simulated model."""
    script = example(name)
    spec = script.with_suffix(".toml").read_text()
    sites = int(re.search(r"min_workers = (\d+)", spec)[1])
    with Federation(tmp_path, program) as federation:
        command = [sys.executable, script, "--coordinator", federation.url, "--site"]
        workers = [federation.start(f"site-{site}", *command, site) for site in range(sites)]
        told = federation.run("starling", "run", "submit", script.with_suffix(".toml"), "--json")
        run = json.loads(told.splitlines()[0])["id"]
        last = federation.last_metrics(run)
        assert last["participants"] == sites
        assert [worker.wait(PATIENCE) for worker in workers] == [0] * sites
        simulation = federation.start("simulation", sys.executable, "-c", WITH_METRICS, script)
        assert simulation.wait(PATIENCE) == 0 and last["model_digest"] in federation.log("simulation")
