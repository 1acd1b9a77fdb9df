"""The state folders of peers: killed during gossip, killed during exact sums, and after a finished private run."""

import re

from harness.settings import Settings, merged
from harness.stored_data.deployment import SITES, Deployment, recorded_address
from harness.stored_data.federation import BUDGET, DIGITS, DP_SGD, SCHEMA, TRAINING
from harness.stored_data.records import read_site
from harness.targets import json_lines

ROUNDS = 12
GOSSIP = merged(
    TRAINING,
    {"name": "gossip", "mode": "decentralised", "rounds": ROUNDS, "algorithm.kind": "sgp"},
    {"topology": {"kind": "ring", "nodes": 3, "evict_after_s": 600.0}, "cohort": None, "evaluation": None},
)


def _start(deployment: Deployment, group: str, *flags: str) -> None:
    for site in SITES:
        deployment.start(f"{group}-{site}", "peer", "--config", f"{site}/peer.toml", *flags, cwd=group)


def _metrics(deployment: Deployment, group: str, site: str) -> list[Settings]:
    state = deployment.folder / group / site / ("state" if group == "gossip" else "starling-peer")
    files = state / "metrics.jsonl", *state.glob("runs/*/metrics.jsonl")
    return [line for file in files for line in json_lines(file)]


def _kill_midway(deployment: Deployment, group: str) -> None:
    _start(deployment, group)
    deployment.advance(f"{group}-south", lambda: all(len(_metrics(deployment, group, site)) >= 2 for site in SITES))
    deployment.kill()
    assert len(_metrics(deployment, group, "north")) < ROUNDS - 3, "the peers were killed too late; record them again"


def _run_until_done(deployment: Deployment, group: str) -> None:
    _start(deployment, group, "--until-done")
    deployment.join()


def _configure_gossip(deployment: Deployment) -> None:
    deployment.run("ca", "init", "--dir", "gossip/ca")
    deployment.write("gossip/run.toml", merged(GOSSIP, {"data.schema": SCHEMA} if deployment.since("8af0c3c3") else {}))
    addresses = [recorded_address() for _ in SITES]
    for index, site in enumerate(SITES):
        (deployment.folder / "gossip" / site).mkdir()
        deployment.run("ca", "peer", "--dir", "ca", "--name", site, "--to", f"{site}/peer.pem", cwd="gossip")
        config = {"name": site, "run": "run.toml", "identity": f"{site}/peer.pem", "state_dir": f"{site}/state"}
        network = {"listen": addresses[index], "bootstrap": addresses, "threads": 1}
        data: Settings = {"data.open": DIGITS, "share": {"index": index, "of": len(SITES)}}
        if deployment.since("8af0c3c3"):
            data = {"data.open": {"kind": "table", "path": f"../sites/{site}.csv", "label": "y"}}
        deployment.write(f"gossip/{site}/peer.toml", merged(config, network, data))


def _initialise_sites(deployment: Deployment, group: str, dataset: str, *flags: str) -> None:
    for site in SITES:
        names = "--dir", site, "--name", site, "--address", recorded_address()
        data = f"{dataset}={deployment.folder}/sites/{site}.csv"
        deployment.run("peer", "init", *names, "--data", data, *flags, cwd=group)


def record(deployment: Deployment) -> None:
    for site, rows in SITES.items():
        deployment.write_table(f"sites/{site}.csv", rows)
    deployment.write_table("new.csv", 8)
    _configure_gossip(deployment)
    _kill_midway(deployment, "gossip")
    if deployment.since("6e1bd7cf"):
        (deployment.folder / "private").mkdir()
        deployment.write("private/run.toml", merged(GOSSIP, DP_SGD, {"name": "private", "rounds": 3}))
        _initialise_sites(deployment, "private", "secret")
        for site in SITES:
            with (deployment.folder / f"private/{site}/peer.toml").open("a") as config:
                config.write("\n[budgets.secret]\n" + "".join(f"{key} = {value}\n" for key, value in BUDGET.items()))
        _run_until_done(deployment, "private")
    if deployment.since("297b5d05"):
        file = deployment.folder / "sums/run.toml"
        file.parent.mkdir()
        deployment.run("init", "run", "sites", "--dataset=d", "--target=y", "--mode=decentralised", "--out", file)
        text = re.sub(r"(?m)^rounds = \d+", f"rounds = {ROUNDS}", file.read_text())
        file.write_text(re.sub(r"(?m)^hidden = \[.*?\]", "hidden = [4]", text))
        _initialise_sites(deployment, "sums", "d", "--read", "label=y", "--preset", "open")
        _kill_midway(deployment, "sums")


def _stored_lines(deployment: Deployment, group: str) -> dict[str, int]:
    return {site: len(_metrics(deployment, group, site)) for site in SITES}


def _history(deployment: Deployment, group: str, stored: dict[str, int]) -> Settings:
    """Returns each peer's rounds, and in full the lines that it had before it resumed."""
    lines = {site: _metrics(deployment, group, site) for site in SITES}
    return {
        site: {"rounds": [line["round"] for line in lines[site]], "stored": lines[site][: stored[site]]}
        for site in SITES
    }


def _resume_gossip(deployment: Deployment) -> Settings:
    stored = _stored_lines(deployment, "gossip")
    for site in SITES:
        # The changelog's step for an operator who exports the model.
        config = deployment.folder / f"gossip/{site}/peer.toml"
        if "model_readers" not in (text := config.read_text()):
            config.write_text(f'model_readers = ["operator admin"]\n{text}')
    _start(deployment, "gossip")
    deployment.wait(
        lambda: all(_metrics(deployment, "gossip", site)[-1]["round"] == ROUNDS - 1 for site in SITES), "the last round"
    )
    models = {}
    for site in SITES:
        address = deployment.listen_address(f"gossip/{site}/peer.toml")
        models[site] = deployment.export("peer", "export", "--peer", address, "--identity", "gossip/ca/operator.pem")
    deployment.kill()
    return {"metrics": _history(deployment, "gossip", stored), "models": models}


def _final_model(deployment: Deployment, group: str, run: str) -> Settings:
    command = "worker", "export", run, "--config", "north/peer.toml"
    deployment.run(*command, "--to", f"../{group}.safetensors", cwd=group)
    return {
        "model": deployment.export(*command, cwd=group),
        "predictions": deployment.predict(f"{group}.safetensors", "new.csv"),
    }


def reopen(deployment: Deployment) -> Settings:
    found = {"gossip": _resume_gossip(deployment)}
    if deployment.since("6e1bd7cf"):
        found["private"] = {
            "site": read_site(deployment, "north/peer.toml", cwd="private"),
            "ledger": deployment.query("privacy", "ledger", "show", "--state-dir", "private/north/starling-peer"),
            **_final_model(deployment, "private", "private"),
        }
    if deployment.since("297b5d05"):
        stored = _stored_lines(deployment, "sums")
        _run_until_done(deployment, "sums")
        found["sums"] = {"metrics": _history(deployment, "sums", stored), **_final_model(deployment, "sums", "d")}
    return found
