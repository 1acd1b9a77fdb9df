"""Gossip reports overfitting and differing sites from scores, and names what keeps a run from starting."""

import sys

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file

from harness.generated.running import MEAN_MODEL
from harness.peer_sites import PeerSites, mean_site
from harness.settings import merged, write_toml
from harness.targets import json_lines, simulate
from peers.test_peer_sites import PAIR, RUN, mean, table

OVERFITTED = merged(
    PAIR,
    {"rounds": 14, "model": {"kind": "mlp", "hidden": [32]}, "local": {"epochs": 5, "batch": 16, "lr": 0.2}},
    {"topology.kind": "full"},
)
ON_A_STAR = merged(PAIR, {"rounds": 8, "algorithm.kind": "dfedavg", "topology": {"kind": "star", "nodes": 4}})


@pytest.fixture
def sites(processes):
    return PeerSites(processes)


def write_table(folder, name, rows, columns, outcome):
    """Writes a site whose `outcome` is a function of its first input and of noise, and returns its settings."""
    random = np.random.default_rng(ord(name))
    inputs = pd.DataFrame(random.normal(size=(rows, columns))).add_prefix("x")
    (folder / "sites").mkdir(exist_ok=True)
    inputs.assign(y=outcome(inputs["x0"], random.normal(size=rows))).to_csv(folder / f"sites/{name}.csv", index=False)
    return {"data.d": {"kind": "table", "path": f"sites/{name}.csv", "label": "y"}}


def findings(summary, kind):
    return {finding["cause"]["code"]: finding["text"] for finding in summary[kind]}


def finish(sites, run, tables):
    """Returns the summary at each site."""
    sites.create(run, tables)
    sites.start(tables, "--until-done")
    assert sites.exit_codes(tables) == {0}
    return [sites.records(name, "worker", "export", "r", "--to", f"{name}.model")[-1]["summary"] for name in tables]


@pytest.mark.parametrize("is_shared", [True, False])
def test_overfitting_is_reported_and_scores_are_shared_only_on_request(sites, is_shared):
    def classes(x, noise):
        return np.where(1.4 * x + noise > 0, "yes", "no")

    tables = {name: write_table(sites.folder, name, 250, 20, classes) | {"policy.min_records": 5} for name in "ab"}
    run = merged(OVERFITTED, {"data.held_out": "every-tenth"}, {"evaluation.share_scores": True} if is_shared else {})
    texts = [findings(summary, "warnings").get("below_best_round", "") for summary in finish(sites, run, tables)]
    # The few held-out rows of the second site are not enough evidence by themselves.
    assert "lower `rounds`" in texts[0] and ("this site's" in texts[0]) != is_shared
    assert (texts[0] == texts[1]) == is_shared == ("scores of the members' own models" in sites.processes.log("a"))
    released = [entry for entry in json_lines(sites.folder / "a/disclosures.jsonl") if entry["kind"] == "scores"]
    assert len(released) == 1 + is_shared * run["rounds"]


@pytest.mark.parametrize(("slopes", "offset"), [((1, 1, 1, 1), 0), ((0, 0, 4, 4), 0), ((0, 0, 4, 4), 1000)])
def test_peers_are_apart_only_if_their_sites_differ_wherever_the_answer_lies(sites, slopes, offset):
    tables = {
        name: write_table(sites.folder, name, 1000, 2, lambda x, noise, slope=slope: offset + slope * x + noise)
        for name, slope in zip("abcd", slopes, strict=True)
    }
    run = merged(ON_A_STAR, {"local.lr": 0.1, "evaluation.share_scores": True})
    natural = merged(run, {"data.partition.kind": "natural"})
    summaries = [simulate(sites.processes, natural, "--data=sites", "--read=label=y").summary["summary"]]
    if offset:
        summaries += finish(sites, run, tables)
    assert {"peers_apart" in findings(summary, "notes") for summary in summaries} == {len(set(slopes)) > 1}


def test_unequal_peers_on_a_changing_graph_end_at_the_pooled_mean(sites):
    rows, values = [6000, 2500, 1000, 500], [10, 20, 30, 40]
    graph = {"topology.kind": "base-graph", "topology.weighting": "examples"}
    run = merged(RUN, {"rounds": 21, "local": {"steps": 1, "lr": 0.9}}, graph)
    for name, count in zip("abcd", rows, strict=True):
        (sites.folder / f"{name}.rows").write_text(str(count))
    members = {name: mean_site(value, rows=f"{name}.rows") for name, value in zip("abcd", values, strict=True)}
    finish(sites, run, members)
    assert mean(sites.model("abcd")) == pytest.approx(16, abs=1e-3)
    for rounds in 20, 21:
        model = {"kind": "custom", "name": "mean", "options": {"rows": rows, "means": values}}
        simulated = merged(run, {"rounds": rounds, "model": model, "local": None})
        outcome = simulate(sites.processes, simulated, f"--model={sys.executable} {MEAN_MODEL[1]}", "--clients=4")
        assert not outcome.error
        assert load_file(outcome.models[0])["array_0"] == pytest.approx(16, abs=1e-3)


def test_a_peer_that_cannot_read_its_data_tells_the_others_before_it_exits(sites):
    sites.create(PAIR, {name: table(sites, name, 100, ["heart"], 0) for name in "ab"})
    (sites.folder / "b.csv").write_bytes(bytes(range(256)))
    sites.start("a")
    sites.status("a")
    sites.start("b")
    assert sites.exit_codes("b") != {0}
    blockers = sites.says("a", "`b` has stopped, and does not take part")["blockers"]
    assert any("its data" in text for text in blockers) and not any("b.csv" in text for text in blockers)


@pytest.mark.parametrize("mode", [{}, {"mode": "decentralised", "topology": PAIR["topology"]}])
def test_a_proposed_analysis_is_refused_because_it_needs_a_coordinator(sites, mode):
    sites.create(PAIR, {"a": table(sites, "a", 100, ["heart"], 0)})
    run = {"name": "x", "data.name": "d", "analysis.kind": "describe", **mode}
    ended = sites.owner("a", "peer", "propose", write_toml(sites.folder / "next.toml", run))
    assert ended.returncode and "boosted trees need a coordinator" in ended.stderr
