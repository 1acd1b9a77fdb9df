"""Real peers end with one model, under their owners' controls, and say what blocks them."""

import json
import re
import signal
import threading
import time

import numpy as np
import pytest
from safetensors.numpy import load_file

from docs.test_tutorials import DOCS, PRELUDE, blocks
from harness.federation import changed
from harness.peer_sites import PeerSites, mean_site
from harness.processes import free_addresses, wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import json_lines, starling

RUN = {
    "name": "r",
    "mode": "decentralised",
    "rounds": 20,
    "model": {"kind": "external", "name": "m"},
    "data.name": "d",
    "algorithm.kind": "sgp",
    "local.lr": 0.5,
    "topology": {"kind": "one-peer-exponential", "nodes": 4, "retry_ms": 200, "evict_after_s": 2.0},
}
MEANS = {name: mean_site(value) for name, value in zip("abcd", [10, 20, 30, 40], strict=True)}
PAIR = merged(RUN, {"model": {"kind": "linear"}, "rounds": 3, "topology.nodes": 2})
DIGITS = {"data.d": {"kind": "digits", "train": 100, "test": 20}}


@pytest.fixture
def sites(processes):
    return PeerSites(processes)


def mean(file):
    return load_file(file)["mean"][0]


def is_healthy(sites, name):
    ended = starling(sites.processes, "health", f"https://{sites.addresses[name]}", "--identity", "ca/operator.pem")
    return {0: True, 1: False}[ended.returncode]


@pytest.mark.parametrize(("killed", "stage", "is_evicted"), [("a", "promised", True), ("c", "accepted", False)])
@pytest.mark.long
def test_a_peer_that_is_killed_in_the_final_step_gets_the_same_model(sites, killed, stage, is_evicted):
    sites.create(merged(RUN), MEANS)
    sites.start("abcd", "--until-done")

    def has_voted():
        return any(
            json.loads(file.read_text())["vote"][stage] for file in sites.folder.glob(f"{killed}/runs/*/vote.json")
        )

    wait_until(has_voted, "the final step")
    sites.processes.kill(killed)
    if is_evicted:
        sites.status("b", lambda status: status["result"])
    sites.start(killed, "--until-done")
    assert sites.exit_codes("abcd") == {0}
    value = mean(sites.model("abcd"))
    (run,) = sites.records("b", "worker", "results")
    assert value == pytest.approx(25, abs=1e-3) or f"lacks `{killed}`" in run["warnings"][0]


@pytest.mark.long
def test_peers_pause_below_the_quorum_and_the_result_names_an_absent_member(sites):
    sites.create(merged(RUN, {"cohort.min_updates": 3}), MEANS)
    (sites.folder / "hold").touch()
    sites.start("abcd", "--final-model", "final.safetensors")
    for name in "abcd":
        sites.status(name, lambda status: status["phase"] == "training")
    sites.processes.kill("c")
    sites.processes.kill("d")
    sites.says("a", "`cohort.min_updates` is 3, but only `a`, `b` can be reached; waiting for `c`, `d`")
    (sites.folder / "hold").unlink()
    sites.processes.wait_for("paused below the quorum", "a")
    assert sites.status("a")["round"] <= 1 and not is_healthy(sites, "a")
    sites.start("c")
    assert [sites.result(name)["missing"] for name in "abc"] == [["d"]] * 3
    assert mean(sites.model("abc")) == mean(sites.folder / "final.safetensors") == pytest.approx(20, abs=1)
    assert "INCOMPLETE RESULT: the final model lacks `d`" in sites.owner("a", "worker", "results").stderr
    sites.says("a", "INCOMPLETE RESULT", "warnings")
    assert is_healthy(sites, "a")


def test_the_final_model_of_clipped_gossip_resists_a_corrupt_member_that_computes_it(sites):
    edges = [list(pair) for pair in ["ab", "bc", "cd", "db"]]
    run = {"algorithm": {"kind": "clipped-gossip", "radius": 6.0}, "topology.kind": "edges", "topology.edges": edges}
    sites.create(
        merged(RUN, run, {"topology.directed": False, "update_validation.max_norm": 1e12}),
        {"a": mean_site(1e9), **dict.fromkeys("bcd", mean_site(20))},
    )
    sites.start("abcd")
    assert [sites.result(name)["outliers"] for name in "abcd"] == [["a"]] * 4
    assert 20 < mean(sites.model("abcd")) < 25
    parts = [line for line in sites.records("d", "worker", "history") if "part of" in (line["message"] or "")]
    assert {line["coordinator"] for line in parts} == {"peer b"}


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.long
def test_a_split_graph_pauses_every_peer_and_an_owner_can_give_up_the_run(sites, is_killed):
    path = {"topology.kind": "edges", "topology.directed": False, "topology.edges": [["a", "b"], ["b", "c"]]}
    run = merged(RUN, path, {"rounds": 5000, "topology.nodes": 3, "cohort.min_updates": 2})
    sites.create(run, dict.fromkeys("abc", mean_site(10, 0.1)))
    sites.start("abc")
    sites.status("b", lambda status: status["round"] > 1)
    if is_killed:
        sites.processes.kill("b")
    else:
        assert sites.owner("b", "peer", "leave").returncode == 0 and sites.exit_codes("b") == {0}
    for name in "ac":
        status = sites.says(name, "paused, because the graph in `topology.edges` has split; waiting for `b`")
        assert status["round"] <= len(sites.records("b", "worker", "history")) + 3
    assert sites.owner("c", "worker", "refuse", status["run_id"]).returncode == 0
    sites.says("c", "has refused the run")


def test_a_result_names_a_site_that_never_approved_and_outlasts_a_stricter_policy(sites):
    reviewed = {**DIGITS, "policy.runs": "approved"}
    sites.create(PAIR, {"a": DIGITS, "b": reviewed, "c": DIGITS})
    sites.start("ab")
    sites.says("a", "approval of `b`")
    sites.start("c")
    result = sites.result("a")
    assert result["missing"] == ["b"]
    sites.processes.kill("a")
    with (sites.folder / "a/peer.toml").open("a") as config:
        config.write("\n[budgets]\nd = { epsilon = 1.0, delta = 1e-5 }\n")
    sites.start("a")
    assert sites.result("a") == result


def table(sites, name, rows, wards, seed):
    random = np.random.default_rng(seed)
    ages = random.normal(40 + 10 * seed, 12, rows)
    lines = [f"{age:.1f},{random.choice(wards)},{'yes' if age + random.normal(0, 8) > 50 else 'no'}" for age in ages]
    (sites.folder / f"{name}.csv").write_text("\n".join(["age,ward,ill", *lines, ""]))
    return {"data.d": {"kind": "table", "path": f"{name}.csv", "label": "ill"}}


def test_peers_negotiate_a_schema_and_pool_the_scores_that_policies_allow(sites):
    tables = {
        "a": table(sites, "a", 300, ["heart", "lung"], 0),
        "b": table(sites, "b", 120, ["lung", "skin"], 1),
        "c": {**table(sites, "c", 60, ["heart", "eye"], 2), "policy.min_records": 10},
    }
    sites.create(merged(PAIR, {"topology.nodes": 3}), tables)
    sites.start("abc")
    first, *others = [sites.result(name) for name in "abc"]
    assert others == [first, first]
    assert all(ward in sites.model("abc").read_bytes() for ward in [b"heart", b"lung", b"skin", b"eye"])
    own = [sites.records(name, "worker", "results", "r")[-1] for name in "ab"]
    counts = [site["predictions"] for site in own]
    for metric in "accuracy", "loss":
        pooled = np.average([site["shared"][metric] for site in own], weights=counts)
        assert first["pooled"]["metrics"][metric] == pytest.approx(pooled)
    assert first["pooled"]["predictions"] == sum(counts) and "min_records" in first["pooled"]["withheld"]["c"]
    kinds = {line["kind"] for line in sites.records("c", "worker", "history")}
    assert kinds == {"statistics", "step_counts", "update", "failure"}
    assert re.search(
        r"training loss +\d.*held-out +accuracy.*pooled metrics +accuracy",
        sites.owner("a", "peer", "status").stdout,
        re.DOTALL,
    )


def test_tables_that_do_not_fit_together_stop_every_peer_with_the_cause(sites):
    sites.create(PAIR, {name: table(sites, name, 100, ["lung", "skin"], 1) for name in "ab"})
    file = sites.folder / "b.csv"
    file.write_text(
        re.sub(r"^\d(\d)\.\d", lambda age: ["old", "young"][int(age[1]) % 2], file.read_text(), flags=re.MULTILINE)
    )
    sites.start("ab")
    assert 0 not in sites.exit_codes("ab")
    assert all(re.search(r"do not fit together.*age", sites.processes.log(name), re.DOTALL) for name in "ab")


def test_status_and_health_name_a_differing_key_and_a_missing_approval(sites):
    sites.create(PAIR, {"a": DIGITS, "b": {**DIGITS, "policy.runs": "approved"}})
    sites.start("a")
    sites.says("a", f"{sites.addresses['b']} cannot be reached")
    sites.start("b", "--run", write_toml(sites.folder / "other.toml", merged(PAIR, {"local.lr": 0.25})))
    sites.says("a", "`b` has another run file: `local.lr` is 0.25 there and 0.5 here")
    sites.says("b", "`local.lr` is 0.5 there")
    assert not is_healthy(sites, "b") and "WRONG" not in sites.owner("b", "peer", "status").stdout
    sites.processes.kill("b")
    sites.start("b")
    sites.says("a", "waits for the approval of `b`")
    assert not is_healthy(sites, "a") and not sites.records("b", "worker", "history")
    sites.decide("b")
    sites.result("a")
    sites.status("a", lambda status: not status["blockers"])
    assert is_healthy(sites, "a")
    assert "not for peer `a`" in sites.owner("a", "peer", "leave", "--peer", sites.addresses["b"]).stderr
    assert sites.owner("b", "peer", "leave").returncode == 0 and sites.exit_codes("b") == {0}


def test_models_and_scores_go_only_to_allowed_identities_and_downloads_are_recorded(sites):
    guarded = {**DIGITS, "policy": {}, "model_readers": ["peer audit"], "device": "cpu"}
    sites.create(PAIR, {"a": DIGITS, "b": guarded, "audit": {}})
    sites.start("ab")
    assert sites.result("a") == sites.result("b")

    def ask(identity, name, *command):
        return starling(
            sites.processes, "peer", *command, "--peer", sites.addresses[name], "--identity", f"{identity}.pem"
        )

    for name, allowed in [("a", {"a", "ca/operator"}), ("b", {"b", "audit"})]:
        for identity in "a", "b", "audit", "ca/operator":
            before = len(sites.records(name, "worker", "history"))
            ended = ask(identity, name, "export", "--to", "copy.safetensors", "--force")
            assert ended.returncode == 0 if identity in allowed else "model_readers" in ended.stderr
            assert len(sites.records(name, "worker", "history")) - before == (identity in allowed)
        metrics = json.loads(ask("ca/operator", name, "status", "--json").stdout)["metrics"]
        assert {metrics[key] is None for key in ("train_loss", "eval_accuracy")} == {name == "b"}
    assert sites.records("b", "worker", "history")[-1]["coordinator"] == "peer audit"
    assert "model_readers" in ask("audit", "a", "consensus", "--to", "final.safetensors").stderr
    (final,) = sites.records("a", "peer", "consensus", "--to", "final.safetensors")
    assert final["digest"] == sites.result("a")["digest"]


@pytest.mark.long
def test_proposed_runs_need_approval_and_share_one_budget(sites):
    noise = privacy("dp_sgd", sampling={"kind": "poisson", "rate": 0.2})
    run = merged(PAIR, {"privacy": noise, "local.steps": 4, "topology.weighting": "peers"})
    sites.create(run, {"a": DIGITS, "b": {**DIGITS, "budgets.d": {"epsilon": 4.0, "delta": 1e-5}}})
    sites.start("ab")
    sites.result("a")

    def propose(name, **keys):
        file = write_toml(sites.folder / f"{name}.toml", merged(run, {"name": name}, keys))
        assert sites.owner("a", "peer", "propose", file).returncode == 0

    propose("open", privacy=None)
    sites.says("a", "has set a privacy budget", "warnings")
    propose("long", rounds=300)
    sites.says("a", "above the budget of 4", "warnings")
    assert not sites.records("b", "worker", "pending")
    propose("second")
    assert sites.says("a", "waits for the approval of `b`", "warnings")["run"] == "r"
    sites.decide("b")
    assert sites.result("a", "second") == sites.result("b", "second")
    assert sites.model("ab").read_bytes() != sites.model("ab", "second").read_bytes()
    # The PLD accountant of dp-accounting gives these for 12 and 24 steps at rate 0.2 and multiplier 2.
    first, both = 1.754, 2.422
    # The budget's filter charges a little more, because the second run could depend on the first.
    assert both < sites.records("b", "worker", "history")[-1]["epsilon"] < 1.1 * both
    for flags in [], ["--peers", "a", "b"]:
        pairs = json.loads(sites.processes.run("starling", "privacy", "pairwise", "run.toml", "--json", *flags))
        assert pairs["mean"] == pytest.approx(first, abs=0.01)


def test_a_changed_run_file_starts_a_new_run_and_the_first_one_can_resume(sites):
    run = merged(RUN, {"topology.nodes": 1})
    sites.create(run, {"a": mean_site(10, 0.05)})
    sites.start("a")
    sites.status("a", lambda status: status["round"] > 1)
    sites.processes.kill("a")
    for file in write_toml(sites.folder / "other.toml", merged(run, {"name": "other", "rounds": 1})), "run.toml":
        sites.start("a", "--until-done", "--run", file)
        assert sites.exit_codes("a") == {0}
    assert [line["round"] for line in json_lines(sites.folder / "a/metrics.jsonl")] == list(range(20))
    assert (mean(sites.model("a", "other")), mean(sites.model("a"))) == pytest.approx((5, 10), abs=1e-3)


def test_local_noise_has_the_promised_size_and_the_final_model_is_counted(sites):
    noise = privacy("local_gaussian", clip_norm=1.0)
    run = merged(RUN, {"privacy": noise, "rounds": 1, "topology.kind": "directed-ring"})
    sites.create(run, dict.fromkeys("abcd", mean_site(1e6, parameters=4000)))
    sites.start("abcd", "--until-done")
    assert sites.exit_codes("abcd") == {0}
    # The mean of four updates with a deviation of 2. The tolerance is five standard errors.
    assert load_file(sites.model("abcd"))["mean"].std() == pytest.approx(1, abs=0.06)
    pairs = json.loads(sites.processes.run("starling", "privacy", "pairwise", "run.toml", "--json", "--peers", *"abcd"))
    assert pairs["mean"] == pytest.approx(pairs["everybody"]) and pairs["as_planned"]


@pytest.mark.parametrize(("key", "value"), [("min_records", 11), ("round_seconds", 1)])
def test_the_limits_of_a_site_policy_stop_a_peer_before_it_sends(sites, key, value):
    sites.create(
        merged(RUN, {"topology.nodes": 1, "local.steps": 500}), {"a": {**mean_site(10, 0.05), "policy": {key: value}}}
    )
    sites.start("a")
    assert sites.exit_codes("a") != {0}
    assert f"policy.{key}" in sites.processes.log("a") and not sites.records("a", "worker", "history")


def throttle(process):
    """Lets a process run for a tenth of the time, until it exits."""
    while process.poll() is None:
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.18)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.02)


PRIVATE_GOSSIP = """
name = "biopsies"
mode = "decentralised"
rounds = 20
model = { kind = "linear" }
algorithm = { kind = "sgp" }
local = { steps = 4, lr = 0.5 }
topology = { kind = "one-peer-exponential", nodes = 4, evict_after_s = 60.0 }
cohort = { min_updates = 3 }    # pause while fewer than three sites can reach each other

[privacy]
unit = "record"
mechanism = "dp_sgd"
adjacency = "zero_out"
run_epsilon = 4.0
delta = 1e-5
clip_norm = 4.0
sampling = { kind = "poisson", rate = 0.25 }

[data]
name = "biopsies"

[data.schema]
version = 1
kind = "table"
label = { name = "diagnosis", kind = "category", values = ["benign", "malignant"] }
columns = [
    { name = "radius", kind = "number", range = [5, 30] },
    { name = "texture", kind = "number", range = [10, 40] },
    { name = "smoothness", kind = "number", range = [0.05, 0.2] },
    { name = "concavity", kind = "number", range = [0, 0.8] },
]
"""


@pytest.mark.parametrize("is_private", [True, False])
@pytest.mark.long
def test_the_tutorial_survives_a_hidden_a_slow_and_a_killed_site(sites, is_private):
    processes, folder, names = sites.processes, sites.folder, ["north", "east", "south", "west"]
    page, (closed, *addresses) = blocks(DOCS / "tutorials/four-hospitals.md"), free_addresses(5)
    (folder / "tables.py").write_text(next(text for language, text in page if language == "python"))
    tables, run_file, members = [text for language, text in page if language == "sh"][:3]
    processes.run("bash", "-euc", PRELUDE + tables + run_file)
    generated = (folder / "run.toml").read_text()
    if is_private:
        (folder / "run.toml").write_text(PRIVATE_GOSSIP)
    processes.run("bash", "-euc", PRELUDE + re.sub(r"127\.0\.0\.1:710\d", lambda _: addresses.pop(), members))
    west = folder / "west/peer.toml"
    west.write_text(changed(west.read_text(), "listen =", f'advertise = "{closed}"\nlisten ='))
    sites.start(names, "--until-done")
    for name in names:
        sites.decide(name)
    sites.status("south", lambda status: status["phase"] != "meeting")
    threading.Thread(target=throttle, args=[sites.peers["south"]], daemon=True).start()
    sites.status("east", lambda status: status["round"] >= 3)
    processes.kill("east")
    sites.start(["east"], "--until-done")
    assert sites.exit_codes(names) == {0}

    def accuracy(model):
        report = processes.run("starling", "evaluate", "--model", model, "--data", "test.csv", "--json")
        return json.loads(report)["accuracy"]

    reached = accuracy(sites.model(names, "biopsies"))
    assert "INCOMPLETE" not in processes.log("north") and reached > 0.85
    if is_private:
        spent = {name: sites.records(name, "worker", "history")[-1]["epsilon"] for name in names}
        # The killed site may have to repeat a round with new noise.
        assert 2 < spent.pop("east") <= 4.4 and all(2 < epsilon <= 4.02 for epsilon in spent.values())
        return
    (folder / "sites").mkdir()
    for name in names:
        (folder / f"sites/{name}.csv").write_bytes((folder / name / "biopsies.csv").read_bytes())
    (folder / "simulated.toml").write_text(generated)
    processes.run("starling", "simulate", "simulated.toml", "--data", "sites", "--out", "simulated")
    (best,) = (folder / "simulated").rglob("model.safetensors")
    assert abs(reached - accuracy(best)) <= 0.01
