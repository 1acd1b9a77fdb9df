"""A site that joins after the schema was negotiated is compared with the others, or the check is listed as skipped."""

import contextlib
import signal

import numpy as np
import pytest

from evaluation.test_one_result import EXACT_SUM
from evaluation.test_summary import NAMES, RUN, approve, codes, sites, write_table
from harness.processes import wait_until
from harness.settings import merged
from harness.targets import Coordinator, Peers, json_lines

PROFILES = {"policy.send_profiles": True}
SKIPPED = "a site joined after the negotiation, and has not been compared with the others"


def four_sites(processes, keys, is_swapped):
    labels = ("well", "ill") if is_swapped else ("ill", "well")
    path = write_table(processes.folder / "west.csv", outcome=lambda a, b, noise: np.where(a + b + noise > 0, *labels))
    west = merged(keys, {"data.ward": {"kind": "table", "path": path, "label": "y"}})
    return sites(processes, dict.fromkeys(NAMES, keys)) | {"west": west}


def is_skipped(summary):
    return {"check": "site_difference", "reason": SKIPPED} in summary["unchecked"]


@pytest.mark.parametrize("case", ["sound", "swapped", "approved", "silent", "masked"])
def test_a_coordinator_compares_a_late_site_where_it_may(processes, case):
    secret = {"secure.secret": processes.new_secret()} if case == "masked" else {}
    configs = four_sites(processes, merged(PROFILES, secret), case != "sound")
    policy = {"approved": {"policy.runs": "approved"}, "silent": {"send_statistics": False}}.get(case, {})
    west = merged(configs.pop("west"), policy)
    coordinator = Coordinator(processes, configs)
    run = coordinator.submit(merged(RUN, {"rounds": 100_000, "secure": {} if secret else None}))
    wait_until(lambda: processes.show(run)["committed"], "the first round")
    # The founders' descriptions outlive the coordinator.
    processes.kill("coordinator")
    coordinator.serve(coordinator.address)
    coordinator.start_workers({"west": west})
    if case == "approved":
        approve(processes, "west")
    wait_until(lambda: processes.show(run)["metrics"][-1]["participants"] == 4, "a round with the late site")
    processes.run("starling", "run", "cancel", run)
    wait_until(lambda: processes.show(run)["summary"], "the summary")
    summary = processes.show(run)["summary"]
    differences = [it["text"] for it in summary["warnings"] if it["cause"]["code"] == "site_difference"]
    assert is_skipped(summary) == (case in ("silent", "masked"))
    assert bool(differences) == (case in ("swapped", "approved")) and all("west" in text for text in differences)
    sent = processes.run("starling", "worker", "history", "--config=west.toml", "--json")
    assert ('"statistics"' in sent) != is_skipped(summary)


@pytest.mark.parametrize("is_swapped", [False, True])
def test_peers_compare_a_late_site(processes, is_swapped):
    peers = Peers(processes, four_sites(processes, PROFILES | {"model_readers": ["operator admin"]}, is_swapped))

    def files(pattern):
        return list(processes.folder.glob(f"run-*/{pattern}"))

    @contextlib.contextmanager
    def join():
        wait_until(lambda: any(map(json_lines, files("east/metrics.jsonl"))), "the first round")
        processes.send_signal("south", signal.SIGSTOP)
        peers.start("west")
        wait_until(lambda: "west" in files("north/runs/*/schema.json")[0].read_text(), "the comparison")
        processes.send_signal("south", signal.SIGCONT)
        yield

    run = merged(RUN, EXACT_SUM, {"rounds": 150})
    summary = peers.run(run, join(), agree=True, late=["west"]).summary["summary"]
    assert ("site_difference" in codes(summary)) == is_swapped and not is_skipped(summary)
