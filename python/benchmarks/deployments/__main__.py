"""Runs one PyTorch job on real deployments of Starling, Flower and NVIDIA FLARE, with and without network delay.

Install `flwr` and `nvflare` in one virtual environment each, with the same PyTorch as this one. Then run, on Linux and
in the `python` folder:

    python -m benchmarks.deployments STARLING_BINARY --flower FLOWER_VENV --flare FLARE_VENV

Two clients train an MLP of 1 M parameters with FedAvg, and reach their server through a proxy on loopback. Each system
runs one job per setting, during which the proxy's delay changes. The first round at each delay is not measured.

Start-up lasts from the server's launch to the end of the first round. Traffic is the TCP payload of both clients in
both directions. Memory is the peak of RSS, summed over the processes of the server or of one client. The command fails
if any two sets of final weights differ, including those of FedAvg in a plain loop.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from itertools import combinations
from pathlib import Path
from typing import Any

import torch

from . import job
from .deployment import PACKAGE, PORTS_PER_DEPLOYMENT, Deployment, DeploymentError, Plan
from .systems import Flare, Flower, Starling

# Rounding alone stays far below this, and one missed update is far above it.
TOLERANCE = 1e-5
CASES = ["starling-defaults", "flower-defaults", "flower-tuned", "flare-defaults", "flare-tuned"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("starling", type=Path, help="the Starling binary")
    parser.add_argument("--flower", type=Path, metavar="VENV", help="virtual environment with flwr and torch")
    parser.add_argument("--flare", type=Path, metavar="VENV", help="virtual environment with nvflare and torch")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES, help="cases to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="measured rounds for each delay (default: 3)")
    parser.add_argument("--delays", type=int, nargs="+", default=[0, 100], help="round trips in ms (default: 0 100)")
    # Linux gives ports from 32768 to outgoing connections, which could take one before its server starts.
    parser.add_argument("--port", type=int, default=21000, help="first of 500 free ports (default: 21000)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="new folder that keeps the logs and the state")
    parser.add_argument("--json", action="store_true", help="print one JSON object per case, then one for the weights")
    args = parser.parse_args()
    if args.rounds < 1 or min(args.delays) < 0:
        parser.error(f"--rounds is {args.rounds} and --delays is {args.delays}; use at least 1 round and at least 0 ms")
    if not args.starling.is_file():
        parser.error(f"{args.starling} is not a file; pass the path of the Starling binary")
    if args.keep and args.keep.exists():
        parser.error(f"{args.keep} exists; pass a new folder to --keep")
    for system in ("flower", "flare"):
        venv = getattr(args, system)
        if any(case.startswith(system) for case in args.only) and not (venv and (venv / "bin/python").exists()):
            parser.error(f"--{system} must name a virtual environment; or leave its cases out with --only")
    return args


def make_environment(folder: Path) -> dict[str, str]:
    """Returns the variables of all processes, without the caller's settings for any of the systems."""
    ignored = ("STARLING_", "FLWR_", "NVFLARE_", "PYTHONDONTWRITEBYTECODE")
    return {
        # Flower imports PyTorch in every round, so an installation without cached bytecode would penalise it.
        "PYTHONPYCACHEPREFIX": str(folder / "bytecode"),
        **{name: value for name, value in os.environ.items() if not name.startswith(ignored)},
        "PYTHONPATH": f"{PACKAGE.parent}{os.pathsep}{PACKAGE.parents[1]}",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }


def make_deployment(args: argparse.Namespace, case: str, plan: Plan, folder: Path) -> Deployment:
    system, setting = case.split("-")
    port = args.port + CASES.index(case) * PORTS_PER_DEPLOYMENT
    common = setting == "tuned", plan, folder / case, port, make_environment(folder)
    if system == "starling":
        return Starling(Path(sys.executable), *common, args.starling.resolve())
    python = getattr(args, system).resolve() / "bin/python"
    return Flower(python, *common) if system == "flower" else Flare(python, *common)


def describe(result: dict[str, Any]) -> str:
    lines = [
        f"{result['case']} ({result['version']}): start-up {result['startup_seconds']:.1f} s, peak memory "
        f"{result['server_peak_bytes'] / 1e6:.0f} MB (server), {result['client_peak_bytes'] / 1e6:.0f} MB (client)"
    ]
    for row in result["delays"]:
        lines.append(
            f"  {row['round_trip_ms']:3} ms: {row['round_seconds']:.3f} s per round "
            f"({min(row['each_round_seconds']):.3f} to {max(row['each_round_seconds']):.3f}), "
            f"{row['round_bytes'] / 1e6:.2f} MB, "
            f"CPU {row['server_cpu_seconds']:.2f} s (server), {row['client_cpu_seconds']:.2f} s (client)"
        )
    return "\n".join(lines)


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # Unwinding ends the deployment's processes.
    torch.set_num_threads(1)
    plan = Plan(args.delays, args.rounds)
    expected = job.federated_average(plan.total_rounds)
    finals = [expected]
    with tempfile.TemporaryDirectory() as temporary:
        folder = (args.keep or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        for case in dict.fromkeys(args.only):
            try:
                measured, weights = make_deployment(args, case, plan, folder).measure()
            except (DeploymentError, OSError, subprocess.TimeoutExpired) as error:
                sys.exit(f"{case} failed: {error}")
            finals.append(weights)
            result = {"case": case, **measured, "weight_error": job.largest_difference(expected, weights)}
            print(json.dumps(result) if args.json else describe(result), flush=True)
    differences = [job.largest_difference(*pair) for pair in combinations(finals, 2)]
    change = job.largest_difference(expected, job.Net().state_dict())
    summary = {"torch": torch.__version__, "weight_difference": max(differences), "weight_change": change}
    text = f"Final weights differ by at most {max(differences):.1e}. Training changed them by up to {change:.1e}."
    print(json.dumps(summary) if args.json else text)
    if not all(difference <= TOLERANCE for difference in differences):
        sys.exit(f"the final weights differ by more than {TOLERANCE}; rerun with --json and compare `weight_error`")


if __name__ == "__main__":
    main()
