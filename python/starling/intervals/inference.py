"""`confidence_intervals`, which runs the fit and the sampling and turns their results into intervals."""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, Literal

import numpy as np

from starling.intervals.curve import (
    LARGEST_SUM,
    Curve,
    probe_inputs,
    probe_values,
    probe_values_nearby,
    require_rowwise,
    units_for,
)
from starling.intervals.fiducial import FiducialSampling, WeightedDraws
from starling.intervals.least_squares import CurveFit
from starling.sums import ComputationError, Sites, as_sites
from starling.sums.computation import Array, require_count
from starling.sums.tables import Columns

Method = Literal["wald", "fiducial"]
Variance = Literal["robust", "constant"]
# The effective number of draws that must lie beyond each end of a fiducial interval.
TAIL_DRAWS = 5
# Standard errors that differ by less than this factor give no warning, even if the noise varies.
NEGLIGIBLE_FACTOR = 1.1
QUADRATURE = np.polynomial.legendre.leggauss(32)


@dataclass(frozen=True)
class Intervals:
    """The fitted parameters of a curve, with their confidence intervals. Printing it gives a table.

    Attributes:
        estimate: The least-squares estimate of each parameter, by name.
        lower: The lower end of each interval.
        upper: The upper end of each interval.
        level: The confidence level.
        method: `"wald"` or `"fiducial"`.
        rows: The number of rows at all sites.
        sigma: The residual standard deviation, pooled over all rows.
        effective_draws: For fiducial intervals, the effective sample size of the weighted draws.
        variance: `"robust"` if the intervals allow for noise that differs between rows, and otherwise `"constant"`.

    Example:
        >>> result = confidence_intervals(sites, curve, {"top": 80, "ec50": 1})  # doctest: +SKIP
        >>> result.lower["ec50"], result.upper["ec50"]  # doctest: +SKIP
    """

    estimate: dict[str, float]
    lower: dict[str, float]
    upper: dict[str, float]
    level: float
    method: Method
    rows: int
    sigma: float
    effective_draws: float | None
    variance: Variance = "robust"

    def __str__(self) -> str:
        width = max(map(len, ["parameter", *self.estimate]))
        lines = [f"{'parameter':<{width}}  {'estimate':>10}  {100 * self.level:g} % {self.method} interval"]
        for name, value in self.estimate.items():
            lines.append(f"{name:<{width}}  {value:>10.4g}  {self.lower[name]:.4g} to {self.upper[name]:.4g}")
        return "\n".join(lines)


def confidence_intervals(
    sites: Sites,
    curve: Curve,
    start: Mapping[str, float],
    *,
    columns: Columns | None = None,
    method: Method = "wald",
    variance: Variance = "robust",
    level: float = 0.95,
    iterations: int = 40,
    draws: int = 1000,
    seed: int = 0,
    min_count: int = 5,
) -> Intervals:
    """Fits `y = curve(x, ...) + error` to the rows of all sites, and gives an interval for each parameter.

    The errors must be independent, with mean zero. By default, their variance may differ between rows and sites. The
    fit finds a local minimum near `start`. Residuals stay at their site.

    Args:
        sites: A `Federation`, a `Simulation`, or a list with a pair `(x, y)` for each site.
        curve: A smooth function `curve(x, *parameters)` that returns a NumPy array with the mean of each row. `x` is a
            vector if there is one column, and otherwise has a row for each record. Real sites pass their own copy to
            `Site`, and compare it with this one at a few fixed inputs. A row's value must not depend on other rows.
        start: The starting value of each parameter by the name of the curve's argument, or under other names in the
            arguments' order. Its magnitude sets the step of numerical derivatives, and zero counts as 1.
        columns: The names of the columns of `x`, or their number. A `Federation` requires it.
        method: `"wald"` linearises the curve at the estimate. `"fiducial"` follows its curvature and gives asymmetric
            intervals. It takes a second run, which reveals more about the rows.
        variance: `"robust"` uses sandwich standard errors with a small-sample correction. `"constant"` assumes normal
            errors with one variance, which gives narrower intervals from few rows. It warns if the residuals
            contradict that assumption.
        level: The confidence level.
        iterations: The largest number of rounds of the fit.
        draws: For `"fiducial"`, the number of parameter vectors in each of three rounds.
        seed: For `"fiducial"`, the seed of the draws.
        min_count: The fewest rows that a site may have.

    Returns:
        The estimates and their intervals.

    Raises:
        ComputationError: If a site cannot take part, the fit does not converge, the data does not determine a
            parameter, or too few draws are effective.

    Example:
        >>> import numpy as np
        >>> from starling.intervals import confidence_intervals
        >>> from starling.sums import Simulation
        >>> def curve(dose, top, ec50):
        ...     return top * dose / (ec50 + dose)
        >>> doses = [np.linspace(0.1, 2, 20), np.linspace(2, 30, 30)]
        >>> data = [(x[:, None], curve(x, 100, 3) + np.sin(40 * x)) for x in doses]
        >>> result = confidence_intervals(Simulation(data, in_process=True), curve, {"top": 50, "ec50": 1})
        >>> result.lower["ec50"] < 3 < result.upper["ec50"]
        True
    """
    if method not in ("wald", "fiducial"):
        raise ComputationError(f"`method` is {method!r}; expected 'wald' or 'fiducial'")
    if variance not in ("robust", "constant"):
        raise ComputationError(f"`variance` is {variance!r}; expected 'robust' or 'constant'")
    if not 0 < level < 1:
        raise ComputationError(f"`level` is {level!r}; expected a probability such as 0.95")
    if not isinstance(start, Mapping) or not start or not all(map(math.isfinite, start.values())):
        raise ComputationError(f"`start` is {start!r}; expected a finite value for each parameter, as in {{'top': 1}}")
    require_count("draws", draws, least=100)
    require_count("seed", seed, least=0)
    runner = as_sites(sites)
    names, column_names = _in_argument_order(curve, tuple(start)), runner.column_names(columns)

    def settings(initial: Array, scales: Array) -> dict[str, Any]:
        try:
            probe = probe_values(curve, len(column_names), initial, scales)
        except Exception as error:
            raise ComputationError(
                f"`curve(x, {', '.join(names)})` fails on test inputs: {error}; it must accept a NumPy array of any "
                "numbers, and may return NaN where it is undefined"
            ) from error
        # These inputs start at zero, so a curve that depends on the first input is left to each site's check.
        require_rowwise(curve, np.maximum(probe_inputs(len(column_names)), 0), initial, scales)
        values = {"initial": tuple(initial.tolist()), "scales": tuple(scales.tolist()), "probe": probe}
        return {"columns": column_names, "min_count": min_count, "parameters": names, **values}

    initial = np.array([start[name] for name in names], np.float64)
    scales = np.where(initial == 0, 1.0, np.abs(initial))
    fitting = CurveFit(
        **settings(initial, scales),
        iterations=iterations,
        test_variance=variance == "constant",
        nearby_probe=probe_values_nearby(curve, len(column_names), initial),
    )
    fit = runner.run(fitting, model=curve)
    errors, effective = np.sqrt(np.diag(fit.covariance)), None
    quantile = student_quantile((1 + level) / 2, fit.rows - len(names))
    if method == "wald":
        margin = quantile * errors
        lower, upper = fit.estimate - margin, fit.estimate + margin
    else:
        correlations = tuple(map(tuple, (fit.covariance / np.outer(errors, errors)).tolist()))
        squares = fit.sigma**2 * fit.rows
        # The unit stays 1 while distant draws have room.
        unit = float(units_for(squares)) if squares > 1e-4 * LARGEST_SUM else 1.0
        sampling = FiducialSampling(
            **settings(fit.estimate, errors), covariance=correlations, rows=fit.rows, draws=draws, seed=seed, unit=unit
        )
        lower, upper, effective = _fiducial_limits(runner.run(sampling, model=curve), level)
    assert fit.correction is not None  # Only fits in early model files lack it.
    if variance == "robust":
        quantiles = [student_quantile((1 + level) / 2, freedom) for freedom in fit.correction.freedom]
        stretch = fit.correction.ratios * quantiles / quantile
        lower, upper = (fit.estimate + stretch * (end - fit.estimate) for end in (lower, upper))
    elif fit.variance_differs:
        _warn_of_other_errors(fit.correction.ratios, names)
    estimates, lowers, uppers = (dict(zip(names, one.tolist(), strict=True)) for one in (fit.estimate, lower, upper))
    return Intervals(estimates, lowers, uppers, level, method, fit.rows, fit.sigma, effective, variance)


def _warn_of_other_errors(ratios: Array, names: tuple[str, ...]) -> None:
    findings = [
        f"{ratio:.2f} times the assumed one for `{name}`"
        for name, ratio in zip(names, ratios, strict=True)
        if not 1 / NEGLIGIBLE_FACTOR <= ratio <= NEGLIGIBLE_FACTOR
    ]
    if findings:
        warnings.warn(
            "the noise differs between rows or sites, so these intervals do not have their confidence level; the "
            f"sandwich standard error is {' and '.join(findings)}; leave out `variance='constant'`",
            stacklevel=3,
        )


def _in_argument_order(curve: Curve, names: tuple[str, ...]) -> tuple[str, ...]:
    """Orders the parameters as the curve takes them, because they are passed by position."""
    try:
        declared = list(inspect.signature(curve).parameters.values())
    except (TypeError, ValueError):  # A compiled function may have no signature.
        return names
    arguments = [one.name for one in declared[1:] if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    if set(names) == set(arguments[: len(names)]):
        return tuple(arguments[: len(names)])
    if any(name in arguments and arguments.index(name) != at for at, name in enumerate(names)):
        raise ComputationError(
            f"`start` names {', '.join(names)}, but the curve takes {', '.join(arguments)}; use the curve's names, and "
            "move any fixed arguments to the end"
        )
    return names


def _fiducial_limits(sample: WeightedDraws, level: float) -> tuple[Array, Array, float]:
    """Returns the weighted quantiles of each parameter, and the effective sample size."""
    effective, tail = 1 / float(sample.weights @ sample.weights), (1 - level) / 2
    if effective * tail < TAIL_DRAWS:
        raise ComputationError(
            f"only {effective:.0f} draws are effective, but the level {level} needs {TAIL_DRAWS / tail:.0f}; raise "
            "`draws`, or put skewed parameters on a logarithmic scale"
        )
    limits = []
    for values in sample.draws.T:
        order = values.argsort()
        weights = sample.weights[order]
        limits.append(np.interp([tail, 1 - tail], weights.cumsum() - weights / 2, values[order]))
    lower, upper = np.array(limits).T
    return lower, upper, effective


def student_quantile(probability: float, freedom: float) -> float:
    """Returns a quantile above the median of Student's distribution, without SciPy."""
    # With t = sqrt(freedom) tan(angle), the density of the angle is proportional to cos(angle)^(freedom - 1).
    constant = math.exp(math.lgamma((freedom + 1) / 2) - math.lgamma(freedom / 2)) / math.sqrt(math.pi)
    nodes, weights = QUADRATURE
    angle = math.atan(NormalDist().inv_cdf(probability) / math.sqrt(freedom))
    for _ in range(100):  # The distribution function is concave here, so Newton's method converges from below.
        mass = constant * angle / 2 * float(weights @ np.cos(angle * (nodes + 1) / 2) ** (freedom - 1))
        step = (probability - 0.5 - mass) / (constant * math.cos(angle) ** (freedom - 1))
        angle += step
        if abs(step) <= 1e-12 * angle:
            break
    return math.sqrt(freedom) * math.tan(angle)
