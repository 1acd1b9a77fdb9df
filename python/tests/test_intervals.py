"""Confidence intervals for curves, against SciPy and against numerical integration."""

import math
import subprocess

import interval_coverage
import numpy as np
import pytest
from interval_coverage import START, Pooled, diabetes_by_age, dose_responses, hill
from scipy import optimize, stats

import starling
from harness.marks import NIGHTLY
from starling.intervals import CurveFit, FiducialSampling, confidence_intervals
from starling.intervals.inference import student_quantile
from starling.sums import ComputationError, Federation, Simulation, Site

SITES = dose_responses(5, 0)


def ends(result):
    return np.array([list(result.lower.values()), list(result.upper.values())])


def in_process(sites, curve=hill, start=START, **keywords):
    return confidence_intervals(Simulation(sites, in_process=True), curve, start, **keywords)


@pytest.mark.parametrize("freedom", [1, 2, 7, 431, 10**6])
def test_student_quantiles_match_scipy(freedom):
    for probability in (0.6, 0.975, 0.9995):
        assert student_quantile(probability, freedom) == pytest.approx(stats.t.ppf(probability, freedom), rel=1e-6)


@pytest.mark.parametrize("unit", [1, 1e-9])
def test_wald_intervals_match_scipy_in_any_unit(unit):
    pooled = Pooled(SITES)
    estimate, covariance = optimize.curve_fit(hill, pooled.x[:, 0], pooled.y, list(START.values()), ftol=1e-14)
    margin = stats.t.ppf(0.95, 33) * np.sqrt(np.diag(covariance))
    found = in_process([(x * unit, y) for x, y in SITES], start={**START, "ec50": unit}, level=0.9)
    np.testing.assert_allclose(ends(found) / [1, unit, 1], [estimate - margin, estimate + margin], rtol=1e-4)
    assert found.rows == 36 and "90 % wald interval" in str(found)


def test_fiducial_intervals_match_numerical_integration():
    x = np.linspace(0.5, 3, 6)
    y = np.exp(-x) + np.array([0.2, -0.15, 0.1, -0.2, 0.15, -0.05])
    rates = np.linspace(-2, 30, 200_000)[:, None]
    derivatives, residuals = -x * np.exp(-rates * x), y - np.exp(-rates * x)
    squares = (residuals**2).sum(1)
    density = squares**-3 * np.sqrt((derivatives**2).sum(1) * squares - (derivatives * residuals).sum(1) ** 2)
    expected = np.interp([0.025, 0.975], density.cumsum() / density.sum(), rates[:, 0])
    sites = [(x[:, None], y)]
    found = in_process(sites, lambda x, rate: np.exp(-rate * x), {"rate": 2}, method="fiducial", draws=10_000)
    np.testing.assert_allclose(ends(found)[:, 0], expected, rtol=0.03)
    assert found.upper["rate"] - found.estimate["rate"] > 1.5 * (found.estimate["rate"] - found.lower["rate"])


def test_linear_intervals_match_least_squares_on_the_diabetes_table():
    assert interval_coverage.distance_from_least_squares("wald") < 0.01
    assert interval_coverage.distance_from_least_squares("fiducial") < 10


def test_a_curve_that_does_not_broadcast_gives_the_same_intervals():
    def scalar(dose, top, ec50, slope):
        return top / (1 + math.pow(ec50, slope) / dose**slope)

    np.testing.assert_allclose(ends(in_process(SITES, scalar)), ends(in_process(SITES)), rtol=1e-6)


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"curve": lambda x, top, ec50, slope: hill(x, top, ec50, 1)}, "does not determine `slope`"),
        ({"curve": lambda x, top: top * x}, "fails on test inputs"),
        ({"start": {**START, "ec50": -1, "slope": 0.5}}, "at `start`, the curve is undefined"),
        ({"iterations": 2}, "not converged after 2 rounds"),
        ({"level": 95}, "expected a probability"),
        ({"method": "fiducial", "draws": 100, "level": 0.999}, "draws are effective"),
        ({"sites": [*SITES, (SITES[0][0][:8], SITES[0][1][:8])]}, "`site-4`: this site has fewer than 9 rows"),
        ({"sites": [(x, hill(x[:, 0], 100, 3, 1)) for x, _ in SITES]}, "residuals are zero"),
        ({"sites": [Site(*SITES[0], allow=[CurveFit], model=lambda x, *p: hill(10 * x, *p))]}, "curve differs"),
        (
            {"sites": [Site(*site, allow=[CurveFit], model=hill) for site in SITES], "method": "fiducial"},
            "does not allow the computation `fiducial-sampling`",
        ),
    ],
)
def test_a_problem_is_named(keywords, message):
    with pytest.raises(ComputationError, match=message):
        in_process(**{"sites": SITES, **keywords})


def test_starting_values_are_matched_by_name():
    assert in_process(SITES, start=dict(reversed(START.items()))) == in_process(SITES)
    with pytest.raises(ComputationError, match="the curve takes top, ec50, slope"):
        in_process(SITES, start={"ec50": 1, "maximum": 80, "slope": 1})


@pytest.mark.parametrize(
    ("policy", "message"),
    [({"rows_per_parameter": 50}, "fewer than 100 rows"), ({"min_records": 20}, "except in fewer than 20 rows")],
)
def test_the_policy_of_a_worker_applies_to_a_curve(policy, message, on_path, capfd):
    def line(x, intercept, slope):
        return intercept + slope * x

    site = Site((np.arange(60) < 8)[:, None], np.sin(np.arange(60)), model=line, allow=[CurveFit])
    with starling.LocalFederation() as local:
        names = [local.add_worker(site, config={"policy": policy})]
        federation = Federation(local, names, settings={"cohort": {"timeout_s": 100}}, timeout=200)
        with pytest.raises(starling.StarlingError, match="needs every site"):
            confidence_intervals(federation, line, {"intercept": 1, "slope": 1}, columns=1)
        assert message in capfd.readouterr().err


def test_a_masked_federation_equals_the_pooled_computation(program, on_path):
    def growth(bmi, baseline, rate):
        return baseline * np.exp(rate * (bmi - 25))

    sites = [(x[:, 2:3], y) for x, y in diabetes_by_age()]
    arguments = {"curve": growth, "start": {"baseline": 100, "rate": 0.1}, "columns": 1, "iterations": 7, "draws": 300}
    secret = subprocess.check_output([program, "worker", "secret"], text=True).strip()
    config = {"secure": {"secret": secret}, "policy": {"min_records": 20}}
    with starling.LocalFederation() as local:
        allowed = [CurveFit, FiducialSampling]
        names = [local.add_worker(Site(x, y, model=growth, allow=allowed), config=config) for x, y in sites]
        federation = Federation(local, names, settings={"secure": {}}, timeout=200)
        real = confidence_intervals(federation, method="fiducial", **arguments)
    pooled = confidence_intervals(Pooled(sites), method="fiducial", **arguments)
    np.testing.assert_allclose(ends(real), ends(pooled), rtol=1e-7)
    wald = confidence_intervals(sites, **arguments)  # In the simulator.
    np.testing.assert_allclose(ends(wald), ends(confidence_intervals(Pooled(sites), **arguments)), rtol=1e-7)


@NIGHTLY
@pytest.mark.parametrize("method", interval_coverage.METHODS)
@pytest.mark.parametrize("noise", interval_coverage.NOISES)
def test_intervals_cover_92_to_98_percent(noise, method):
    percentages, _ = interval_coverage.coverage(noise, method, 500)
    assert ((percentages >= 92) & (percentages <= 98)).all()
