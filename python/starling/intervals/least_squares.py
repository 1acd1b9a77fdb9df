"""Nonlinear least squares over sites, by the Levenberg-Marquardt method."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from starling.intervals import constant_variance, sandwich, trust_region
from starling.intervals.curve import (
    CurveComputation,
    has_pole,
    probe_values_nearby,
    require_rowwise,
    require_same_curve,
    units_for,
)
from starling.sums.computation import Array, Arrays, ComputationError, Rows, Sum, require_count

# Without `robust`, each round tries these multiples of the damping.
DAMPING_FACTORS = np.array([1e-6, 0.03, 1.0, 30.0])
# The fit has converged when a Gauss-Newton step would move the estimate by less than this many standard errors.
TOLERANCE = 1e-4
# Below this eigenvalue, the correlation matrix of the derivatives counts as singular.
SINGULAR = 1e-12
# A smaller residual sum of squares is lost in the rounding of the sums.
SMALLEST_SQUARES = 1e-18
# A site reports responses that differ from the curve by this factor, and by this many standard errors.
MISFIT_FACTOR, MISFIT_ERRORS = 3.0, 8.0
# It ignores a difference below this share of the pooled responses' size, as at a detection limit.
MISFIT_SHARE = 0.1
# The first round evaluates `start` in each of these units, because the size of the sums is not known yet.
FIRST_UNITS = 2.0 ** (10 * np.arange(trust_region.POINTS))


class _Fit(NamedTuple):
    estimate: Array
    covariance: Array
    rows: int
    sigma: float


class LeastSquaresFit(_Fit):
    """The estimate with its covariance under constant variance, and the correction for a variance that differs.

    The correction is not an element of the tuple, which callers unpack into four values.
    """

    correction: sandwich.Sandwich | None = None
    # This is false unless the fit has tested it.
    variance_differs = False


@dataclass(frozen=True, kw_only=True)
class CurveFit(CurveComputation[LeastSquaresFit]):
    """The computation that fits a curve by least squares. `confidence_intervals` runs it.

    A site needs three rows for each parameter, and passes its copy of the curve as `model`. After the fit, one more
    round sums the squared residuals by their influence on each parameter, for the sandwich standard errors.

    Attributes:
        iterations: The largest number of rounds of the fit.
        robust: Whether the fit takes that round, uses a trust region and rescales large sums.
        test_variance: Whether that round also has the sums that test for constant variance.
        nearby_probe: The curve's values at inputs near the starting values, which each site compares with its own.

    Example:
        >>> import numpy as np
        >>> from starling.intervals import CurveFit
        >>> from starling.sums import Site
        >>> def curve(dose, top, ec50):
        ...     return top * dose / (ec50 + dose)
        >>> site = Site(np.arange(9.0)[:, None], np.sqrt(np.arange(9.0)), model=curve, allow=[CurveFit])
    """

    name: ClassVar[str] = "curve-fit"
    _former_values: ClassVar[Mapping[str, Any]] = {"robust": False, "test_variance": False, "nearby_probe": ()}

    iterations: int = 40
    robust: bool = True
    test_variance: bool = False
    nearby_probe: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        require_count("iterations", self.iterations, most=1000)

    def check(self, rows: Rows) -> None:
        super().check(rows)
        require_rowwise(rows.model, rows.x, self.initial, self.scales)
        if self.nearby_probe:
            require_same_curve(probe_values_nearby(rows.model, len(self.columns), self.initial), self.nearby_probe)

    def steps(self) -> int:
        return self.iterations + self.robust

    def declare(self) -> dict[str, Sum]:
        return self._declare(self._points) | self._final_sums()

    @property
    def _points(self) -> int:
        return trust_region.POINTS if self.robust else len(DAMPING_FACTORS)

    def _final_sums(self) -> dict[str, Sum]:
        if not self.robust:
            return {}
        sums = {
            "sandwich": sandwich.declare(len(self.parameters)),
            "misfits": Sum((), "once, whether the responses are on another scale than the fitted curve"),
            "poles": Sum((), "once, whether the fitted curve has a pole between the inputs"),
        }
        if self.test_variance:
            sums["variance_test"] = constant_variance.declare(len(self.parameters))
        return sums

    def start(self) -> Arrays:
        size = len(self.parameters) + 1
        steps = np.zeros((len(trust_region.RADIUS_FACTORS), size - 1))
        trusted = {"steps": steps, "units": np.tile(FIRST_UNITS[:, None], size)}
        return {
            "points": np.tile(np.array(self.initial, np.float64), (self._points, 1)),
            "estimate": np.array(self.initial, np.float64),
            "gram": np.zeros((size, size)),
            **(trusted if self.robust else {"damping": np.array(0.01)}),
            "rows": np.zeros(()),
            "converged": np.zeros(()),
            **({"finished": np.zeros(())} if self.robust else {}),
            **{name: np.zeros(one.shape) for name, one in self._final_sums().items()},
        }

    def _units(self, state: Arrays) -> ArrayLike:
        return state.get("units", 1.0)

    def local_sums(self, state: Arrays, rows: Rows, step: int) -> dict[str, ArrayLike]:
        if not state["converged"]:
            return super().local_sums(state, rows, step)
        with np.errstate(all="ignore"):
            stacked = self._linearise(rows, state["estimate"][None])[0]
        correlations, _, norms = _standardise(state["gram"])
        sigma = np.sqrt(state["gram"][-1, -1] / (state["rows"] - len(norms)))
        influence = sandwich.influence(stacked[:-1].T / norms, stacked[-1] / sigma, correlations)
        sums: dict[str, ArrayLike] = {"rows": len(rows.x), "sandwich": sandwich.local_sums(influence)}
        size = _response_size(correlations, state["estimate"] * norms / self.scales, state["rows"])
        least_offset = max(sigma / 2, MISFIT_SHARE * size)
        sums["misfits"] = is_misfit = _is_on_another_scale(np.asarray(rows.y, np.float64), stacked[-1], least_offset)
        if is_misfit:
            print(f"note: the responses of site `{self.sites[rows.site]}` are far from the curve", file=sys.stderr)
        sums["poles"] = has_pole(rows, state["estimate"])
        if self.test_variance:
            sums["variance_test"] = constant_variance.local_sums(influence)
        return sums

    def update(self, state: Arrays, totals: Arrays, step: int) -> dict[str, ArrayLike]:
        if state["converged"]:
            if totals["rows"] != state["rows"]:
                raise ComputationError("the number of rows has changed since the curve was fitted; start again")
            return {"finished": True, **{name: totals[name] for name in self._final_sums()}}
        changes = self._trusted_step(state, totals) if self.robust else self._damped_step(state, totals, step)
        if "gram" not in changes:
            return {**changes, "finished": step + 1 >= self.iterations}
        gram = changes["gram"]
        correlations, gradient, _ = _standardise(gram)
        explained = gradient @ np.linalg.pinv(correlations, SINGULAR, hermitian=True) @ gradient
        variance = gram[-1, -1] / (totals["rows"] - len(gradient))
        is_exact = gram[-1, -1] < SMALLEST_SQUARES
        converged = explained <= TOLERANCE**2 * variance or is_exact
        is_degenerate = is_exact or np.linalg.eigh(correlations)[0][0] < SINGULAR
        # A fit that `result` will refuse needs no further sums.
        finished = is_degenerate if converged else step + 1 >= self.iterations
        return {
            **changes,
            "rows": totals["rows"],
            "converged": converged,
            **({"finished": finished} if self.robust else {}),
        }

    def _trusted_step(self, state: Arrays, totals: Arrays) -> Arrays:
        """Accepts one of the round's points or none, and proposes the next ones."""
        units, is_defined = state["units"], totals["undefined"] == 0
        grams = self._gram_matrices(totals) * units[:, :, None] * units[:, None, :]
        estimate, gram = state["estimate"], state["gram"]
        if not state["rows"]:
            if not is_defined.any():
                raise ComputationError(
                    "at `start`, the curve is undefined for some rows, or its residuals or derivatives exceed 1e30; "
                    "choose other starting values"
                )
            gram = grams[is_defined.argmax()]
            if not is_defined[0]:  # A common unit rounds small derivatives away, so the round is repeated.
                return {"units": np.broadcast_to(units_for(np.diag(gram)), units.shape)}
            radius = trust_region.FIRST_RADIUS * np.sqrt(gram[-1, -1])
        else:
            correlations, gradient, _ = _standardise(gram)
            decreases = np.where(is_defined, gram[-1, -1] - grams[:, -1, -1], -np.inf)
            best, radius = trust_region.choose(correlations, gradient, state["steps"], decreases)
            if best is not None:
                estimate, gram = state["points"][best], grams[best]
        correlations, gradient, norms = _standardise(gram)
        steps = trust_region.propose(correlations, gradient, max(radius, SMALLEST_SQUARES))
        return {
            "points": trust_region.points(estimate, steps / norms * self.scales),
            "estimate": estimate,
            "gram": gram,
            "steps": steps,
            "units": np.broadcast_to(units_for(np.diag(gram)), units.shape),
        }

    def _damped_step(self, state: Arrays, totals: Arrays, step: int) -> Arrays:
        """Like `_trusted_step`, but accepts any decrease. It serves the fits of early model files."""
        grams = self._gram_matrices(totals)
        squares = np.where(totals["undefined"] > 0, np.inf, grams[:, -1, -1])
        best, estimate, gram, damping = int(squares.argmin()), state["estimate"], state["gram"], state["damping"]
        if step == 0:
            if totals["undefined"][0]:
                raise ComputationError(
                    "at `start`, the curve is undefined for some rows, or its residuals or derivatives are huge; "
                    "choose other starting values, or larger units for the target"
                )
            gram = grams[0]
        elif squares[best] < gram[-1, -1]:
            estimate, gram = state["points"][best], grams[best]
            damping = np.maximum(damping * DAMPING_FACTORS[best], 1e-8)
        else:
            damping = np.minimum(damping * 1e3, 1e12)
        correlations, gradient, norms = _standardise(gram)
        identity = np.eye(len(estimate))
        moves = [np.linalg.solve(correlations + damping * factor * identity, gradient) for factor in DAMPING_FACTORS]
        points = estimate + np.array(moves) / norms * self.scales
        return {"points": points, "estimate": estimate, "gram": gram, "damping": damping}

    def is_finished(self, state: Arrays) -> bool:
        return bool(state["finished" if self.robust else "converged"])

    def result(self, state: Arrays) -> LeastSquaresFit:
        gram, rows = state["gram"], int(state["rows"])
        if not rows:
            raise ComputationError("the fit has not converged, as large values need more rounds; raise `iterations`")
        if gram[-1, -1] < SMALLEST_SQUARES:
            raise ComputationError("the residuals are zero or below 1e-9; if the target is tiny, use smaller units")
        correlations, _, norms = _standardise(gram)
        values, vectors = np.linalg.eigh(correlations)
        if values[0] < SINGULAR:
            raise ComputationError(
                f"the data does not determine `{self.parameters[int(np.abs(vectors[:, 0]).argmax())]}` at the point "
                "that the fit has reached; choose starting values closer to the answer, or remove that parameter"
            )
        if not state["converged"]:
            raise ComputationError(
                f"the fit has not converged after {self.iterations} rounds; choose better starting values, raise "
                "`iterations`, or remove a parameter that the data barely determines; a kink can also prevent "
                "convergence if it lies on an input, as the knot of a broken stick may, so fix the knot or smooth it"
            )
        variance, units = gram[-1, -1] / (rows - len(norms)), np.divide(self.scales, norms)
        covariance = variance * (vectors / values) @ vectors.T * np.outer(units, units)
        fit = LeastSquaresFit(state["estimate"], covariance, rows, float(np.sqrt(variance)))
        if self.robust:
            fit.correction = sandwich.from_totals(state["sandwich"], rows)
            fit.variance_differs = self.test_variance and constant_variance.is_rejected(state["variance_test"], rows)
            if state["poles"]:
                warnings.warn(
                    "the fitted curve has a pole between a site's inputs, so the fit has probably reached "
                    "a wrong local minimum; choose starting values closer to the answer",
                    stacklevel=2,
                )
            if state["misfits"]:
                warnings.warn(
                    f"a site's responses differ from the fitted curve by a factor of {MISFIT_FACTOR:g} or more, so it "
                    "may use other units, or the curve may not suit it; that site has logged this, so ask the owners",
                    stacklevel=2,
                )
        return fit


def _response_size(correlations: Array, estimate: Array, rows: Array) -> float:
    """Returns a low estimate of the root mean square of the pooled fitted values, which no sum contains.

    It is the smallest change of the linearised curve when one parameter becomes zero and the others are refitted.
    That is a lower bound if the curve is linear in any parameter. `estimate` is for columns of `J` with unit length.
    """
    return float((np.abs(estimate) / np.sqrt(np.diag(np.linalg.inv(correlations)) * rows)).min())


def _is_on_another_scale(y: Array, residuals: Array, least_offset: float) -> bool:
    """Returns whether a site's responses and fitted values differ by a large factor, and not by chance.

    It compares their means, and their slope through the origin. Other units make the residuals proportional to the
    curve, and their spread then hides the difference of the means.
    """
    fitted = y - residuals
    for pattern in (np.ones(len(y)), fitted):
        if not pattern.any():
            continue
        pattern = pattern / np.sqrt(np.mean(pattern**2))
        small, large = sorted([abs(np.mean(y * pattern)), abs(np.mean(fitted * pattern))])
        offset = np.mean(residuals * pattern)
        error = np.sqrt(np.mean((residuals - offset * pattern) ** 2) / len(y))
        if large >= MISFIT_FACTOR * small and abs(offset) > max(MISFIT_ERRORS * error, least_offset):
            return True
    return False


def _standardise(gram: Array) -> tuple[Array, Array, Array]:
    """Returns `J'J` and `J'r` for columns of `J` with unit length, and the original lengths."""
    norms = np.sqrt(np.diag(gram)[:-1])
    norms[norms == 0] = 1
    return gram[:-1, :-1] / np.outer(norms, norms), gram[:-1, -1] / norms, norms
