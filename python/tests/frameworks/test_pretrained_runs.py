"""Pretrained runs in the simulator, a federation and between peers: commits, defaults, adapters and alternation."""

import json
import shutil
import sys

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

from harness.marks import NIGHTLY
from harness.paths import ROOT
from harness.processes import free_addresses, wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Coordinator, json_lines, peer_config, simulate, starling
from starling import Client

LLAMA = ROOT / "pretrained/tests/fixtures/llama"
OLD, NEW = "a" * 40, "b" * 40
RUN = {
    "name": "tune",
    "rounds": 1,
    "model": {"kind": "pretrained", "base": "lab/tiny", "task": "chat"},
    "data.name": "chats",
    "local.steps": 3,
}
IID = {"data.partition.kind": "iid"}
GOSSIP = {"mode": "decentralised", "algorithm.kind": "dfedavg", "topology": {"kind": "full", "nodes": 2}}
ALTERNATE = {"model.lora.alternate": True, "local.weight_decay": 0.1}
SITE = {"data.chats": {"kind": "table", "path": "chats.jsonl"}, "pretrained": {}}
# What a run file without these keys meant in the releases that had no fine-tuning defaults.
STORED = {"cohort.deadline_s": 600, "evaluation.deadline_s": 120}
DATA = "--data=chats.jsonl", "--clients=3"


def write_chats(path, long=0):
    questions = ["the " * 100] * long + [f"film {i}" for i in range(60)]
    rows = [{"instruction": text, "output": "good", "site": "xyz"[i % 3]} for i, text in enumerate(questions)]
    path.write_text("\n".join(map(json.dumps, rows)))


def move_branch(processes, commit):
    (processes.folder / "hub/models--lab--tiny/refs/main").write_text(commit)


@pytest.fixture
def processes(tmp_path, processes):
    """Provides data, and an offline cache with two commits whose chat templates differ."""
    cache = tmp_path / "hub/models--lab--tiny"
    for commit in OLD, NEW:
        shutil.copytree(LLAMA, cache / "snapshots" / commit)
    template = cache / "snapshots" / NEW / "chat_template.jinja"
    template.write_text(template.read_text() + "{# edited #}")
    (cache / "refs").mkdir()
    write_chats(tmp_path / "chats.jsonl")
    processes.environment |= {"HF_HUB_CACHE": str(tmp_path / "hub"), "HF_HUB_OFFLINE": "1"}
    move_branch(processes, OLD)
    return processes


def model_of(outcome):
    assert not outcome.error, f"{outcome.error}\n{outcome.messages}"
    return outcome.models[0]


def commit_of(model):
    with safe_open(model, "np") as file:
        assert "$base" not in str(file.metadata())
        return json.loads(file.metadata()["base"])["commit"]


def loss_of(processes, model):
    return json.loads(processes.run("starling", "evaluate", "--model", model, DATA[0], "--json"))["loss"]


@pytest.mark.parametrize(
    ("keys", "optimizer", "lr", "batch", "tokens"),
    [
        ({}, "adamw", 0.001, 8, 1024),
        ({"local.lr": 0.0002, "local.accumulate": 10, "model.max_tokens": 50}, "adamw", 0.0002, 10, 50),
        ({"local.lr": 0.1}, "sgd", 0.1, 8, 1024),
        ({"algorithm.kind": "scaffold"}, "sgd", 0.05, 8, 1024),
        ({"model.fine_tuning_defaults": False}, "sgd", 0.05, 50, None),
    ],
)
def test_defaults_fill_only_what_is_missing_and_allowed(processes, keys, optimizer, lr, batch, tokens):
    model = model_of(simulate(processes, merged(RUN, IID, keys), *DATA))
    spec = json.loads(model.with_name("point.json").read_text())["spec"]
    local = {"optimizer": {"kind": "sgd"}, **spec["local"]}
    assert (local["optimizer"]["kind"], local["lr"], local["batch"]) == (optimizer, pytest.approx(lr), batch)
    assert spec["model"]["options"].get("max_tokens") == tokens


def test_a_stored_simulation_keeps_its_settings_and_commit(processes):
    command = "starling", "simulate", write_toml(processes.folder / "run.toml", merged(RUN, IID)), *DATA, "--json"
    stored = [f"--set={key}={value}" for key, value in STORED.items()]
    first = json.loads(processes.run(*command, *stored, "--set=model.fine_tuning_defaults=false"))
    move_branch(processes, NEW)
    assert json.loads(processes.run(*command))["model_digest"] == first["model_digest"]
    assert commit_of(processes.folder / first["model_file"]) == OLD


def test_a_simulation_partitions_by_key_and_reports_its_processes_once(processes):
    write_chats(processes.folder / "chats.jsonl", long=9)
    run = merged(RUN, {"data.partition.kind": "natural"})
    one, many = (simulate(processes, run, DATA[0], "--read=key=site", f"--processes={n}") for n in (1, 8))
    assert model_of(many) and many.summary["clients"] == 3
    lines = many.messages.splitlines()
    assert len(lines) == len(set(lines)) > 1
    assert many.summary["peak_bytes"] > one.summary["peak_bytes"] + 7_000_000


def test_a_signed_run_keeps_its_commit_and_settings(processes):
    key = processes.run("starling", "run", "key", "create", "--to=key").strip()
    site = {**SITE, "policy.submitters": [key]}
    federation = Coordinator(processes, {"a": site, "b": site}, relay=True)
    run = merged(RUN, {"cohort.min_workers": 2})
    assert model_of(federation.run(run, "--signing-key=key"))
    assert model_of(federation.run(merged(run, STORED, {"model.fine_tuning_defaults": False}), "--signing-key=key"))
    move_branch(processes, NEW)
    longer = write_toml(processes.folder / "longer.toml", merged(run, {"rounds": 2}))
    for name in "tune-1", "tune-2":
        processes.run("starling", "run", "sign", name, longer, "--signing-key=key")
        processes.run("starling", "run", "extend", name, "--rounds=1")
        assert "declined" not in processes.run("starling", "run", "watch", name)
    assert OLD in processes.run("starling", "run", "show", "tune-1")
    assert commit_of(model_of(federation.run(run, "--from=tune-1", "--signing-key=key"))) == OLD
    assert commit_of(model_of(federation.run(run, "--signing-key=key"))) == NEW
    processes.run("starling", "worker", "export", "tune-1", "--config=a.toml", "--out=site.safetensors")
    assert commit_of(processes.folder / "site.safetensors") == OLD


@pytest.mark.parametrize("freeze_a", [False, pytest.param(True, marks=NIGHTLY)])
def test_an_adapter_keeps_its_loss_or_is_refused(processes, on_path, monkeypatch, freeze_a):
    federation = Coordinator(processes, {"a": SITE})
    trained = model_of(federation.run(merged(RUN, {"model.lora": {"alpha": 64, "freeze_a": freeze_a}})))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_CACHE", str(processes.folder / "empty"))
    peft = Client(processes.environment["STARLING_COORDINATOR"]).export_pretrained("tune-1", "peft")
    assert json.loads((peft / "adapter_config.json").read_text())["revision"] == OLD
    move_branch(processes, NEW)
    loss = loss_of(processes, trained)
    for source, lora in [
        ("--from=tune-1", {"freeze_a": freeze_a}),
        (f"--weights={trained}", {"freeze_a": freeze_a}),
        (f"--weights={trained}", {"rank": 12}),
        ("--weights=peft", {"rank": 12}),
        ("--weights=peft/adapter_model.safetensors", {}),
    ]:
        model = model_of(federation.run(merged(RUN, {"local.lr": 1e-9, "model.lora": lora}), source))
        assert (loss_of(processes, model), commit_of(model)) == (pytest.approx(loss, abs=1e-4), OLD), source
    for source in "--from=tune-1", "--weights=peft":
        assert "rank" in federation.run(merged(RUN, {"model.lora.rank": 2}), source).error


def test_dropped_records_reach_the_operator_only_where_the_policy_allows(processes):
    write_chats(processes.folder / "chats.jsonl", long=10)
    sites = {"open": SITE, "few": {**SITE, "policy.min_records": 12}, "closed": {**SITE, "describes_data": False}}
    federation = Coordinator(processes, sites)
    run = merged(RUN, {"rounds": 2, "cohort.min_workers": 3})
    outcome = federation.run(run)
    assert model_of(outcome) and outcome.messages.count("leaves out") == 1
    assert "open leaves out 9 of 63 training records" in processes.run("starling", "run", "show", "tune-1")
    assert "9 dropped records" in processes.run("starling", "worker", "history", "--config=open.toml")
    private = federation.run(merged(run, {"privacy": privacy("dp_sgd")}))
    assert model_of(private) and "leaves out" not in private.messages


def test_an_owner_sees_the_settings_and_previews_the_records(processes):
    Coordinator(processes, {"a": {**SITE, "policy.runs": "approved"}})
    (processes.folder / "chat.jinja").write_text("marker" + (LLAMA / "chat_template.jinja").read_text())
    keys = {"model.chat_template_file": "chat.jinja", "model.base_precision": "q4"}
    file = write_toml(processes.folder / "run.toml", merged(RUN, keys, ALTERNATE))
    processes.run("starling", "run", "submit", file)
    pending = "starling", "worker", "pending", "--config=a.toml"
    wait_until(lambda: "tune-1" in processes.run(*pending), "the offer")
    text = processes.run(*pending)
    assert all(word in text for word in ("marker", "q4", "alternate")), text
    for source in "--config=a.toml", DATA[0]:
        assert "marker" in processes.run("starling", "preview", file, source)


def changed_factors(before, after):
    before, after = load_file(before), load_file(after)
    return {name.split(".")[-2] for name in before if not np.array_equal(before[name], after[name])}


@pytest.mark.parametrize(
    "keys", [{}, {"secure": {"bits": 32, "range": 1.0, "weight": 60}}, {"privacy": privacy("dp_sgd")}]
)
def test_each_alternate_round_changes_one_factor(processes, keys):
    runs = [merged(RUN, IID, ALTERNATE, keys, {"rounds": rounds}) for rounds in (1, 2, 3)]
    first, second, third = (model_of(simulate(processes, run, *DATA)) for run in runs)
    assert (changed_factors(first, second), changed_factors(second, third)) == ({"lora_A"}, {"lora_B"})


def test_masked_alternation_in_four_bits_matches_the_plain_simulation(processes):
    write_chats(processes.folder / "chats.jsonl", long=10)
    site = {**SITE, "secure.secret": processes.new_secret()}
    sites = {f"worker-{i + 1}": {**site, "share": {"index": i, "of": 3}} for i in range(3)}
    sites["worker-3"]["pretrained.folders"] = {"lab/tiny": LLAMA}
    run = merged(RUN, IID, ALTERNATE, {"rounds": 3, "cohort.min_workers": 3, "model.base_precision": "q4"})
    masked = Coordinator(processes, sites).run(merged(run, {"secure": {}, "model.activation_checkpointing": True}))
    assert not changed_factors(model_of(masked), model_of(simulate(processes, run, *DATA)))
    assert "leaves out" not in masked.messages


@pytest.mark.parametrize(
    "keys",
    [
        GOSSIP,
        {"async.kind": "fedasync"},
        {"algorithm.kind": "fedadam"},
        {"compression.kind": "int8"},
        {"privacy": privacy("local_gaussian")},
        {"personal.tensors": ["*lora_B*"]},
    ],
)
def test_alternation_is_refused_where_it_would_not_be_exact(processes, keys):
    file = write_toml(processes.folder / "run.toml", merged(RUN, ALTERNATE, keys))
    ended = starling(processes, "run", "check", file)
    assert ended.returncode and "model.lora.alternate" in ended.stderr, ended.stderr


def test_the_precision_reaches_the_model(processes):
    assert "bf16" in simulate(processes, merged(RUN, IID), *DATA, "--precision=bf16").error
    outcome = Coordinator(processes, {"a": {**SITE, "precision": "bf16"}}).run(merged(RUN), until=["worker_declined"])
    assert "bf16" in outcome.messages


@NIGHTLY
def test_peers_agree_on_a_commit_and_keep_it(processes):
    folder, addresses = processes.folder, dict(zip("abcd", free_addresses(4), strict=True))
    processes.create_authority(*addresses)
    run = merged(RUN, GOSSIP, {"rounds": 100_000})
    write_toml(folder / "run.toml", merged(run, {"model.fine_tuning_defaults": False}))
    shutil.copytree(folder / "hub", folder / "stale")
    move_branch(processes, NEW)

    def start(name, keys=None, **environment):
        network = {"listen": addresses[name], "bootstrap": [addresses["b"], addresses["c"]]}
        config = write_toml(folder / f"{name}.toml", peer_config(name, SITE, network, keys or {}))
        processes.start(name, "starling", "peer", "--config", config, **environment)

    def commit_at(name):
        done = len(json_lines(folder / name / "metrics.jsonl"))
        wait_until(lambda: len(json_lines(folder / name / "metrics.jsonl")) > done + 2, f"rounds of {name}")
        peer = f"--peer={addresses[name]}", "--identity=ca/operator.pem"
        processes.run("starling", "peer", "export", *peer, "--to=model", "--force")
        return commit_of(folder / "model")

    start("b", HF_HUB_CACHE=str(folder / "stale"))
    start("c")
    assert commit_at("c") == OLD
    start("a")
    assert commit_at("a") == OLD
    start("d", {"pretrained.folders": {"lab/tiny": folder / "hub/models--lab--tiny/snapshots" / NEW}})
    processes.wait_for("base model differs in `chat template`", "d")
    write_toml(folder / "run.toml", run)
    processes.restart("c")
    assert commit_at("c") == OLD


@NIGHTLY
def test_pip_installs_the_binary_where_starling_finds_it(processes, program):
    """The wheel holds a stub that executes the existing binary, because the real one takes long to compile."""
    project, scripts = processes.folder / "project", processes.folder / "environment/bin"
    (project / "src").mkdir(parents=True)
    shutil.copy(ROOT / "pretrained/pyproject.toml", project)
    package = 'name = "starling-pretrained"\nversion = "0.1.0"\n'
    (project / "Cargo.toml").write_text(f'[package]\n{package}edition = "2024"\n')
    (project / "Cargo.lock").write_text(f"version = 4\n\n[[package]]\n{package}")
    command = f'std::process::Command::new("{program}-pretrained").args(std::env::args_os().skip(1))'
    (project / "src/main.rs").write_text(
        f"fn main() {{ let _ = std::os::unix::process::CommandExt::exec({command}); }}"
    )
    processes.run(sys.executable, "-m", "venv", scripts.parent)
    processes.run(scripts / "pip", "install", project, CARGO_TARGET_DIR=str(project / "target"))
    processes.run(shutil.copy(program, scripts), "generate", LLAMA, "hello", "--max-tokens=1", PATH="")
