"""Every run-file key has an observable effect or is reported, in every kind of run and on every target.

The nightly tier tries every case in every scenario. Other runs try the privacy keys in the simulator.
"""

import json
import os
import re
import zlib
from collections import Counter

import pytest

from harness.marks import NIGHTLY
from harness.paths import ROOT
from run_keys.cases import CASES
from run_keys.exceptions import is_excepted
from run_keys.scenarios import KINDS, SUPPORTED, TARGETS, Bench, is_repeatable, observe, run_file
from run_keys.schema import all_keys, keys_set_by, standard_path

SCENARIOS = [(kind, target) for target in TARGETS for kind in KINDS if target in SUPPORTED[kind]]
EFFECT, REPORTED, EXCEPTED = "has an effect", "is reported", "is a listed exception"
# A larger group would keep one process busy after the others have finished.
LARGEST_GROUP = 15


@pytest.fixture(scope="module")
def bench(program, tmp_path_factory):
    with Bench(tmp_path_factory.mktemp("keys"), program) as bench:
        yield bench


def is_routine(kind, target):
    """Outside the nightly tier, keys are tried in simulations of built-in models."""
    return os.getenv("STARLING_NIGHTLY") == "1" or (target == "simulator" and kind != "custom")


def is_privacy_key(case):
    return case.key.split(".")[0] in ("privacy", "secure")


def verdict(bench, case, kind, target):
    """Returns what setting the key does."""
    before, after = run_file(kind, case.given), run_file(kind, case.given, {case.key: case.value}, case.also)
    error, unused = bench.check(target, after)
    if error:
        return EFFECT if case.fails and not bench.check(target, before)[0] else REPORTED
    is_reported = any(f"{case.key}.".startswith(f"{key}.") for key in unused)
    if f"{kind}-{target}" in case.shown_in:
        return REPORTED if is_reported else EFFECT
    if is_reported and target != "simulator":
        return REPORTED
    old, new = bench.run(target, before), bench.run(target, after)
    if new.error and not old.error:
        return EFFECT if case.fails else REPORTED
    differs = observe(target, before, old) != observe(target, after, new)
    if is_reported:
        return "is reported as unused, but has an effect" if differs else REPORTED
    if differs:
        return EFFECT
    if f"{standard_path(case.key)}: has no effect" in new.messages:
        return REPORTED
    if is_excepted(case, kind, target):
        return EXCEPTED
    if new.error:
        return f"passes `run check`, but neither file runs: {new.error}"
    if not is_repeatable(target, after) and not bench.check("simulator", after)[0]:
        # The real run has finished, but only the simulator can repeat its noise and its order of arrival.
        return verdict(bench, case, kind, "simulator")
    return "has no effect and is not reported"


def test_every_key_of_the_schema_has_a_case():
    other_kinds = "glm cox kaplan-meier cumulative-incidence trees thresholds meta-analysis validate evaluate"
    assert [str(case) for case in CASES if not keys_set_by(case)] == []
    assert all_keys().difference(*map(keys_set_by, CASES)) == {
        # These select trials, which the next test covers.
        ("", None, "sweep"),
        ("Simulation", None, "clients"),
        ("Simulation", None, "seeds"),
        # `run submit --code` sets this. test_code_delivery.py covers it.
        ("ModelSpec", "external", "code"),
        # Negotiation sets this, and only `predict` reads it. test_first_models.py covers it.
        ("Schema", None, "spellings"),
        # These kinds need a second analysis. test_declarations.py covers them.
        *(("AnalysisSettings", kind, "where") for kind in ("validate", "meta-analysis")),
        # Every kind reads this key in one place, and test_paper.py covers it.
        *(("AnalysisSettings", kind, "quantile_groups") for kind in other_kinds.split()),
        # These are not part of the run. test_peer_networks.py covers them.
        *(("MemberEntry", None, key) for key in ("name", "role", "fingerprint", "address")),
    }


def test_the_keys_of_a_sweep_select_trials_or_are_refused(bench):
    keys = {"simulation.clients": 3, "simulation.seeds": [1, 2], "sweep.rounds": [1, 2]}
    trials = bench.simulate_sweep(run_file("training", keys))
    assert len({trial["model_digest"] for trial in trials}) == 4
    assert {trial["clients"] for trial in trials} == {3}
    for key, value in keys.items():
        for target in "coordinator", "relay", "peer":
            assert "only for `starling simulate`" in bench.check(target, run_file("training", {key: value}))[0]


def test_cases_name_their_tests_once():
    """A second case with the same files would try the scenarios that the first one excuses."""
    files = Counter(repr((case.key, case.given, case.also)) for case in CASES if case.shown_in)
    assert [case for case, count in files.items() if count > 1] == []
    assert [str(case) for case in CASES if bool(case.shown_in) != bool(case.shown_by)] == []


def test_the_tests_that_cases_refer_to_exist():
    for file, name in {tuple(test.split("::")) for case in CASES for test in case.shown_by.split()}:
        source = (ROOT / file).read_text()
        assert re.search(rf"(test.*\]\s*(#\[.*\s*)*(async )?fn|def) {name}\(", source), f"{file} has no test {name}"


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.long
def test_a_scenario_repeats_exactly_or_is_refused(kind, target, bench):
    """Otherwise every key would seem to have an effect."""
    run = run_file(kind)
    if target not in SUPPORTED[kind]:
        assert bench.check(target, run)[0]
        return
    assert bench.check(target, run) == (None, [])
    first, second = bench.run(target, run), bench.run_again(target, run)
    assert not first.error
    assert observe(target, run, first) == observe(target, run, second)


def grouped_cases():
    """Groups the cases that have the same first run file, so that one process runs that file, and only once."""
    counts = Counter()
    for case in CASES:
        given = json.dumps(case.given, sort_keys=True)
        group = f"{zlib.crc32(given.encode()):x}-{counts[given] // LARGEST_GROUP}"
        counts[given] += 1
        marks = [pytest.mark.xdist_group(group)] + [NIGHTLY] * (not is_privacy_key(case))
        yield pytest.param(case, id=str(case), marks=marks)


@pytest.mark.parametrize("case", list(grouped_cases()))
@pytest.mark.long
def test_a_key_has_an_effect_or_is_reported(case, bench):
    verdicts = {scenario: verdict(bench, case, *scenario) for scenario in SCENARIOS if is_routine(*scenario)}
    faults = [
        f"{kind}-{target}: {text}"
        for (kind, target), text in verdicts.items()
        if text not in (EFFECT, REPORTED, EXCEPTED)
    ]
    assert not faults, f"{case}: " + "; ".join(faults)
    if not case.when and EFFECT not in verdicts.values():
        # A mistake in a case would be reported everywhere.
        assert any(verdict(bench, case, *scenario) == EFFECT for scenario in SCENARIOS), (
            f"{case} has no effect anywhere"
        )
