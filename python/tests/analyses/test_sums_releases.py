"""Checks that computations from sums open the model files of an earlier release."""

import runpy

import numpy as np
import pytest
from safetensors.numpy import save_file

from harness.paths import SUPPORT
from starling import explain, explore, intervals
from starling.sums import Simulation, load
from starling.sums.computation import from_options, to_options
from starling.sums.encoding import read_options

RELEASED = runpy.run_path(str(SUPPORT / "golden/released_sums.py"))
CALLS, SITES, GOLDEN = RELEASED["CALLS"], RELEASED["SITES"], np.load(RELEASED["FILE"])
KINDS = {
    name: getattr(module, name) for module in (explain, explore, intervals) for name in CALLS if name in dir(module)
}
MODELS = {"Explain": RELEASED["network"](), "CurveFit": RELEASED["curve"]}


@pytest.mark.filterwarnings("ignore:the sites withheld")
@pytest.mark.parametrize("name", CALLS)
def test_a_released_model_file_opens_and_its_run_gives_the_same_result(name, tmp_path):
    save_file({part: GOLDEN[f"{name}.{part}"] for part in ("options", "sums")}, tmp_path / "model.safetensors")
    assert CALLS[name][1](load(tmp_path / "model.safetensors", KINDS[name])) == pytest.approx(GOLDEN[name])
    options = read_options(GOLDEN[f"{name}.options"])
    computation = from_options(KINDS[name], options)
    assert to_options(computation) == options
    found = Simulation(SITES, in_process=True).run(computation, model=MODELS.get(name))
    assert CALLS[name][1](found) == pytest.approx(GOLDEN[name], rel=1e-4)
