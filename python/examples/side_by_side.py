"""What the worked examples share: several models trained at the same simulated sites, one after the other.

`python NAME.py` does that, and draws `NAME.svg`. `python NAME.py --site 2 --coordinator URL` is one of the sites in a
real federation, for `starling run submit NAME.toml`.
"""

import argparse
import tempfile
from pathlib import Path

import torch

import starling


def read_flags(sites):
    """The flags of an example."""
    parser = argparse.ArgumentParser(description=f"Without arguments it simulates {sites} sites.")
    parser.add_argument("--alone", action="store_true", help="also train the last kind of model at each site alone")
    parser.add_argument("--site", type=int, choices=range(sites), help="be one of the sites in a real federation")
    parser.add_argument("--coordinator", help="where that federation is")
    return parser.parse_args()


def serve(model, flags):
    """Works as a site of a real federation and ends the script, if the flags name a site."""
    if flags.site is not None:
        name = f"worker-{flags.site + 1}"
        model.as_client(flags.site)
        starling.work(model, name=name, coordinator=flags.coordinator, state_dir=name, until_done=True)
        raise SystemExit


def side_by_side(model, kinds, script, sites=4):
    """Yields for each kind of model its name, what was measured after each round, and the file with its weights."""
    flags = read_flags(sites)
    torch.set_num_threads(1)  # These models are too small for more.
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
    """What each kind of model reaches at its best round, beside `known` baselines; draws them over the rounds."""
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
    """Prints a line for each name."""
    for name, value in found.items():
        print(f"{name:20}{value:8.3f}  {metric}")
