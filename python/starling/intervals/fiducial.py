"""Samples the fiducial distribution of a curve's parameters from sums over the sites.

Extended fiducial inference (Liang, Kim and Sun) imputes the errors `z` of `y = f(x, θ) + s z`, and learns the map from
data and errors to parameters with a neural network. This module needs no network, because it proposes the parameters
first. Each site then imputes the errors that reproduce its own rows, and keeps them. For normal errors, the weight of
a proposal is the generalised fiducial density with the noise scale `s` integrated out:

    RSS(θ)^(-n/2) · sqrt(det [J r]'[J r])

`J` holds the derivatives and `r` the residuals. For a linear model, this is the Student distribution that gives the
least-squares intervals. Importance sampling adapts its proposal in each round, and weights all draws by the mixture of
the proposals.

The density assumes one variance. Unless the analyst asks for that, `confidence_intervals` stretches each interval about
the estimate, by the factor by which the sandwich correction changes the Wald interval.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from starling.intervals.curve import CurveComputation
from starling.sums.computation import Array, Arrays, ComputationError, Sum, require_count, require_positive

STAGES = 3
# The degrees of freedom of the Student proposals. Few give heavy tails, which keep the weights bounded.
PROPOSAL_FREEDOM = 3
# The weight of the previous proposal's covariance in the next, as a number of draws.
PRIOR_DRAWS = 20


class WeightedDraws(NamedTuple):
    """Parameter vectors, and their weights, which sum to 1."""

    draws: Array
    weights: Array


@dataclass(frozen=True, kw_only=True)
class FiducialSampling(CurveComputation[WeightedDraws]):
    """The computation that samples a fitted curve's fiducial distribution. `confidence_intervals` runs it.

    It releases sums for thousands of parameter vectors. Unless the curve is linear, these can reveal much more than the
    fit, such as the pooled responses at each dose, which may be those of one record.

    Attributes:
        covariance: The Wald covariance of the fit, in units of its standard errors.
        rows: The number of rows of the fit.
        draws: The number of parameter vectors in each of three rounds.
        seed: The seed of the draws.
        unit: The divisor of the residuals and derivatives, which keeps large sums within their range.

    Example:
        >>> from starling.intervals import CurveFit, FiducialSampling
        >>> from starling.sums import Site
        >>> site = Site(doses, responses, model=curve, allow=[CurveFit, FiducialSampling])  # doctest: +SKIP
    """

    name: ClassVar[str] = "fiducial-sampling"
    _former_values: ClassVar[Mapping[str, Any]] = {"unit": 1.0}

    covariance: tuple[tuple[float, ...], ...]
    rows: int
    draws: int = 1000
    seed: int = 0
    unit: float = 1.0

    def __post_init__(self) -> None:
        require_count("draws", self.draws, least=100)
        require_count("seed", self.seed, least=0)
        require_positive("unit", self.unit)

    def _units(self, state: Arrays) -> ArrayLike:
        return self.unit

    def steps(self) -> int:
        return STAGES

    def declare(self) -> dict[str, Sum]:
        return self._declare(self.draws)

    def start(self) -> Arrays:
        # Everything except `points` is in standard errors from the estimate.
        size, covariance = len(self.parameters), np.array(self.covariance)
        state = {
            "centres": np.zeros((STAGES, size)),
            "covariances": np.tile(covariance, (STAGES, 1, 1)),
            "draws": np.zeros((STAGES, self.draws, size)),
            "log_density": np.zeros((STAGES, self.draws)),
            "is_defined": np.zeros((STAGES, self.draws)),
        }
        return self._propose(state, 0)

    def update(self, state: Arrays, totals: Arrays, step: int) -> dict[str, ArrayLike]:
        if totals["rows"] != self.rows:
            raise ComputationError("the number of rows has changed since the curve was fitted; start again")
        state = {name: array.copy() for name, array in state.items()}
        grams = self._gram_matrices(totals)
        signs, log_determinants = np.linalg.slogdet(grams)
        is_defined = (totals["undefined"] == 0) & (signs > 0)
        log_squares = np.log(np.where(is_defined, grams[:, -1, -1], 1))
        state["log_density"][step] = np.where(is_defined, (log_determinants - self.rows * log_squares) / 2, 0)
        state["is_defined"][step] = is_defined
        if step + 1 < STAGES:
            draws, weights = _weighted(state, step + 1)
            centre, effective = weights @ draws, 1 / (weights @ weights)
            spread, share = (draws - centre).T * weights @ (draws - centre), effective / (effective + PRIOR_DRAWS)
            state["centres"][step + 1] = centre
            state["covariances"][step + 1] = share * spread + (1 - share) * state["covariances"][step]
            state = self._propose(state, step + 1)
        return dict(state)

    def result(self, state: Arrays) -> WeightedDraws:
        draws, weights = _weighted(state, STAGES)
        return WeightedDraws(self.initial + draws * self.scales, weights)

    def _propose(self, state: Arrays, stage: int) -> Arrays:
        # Unlike `default_rng`, this generator gives the same numbers in every version of NumPy.
        random = np.random.RandomState([self.seed % 2**32, self.seed >> 32, stage])
        normal = random.standard_normal((self.draws, len(self.parameters)))
        radii = np.sqrt(PROPOSAL_FREEDOM / random.chisquare(PROPOSAL_FREEDOM, (self.draws, 1)))
        factor = np.linalg.cholesky(state["covariances"][stage])
        state["draws"][stage] = state["centres"][stage] + radii * normal @ factor.T
        return {**state, "points": self.initial + state["draws"][stage] * self.scales}


def _weighted(state: Arrays, stages: int) -> WeightedDraws:
    """Returns the draws of the first stages, with their importance weights."""
    draws, is_defined = np.concatenate(state["draws"][:stages]), state["is_defined"][:stages].ravel() > 0
    if not is_defined.any():
        raise ComputationError("the curve is undefined around its estimate; transform bounded parameters, as with exp")
    proposals = []
    for centre, covariance in zip(state["centres"][:stages], state["covariances"][:stages], strict=True):
        factor = np.linalg.cholesky(covariance)
        distances = np.square(np.linalg.solve(factor, (draws - centre).T)).sum(axis=0)
        decay = (PROPOSAL_FREEDOM + len(centre)) / 2 * np.log1p(distances / PROPOSAL_FREEDOM)
        proposals.append(-decay - np.log(np.diag(factor)).sum())
    log_weights = np.where(is_defined, state["log_density"][:stages].ravel() - np.logaddexp.reduce(proposals), -np.inf)
    weights = np.exp(log_weights - log_weights.max())
    return WeightedDraws(draws, weights / weights.sum())
