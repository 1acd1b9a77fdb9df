"""Shared code of the worked examples: trains several models on the same simulated sites and compares them.

`python NAME.py` runs the comparison and writes `NAME.svg`. `python NAME.py --site 2 --coordinator URL` runs one site of
a real federation instead; start its run with `starling run submit NAME.toml`.
"""

import argparse
import tempfile
from pathlib import Path

import torch

import starling


def read_flags(sites):
    """Parses the command-line flags of an example."""
    parser = argparse.ArgumentParser(description=f"Without arguments it simulates {sites} sites.")
    parser.add_argument("--alone", action="store_true", help="also train the last model at each site separately")
    parser.add_argument("--site", type=int, choices=range(sites), help="run as this site of a real federation")
    parser.add_argument("--coordinator", help="URL of that federation's coordinator")
    return parser.parse_args()


def serve(model, flags):
    """If `--site` was given, runs as that site's worker in a real federation and then exits the script."""
    if flags.site is not None:
        name = f"worker-{flags.site + 1}"
        model.as_client(flags.site)
        starling.work(model, name=name, coordinator=flags.coordinator, state_dir=name, until_done=True)
        raise SystemExit


def side_by_side(model, kinds, script, sites=4):
    """Trains each kind of model, and yields its name, its per-round metrics and the path of its weights."""
    flags = read_flags(sites)
    torch.set_num_threads(1)  # These models are too small to gain from more threads.
    serve(model, flags)
    run = Path(script).with_suffix(".toml")
    with tempfile.TemporaryDirectory() as out:

        def trained(name, kind, clients, *keys):
            keys = [f"model.options.kind={kind}", *keys]
            rounds = starling.simulate(model, run, clients=clients, set=keys, out=f"{out}/{name}", quiet=True)
            return name, rounds, f"{out}/{name}/model.safetensors"

        yield from (trained(kind, kind, sites) for kind in kinds)
        for site in range(sites) if flags.alone else []:
            model.as_client(site)
            keys = "cohort.min_workers=1", "data.name=own", 'data.partition={ kind = "iid" }'
            yield trained(f"site {site} alone", list(kinds)[-1], 1, *keys)


def compare(model, kinds, script, metric, sites=4, best=min, known=None):
    """Prints and returns the best metric of each model and of the `known` baselines, and plots their curves."""
    curves = {kind: [r[metric] for r in rounds] for kind, rounds, _ in side_by_side(model, kinds, script, sites)}
    length = max(map(len, curves.values()))
    if alone := [curves.pop(name) for name in list(curves) if name not in kinds]:
        curves["each site alone"] = [sum(values) / sites for values in zip(*alone, strict=True)]
    curves = {**{name: [value] * length for name, value in (known or {}).items()}, **curves}
    found = {name: best(curve) for name, curve in curves.items()}
    show(found, metric)
    starling.plot(f"{Path(script).stem}.svg", curves, title=f"{metric} on held-out data", x="rounds")
    return found


def show(found, metric):
    """Prints one line for each model."""
    for name, value in found.items():
        print(f"{name:20}{value:8.3f}  {metric}")
