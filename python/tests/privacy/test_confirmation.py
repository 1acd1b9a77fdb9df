"""No site is charged for a private run that another site cannot do, and no answer is charged twice."""

import pytest

from harness.settings import merged, privacy
from harness.sites import BUDGETED, SUMMARY, TRAINING, Sites

THREE = {"cohort.min_workers": 3}
DP_SGD = merged(TRAINING, THREE, {"privacy": privacy("dp_sgd", noise_multiplier=4.0), "cohort.min_updates": 3})
TREES = {"analysis": {"kind": "trees", "outcome": "ill", "count": 3}, "privacy.noise_multiplier": 4.0}
LAYOUTS = pytest.mark.parametrize(("masked", "relay"), [(False, False), (False, True), (True, True)])


def secret(processes):
    return {"secure.secret": processes.new_secret()}


def charges(sites):
    return [*map(sites.charges, "abc"), sites.releases()]


@LAYOUTS
@pytest.mark.parametrize(("run", "rounds"), [(SUMMARY, 1), (DP_SGD, 3)], ids=["summary", "dp_sgd"])
def test_a_wrong_header_or_a_small_budget_costs_no_site_anything(processes, run, rounds, masked, relay):
    sites = Sites(processes, relay)
    keys = merged(BUDGETED, secret(processes) if masked else {})
    sites.write_table("b", header="c_reactive,ill")
    sites.start("abc", keys)
    run = merged(run, THREE, {"secure": {} if masked else None})
    assert "b` declined" in sites.expect(sites.submit(run), "failed")["reason"]
    assert charges(sites) == [0, 0, 0, 0]

    # Malformed rows must not affect a confirmation. Two of these runs exceed the budget, so the first must have
    # released its reservations.
    sites.write_table("b", extra="high,maybe\n1,0,7\n")
    sites.stop("b")
    sites.start("b", merged(keys, {"budgets.ward.epsilon": 0.1}))
    second = sites.submit(run)
    reason = sites.expect(second, "failed")["reason"]
    assert "b` declined" in reason and "budget" in reason and "no site was charged" in reason
    assert charges(sites) == [0, 0, 0, 0]

    sites.stop("b")
    sites.start("b", keys)
    sites.write_table("c", rows=199)
    sites.query("run", "resume", second)
    sites.expect(second, "finished")
    assert charges(sites) == [rounds] * 4


def test_training_continues_without_a_site_that_it_does_not_need(processes):
    sites = Sites(processes)
    sites.write_table("b", header="c_reactive,ill")
    sites.start("abc", BUDGETED)
    run = sites.submit(merged(DP_SGD, {"cohort.min_workers": 2, "cohort.min_updates": 2}))
    events = sites.query("run", "watch", run)
    assert {event["worker"] for event in events if event["event"] == "worker_declined"} == {"b"}
    assert charges(sites) == [3, 0, 3, 3]


@LAYOUTS
@pytest.mark.long
def test_a_resumed_analysis_reuses_the_answers_that_were_charged(processes, masked, relay):
    sites = Sites(processes, relay)
    keys = merged(BUDGETED, secret(processes) if masked else {})
    # This site is the slowest. It is charged, and then cannot record the disclosure.
    sites.write_table("b", rows=50_000)
    sites.start("abc", keys)
    obstacle = sites.folder / "b/disclosures.jsonl"
    obstacle.mkdir()
    run = sites.submit(merged(SUMMARY, TREES, THREE, {"secure": {} if masked else None}))
    state = "paused" if masked else "failed"
    sites.expect(run, state)
    assert sites.charges("b") == sites.releases() == 1

    for name in ["coordinator", *"abc", *["relay"] * relay]:
        processes.kill(name)
    obstacle.rmdir()
    sites.serve()
    sites.start("abc", keys)
    assert "b` declined" in sites.expect(run, state)["reason"]
    sites.query("run", "resume", run)
    sites.expect(run, "finished")
    # The survey takes four rounds, and each tree one.
    assert charges(sites) == [4 + 3] * 4


@pytest.mark.long
def test_only_an_analysis_that_is_repeated_with_other_sites_logs_a_warning(processes):
    sites = Sites(processes)
    sites.start("abcd", merged(secret(processes), {"policy.analyses": ["describe"]}))
    exact = merged(SUMMARY, THREE, {"privacy": None, "secure": {}})
    for run in exact, exact, merged(exact, {"analysis.columns": ["crp"]}):
        sites.expect(sites.submit(run), "finished")
    assert "may reveal" not in processes.log("a")
    sites.expect(sites.submit(merged(exact, {"cohort.workers": list("abc")})), "finished")
    assert processes.log("a").count("repeats `r-2` with other sites") == 1
