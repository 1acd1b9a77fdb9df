"""Runs a case in the simulator or on real processes."""

import shlex
import sys
from pathlib import Path

from harness.generated.case import FORMATS, Case
from harness.generated.tables import sample
from harness.generated.tasks import DATA, run_file
from harness.processes import Processes
from harness.settings import Settings, merged
from harness.targets import Coordinator, Outcome, Peers, simulate

MEAN_MODEL = [sys.executable, str(Path(__file__).with_name("mean_model.py"))]
POLICY = {"analyses": ["describe", "glm"], "trusts_coordinator": True}
ABSENCES: dict[str, Settings] = {
    "refuses": {"policy.min_records": 10**9},
    "never approves": {"policy.runs": "approved"},
}


def run(case: Case, processes: Processes) -> Outcome:
    """Writes the sites' tables and runs the case."""
    settings, folder = run_file(case), processes.folder / DATA
    secret = processes.new_secret() if case.masks and case.place != "simulator" else None
    sites: dict[str, Settings] = {}
    for number, site in enumerate(case.sites):
        own: Settings = {"model.mean.command": [*MEAN_MODEL, str(number)]}
        if case.task != "mean":
            table = {
                "kind": "table",
                "label": "y",
                "path": sample(case, site).write(folder / "train", site.name, site.file_format),
            }
            if case.task == "training":
                table["test"] = sample(case, site, is_held_out=True).write(folder / "test", site.name, site.file_format)
            policy = POLICY | ({"counts": "pooled"} if case.masks else {})
            own = {f"data.{DATA}": table, "policy": policy if case.is_analysis else None}
        sites[site.name] = merged(own, {"secure": secret and {"secret": secret}}, ABSENCES.get(site.absence or "", {}))
    if case.place != "simulator":
        if case.graph:
            return Peers(processes, sites).run(settings, agree=True)
        return Coordinator(processes, sites, relay=case.place == "relay").run(settings)
    if case.task == "mean":
        return simulate(processes, settings, "--model", shlex.join(MEAN_MODEL), "--clients", len(sites))
    if case.is_analysis:
        return _simulate_analysis(case, processes, folder / "train")
    return simulate(processes, merged(settings, {"data.partition.kind": "natural"}), "--data", folder, "--read=label=y")


def run_rearranged(case: Case, processes: Processes) -> Outcome:
    """Simulates an analysis with the sites and their rows in the opposite order, in another format."""
    folder = processes.folder / "rearranged"
    for site, other in zip(case.sites, reversed(case.sites), strict=True):
        sample(case, site).reversed().write(folder, other.name, FORMATS[case.seed % len(FORMATS)])
    return _simulate_analysis(case, processes, folder)


def _simulate_analysis(case: Case, processes: Processes, folder: Path) -> Outcome:
    return simulate(processes, run_file(case), "--data", folder, *["--policy=counts=pooled"] * bool(case.masks))
