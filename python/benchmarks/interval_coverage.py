"""Measures the coverage of Wald and fiducial intervals, and compares linear intervals with least squares.

Install `scikit-learn`, and run `python python/benchmarks/interval_coverage.py`. The repetitions take the steps of the
federated computations on pooled rows in one process. `tests/test_intervals.py` checks that a federation gives the same
intervals. A repetition that ends with an error counts as a miss.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from scipy import stats
from sklearn.datasets import load_diabetes

from starling.intervals import confidence_intervals
from starling.intervals.inference import Method
from starling.sums import Array, Computation, ComputationError, Rows, Simulation
from starling.sums.computation import Result

METHODS: tuple[Method, ...] = ("wald", "fiducial")
TRUTH = {"top": 100.0, "ec50": 3.0, "slope": 1.2}
START = {"top": 80.0, "ec50": 1.0, "slope": 1.0}
# Three laboratories test low, middle and high doses, each in triplicate.
DOSES = [np.repeat(doses, 3) for doses in ([0.1, 0.2, 0.5, 1.0], [1.0, 2.0, 3.0, 5.0], [5.0, 10.0, 20.0, 50.0])]
NOISES = (5, 15)


def hill(dose: Array, top: float, ec50: float, slope: float) -> Array:
    return top / (1 + (ec50 / dose) ** slope)


def linear(x: Array, intercept: float, *slopes: float) -> ArrayLike:
    return intercept + sum(slope * column for slope, column in zip(slopes, x.T, strict=True))


class Pooled(Simulation):
    """Runs a computation on the pooled rows, without encoding its sums."""

    def __init__(self, sites: Sequence[tuple[Array, Array]]) -> None:
        super().__init__(sites)
        self.x, self.y = (np.concatenate(parts) for parts in zip(*sites, strict=True))

    def run(self, computation: Computation[Result], *, model: Any = None) -> Result:
        state, rows = computation.start(), Rows(self.x, self.y, model)
        for step in range(computation.steps()):
            sums = computation.local_sums(state, rows, step)
            totals = {name: np.asarray(value, float) for name, value in sums.items()}
            state |= {name: np.asarray(value) for name, value in computation.update(state, totals, step).items()}
            if computation.is_finished(state):
                break
        return computation.result(state)


def dose_responses(noise: int, seed: int) -> list[tuple[Array, Array]]:
    random = np.random.default_rng([noise, seed])
    return [(dose[:, None], hill(dose, **TRUTH) + random.normal(0, noise, len(dose))) for dose in DOSES]


def coverage(noise: int, method: Method, repetitions: int) -> tuple[Array, int]:
    """Returns the percentage of intervals that cover each parameter, and the number of errors."""
    covered, errors = np.zeros(len(TRUTH)), 0
    for seed in range(repetitions):
        try:
            found = confidence_intervals(Pooled(dose_responses(noise, seed)), hill, START, method=method, seed=seed)
        except ComputationError:
            errors += 1
            continue
        covered += [found.lower[name] <= value <= found.upper[name] for name, value in TRUTH.items()]
    return 100 * covered / repetitions, errors


def diabetes_by_age() -> list[tuple[Array, Array]]:
    """Returns the diabetes table of Efron et al. (2004) as three sites of younger, middle-aged and older patients."""
    x, y = load_diabetes(return_X_y=True, scaled=False)
    return [(x[rows], y[rows]) for rows in np.split(x[:, 0].argsort(kind="stable"), [90, 240])]


def distance_from_least_squares(method: Method) -> float:
    """Returns the largest distance of an interval's end from that of least squares, in percent of its width."""
    sites = Pooled(diabetes_by_age())
    design = np.column_stack([np.ones(len(sites.y)), sites.x])
    estimate, (squares,), *_ = np.linalg.lstsq(design, sites.y, rcond=None)
    freedom = len(design) - len(estimate)
    margin = stats.t.ppf(0.975, freedom) * np.sqrt(np.diag(np.linalg.inv(design.T @ design)) * squares / freedom)
    found = confidence_intervals(sites, linear, {f"b{at}": 0 for at in range(len(estimate))}, method=method)
    ends = np.array([list(found.lower.values()), list(found.upper.values())])
    return 100 * float((np.abs(ends - [estimate - margin, estimate + margin]) / (2 * margin)).max())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repetitions", type=int, default=500)
    repetitions = parser.parse_args().repetitions
    for method in METHODS:
        print(f"diabetes, {method}: ends within {distance_from_least_squares(method):.1f} % of the least-squares width")
    for noise in NOISES:
        for method in METHODS:
            percentages, errors = coverage(noise, method, repetitions)
            cells = ", ".join(f"{name} {value:.1f} %" for name, value in zip(TRUTH, percentages, strict=True))
            print(f"noise {noise}, {method}: {cells}; {errors} errors", flush=True)


if __name__ == "__main__":
    main()
