"""A model whose only weight is a site's mean. The run's options hold each site's `rows` and `means`."""

import sys
from collections.abc import Sequence

import numpy as np

import starling
from starling.model import Metric, Options
from starling.numpy import FitConfig, NumPy


class Mean:
    def __init__(self, site: int, options: Options) -> None:
        self.rows, self.mean, self.weights = options["rows"][site], options["means"][site], [np.zeros(1)]

    def get_weights(self) -> Sequence[object]:
        return self.weights

    def set_weights(self, weights: list[np.typing.NDArray[np.float64]]) -> None:
        self.weights = weights

    def fit(self, config: FitConfig) -> dict[str, float]:
        self.weights = [np.array([self.mean])]
        return {"examples": self.rows, "records_used": self.rows, "loss": self.mean**2}

    def evaluate(self) -> dict[str, Metric]:
        return {}


if __name__ == "__main__":
    model = NumPy(per_client=Mean)
    starling.work(model.as_client(int(sys.argv[1])) if sys.argv[1:] else model)
