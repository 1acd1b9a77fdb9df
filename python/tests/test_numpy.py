"""NumPy models in simulations with the real binary."""

import numpy as np
import pytest

import starling
from starling.array_layout import ArrayLayout
from starling.numpy import NumPy

SETTINGS = {
    "name": "mean",
    "rounds": 2,
    "model": {"kind": "external", "name": "mean"},
    "evaluation": {"federated": True},
}


class Mean:
    """Client 0 has one example of value 0, and client 1 has three of value 1, so the weighted mean is 0.75."""

    def __init__(self, client, options):
        self.client, self.count, self.calls = client, 1 + 2 * client, 0
        self.weights = {"steps": np.array(0), "mean": np.zeros(1), "calls": np.zeros((1, 1), np.float16)}

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        assert [(name, array.dtype) for name, array in weights.items()] == [
            (name, array.dtype) for name, array in self.weights.items()
        ]
        self.weights = weights

    def fit(self, config):
        self.calls += 1
        self.weights["steps"] += 5
        self.weights["mean"][:], self.weights["calls"][:] = self.client, self.calls
        return {"examples": self.count, "loss": self.client}

    def evaluate(self):
        return {"loss": (abs(self.weights["mean"][0] - self.client) * (1 + self.client), 1 + self.client)}


def test_clients_are_weighted_by_their_examples_and_counting_leaves_no_trace(on_path):
    model = NumPy(per_client=Mean)
    rounds = starling.simulate(model, SETTINGS, clients=2, out="out", quiet=True)
    assert rounds[-1] == pytest.approx({"round": 1, "train_loss": 0.75, "loss": 1.25 / 3})
    weights = model.load("out/model.safetensors").weights
    assert (weights["mean"].item(), weights["steps"].item(), weights["calls"].item()) == (0.75, 10, 2)


def test_given_counts_replace_the_reported_ones(on_path):
    model = NumPy(per_client=Mean, examples=lambda client: 10)
    starling.simulate(model, SETTINGS, clients=2, out="out", quiet=True)
    assert model.load("out/model.safetensors").weights["mean"].item() == 0.5


@pytest.mark.parametrize(
    ("method", "function", "message"),
    [
        ("fit", lambda self, config: None, "must return the number of training examples"),
        ("fit", lambda self, config: {"examples": 1 + config.round}, "changed between rounds"),
        ("fit", lambda self, config: self.weights.update(mean=np.zeros(2)) or {"examples": 1}, r"shape \[2\]"),
        ("evaluate", lambda self: {"loss": 0.5}, r"as `\(sum, count\)`"),
    ],
)
def test_a_wrong_result_is_an_error(on_path, method, function, message):
    with pytest.raises(starling.StarlingError, match=message):
        starling.simulate(NumPy(per_client=type("Wrong", (Mean,), {method: function})), SETTINGS, clients=2)


def test_the_model_of_one_site_is_not_simulated_as_several(on_path):
    with pytest.raises(starling.StarlingError, match="per_client"):
        starling.simulate(
            NumPy(Mean(9, {})), {**SETTINGS, "data": {"name": "d", "partition": {"kind": "iid"}}}, clients=2
        )


def test_a_missing_method_is_named():
    with pytest.raises(TypeError, match="has no method `get_weights`"):
        NumPy(object())


def test_statistics_are_buffers_and_inexact_integers_are_refused():
    arrays = {"bn.running_var": np.ones(1), "w": np.ones(1), "scale": np.ones(1), "n": np.array(2**24 + 1)}
    layout = ArrayLayout(arrays, ["sc*"])
    assert [name for name, _, kind in layout.tensors if kind == "trained"] == ["w"]
    with pytest.raises(starling.Failure, match="float32 cannot represent"):
        layout.write(arrays, np.zeros(4, np.float32))


def test_a_damaged_file_is_refused(tmp_path):
    (tmp_path / "model").write_bytes(b"not a model")
    with pytest.raises(ValueError, match="not a valid safetensors file"):
        NumPy(Mean(0, {})).load(tmp_path / "model")
