"""Training on sites that differ gives the pooled answer, or a message that names the cause."""

import re
from functools import partial
from itertools import product

import pytest

from harness.consortium import DATA, FAILING_SITE, LABEL, ROWS, Consortium, Difference
from harness.marks import NIGHTLY
from harness.pooled import NUMERIC, SilentlyWrong, assert_pooled_or_explained, logistic_risks, predicted_risks
from harness.settings import merged, privacy

DECAY = 0.5
# With one full-batch step per round, FedAvg is gradient descent on the pooled rows. The decay makes it converge fast.
RUN = {
    "name": "risk",
    "rounds": 12,
    "model.kind": "linear",
    "data.name": DATA,
    "local": {"steps": 1, "batch": max(ROWS.values()), "lr": 1.0, "weight_decay": DECAY},
}
FEATURES = {
    "plain": {},
    "secure": {"secure": {}},
    "compressed": {"compression.kind": "int8", "download.kind": "int8"},
    "policy": {},
    # Little noise and a norm that clips nothing, so that the pooled answer still applies.
    "dp_sgd": {"privacy": privacy("dp_sgd", clip_norm=8.0, noise_multiplier=0.001), "local.batch": None},
    "peers": {
        "mode": "decentralised",
        "algorithm.kind": "dfedavg",
        "topology": {
            "kind": "full",
            "nodes": len(ROWS),
            "weighting": "examples",
            "evict_after_s": 600.0,
            "retry_ms": 300,
        },
    },
}


def train(consortium, feature, place):
    run = merged(RUN, FEATURES[feature])
    if feature == "dp_sgd":
        # A private run cannot negotiate a schema.
        rows = consortium.pooled()
        columns = [
            {"name": name, "kind": "number", "mean": rows[name].mean(), "std": rows[name].std(ddof=0)}
            for name in NUMERIC
        ]
        columns[NUMERIC.index("weight")]["unit"] = "kg"
        columns.append({"name": "sex", "kind": "category", "values": ["female", "male"]})
        run["data"]["schema"] = {
            "version": 1,
            "kind": "table",
            "label": {"name": LABEL, "kind": "yes-no"},
            "columns": columns,
        }
    if place == "simulated":
        return consortium.simulate(run)
    return consortium.deploy(run, config=lambda _: {"policy.min_records": 20} if feature == "policy" else {})


TOLERANCE = 0.002
CAUSES = {
    Difference.CODES: r"sex not in the schema|column sex\b.*city",
    Difference.NUMERIC_CODES: r"column smoker\b",
    Difference.UNITS: r"column weight\b",
    Difference.STATED_UNITS: r"column weight.*(in lb|another unit)",
}
COMPATIBLE = [difference for difference in Difference if difference not in CAUSES]
GROUPS = {
    "equal": [],
    **{one.name.lower(): [one] for one in Difference},
    "compatible": COMPATIBLE,
    "all": list(Difference),
}


def cases():
    for group, feature, place in product(GROUPS, FEATURES, ["simulated", "real"]):
        if place == "simulated" and (feature == "policy" or group == "failure"):
            continue  # Simulated clients have no policy and never fail.
        is_long = place == "real" and feature != "plain" and group not in ("compatible", "all")
        yield pytest.param(group, feature, place, marks=[NIGHTLY] * is_long)


@pytest.mark.parametrize(("group", "feature", "place"), list(cases()))
def test_training_gives_the_pooled_model_or_names_the_cause(group, feature, place, program, tmp_path):
    differences = GROUPS[group]
    consortium = Consortium(tmp_path, program, differences)
    outcome = train(consortium, feature, place)
    causes, absent = [CAUSES[difference] for difference in differences if difference in CAUSES], []
    if feature == "dp_sgd":
        # A private worker may report its data only to its owner.
        outcome.messages += "\n".join(re.findall(r"data set .*", "".join(outcome.site_logs.values())))
    if (group, feature) == ("all", "dp_sgd"):
        # The site with shifted codes contributes no row, and names its unit as the cause.
        causes.remove(CAUSES[Difference.NUMERIC_CODES])
    if not outcome.error:
        if Difference.SIZES in differences and feature == "policy":
            assert re.search(r"practice.*policy\.min_records", outcome.messages)
            absent = ["practice"]
        if place == "real" and feature == "plain":
            has_alert = any(alert["kind"] == "data_mismatch" for alert in outcome.summary["alerts"])
            assert has_alert == (group in ("codes", "numeric_codes", "units"))
        # Three rows move the model by less than the tolerance, so the sites are also counted.
        counts = {line.get("participants", line.get("members")) for line in outcome.rounds}
        assert counts == {len(ROWS) - len(absent)}
        if Difference.FAILURE in differences and place == "real":
            assert outcome.site_logs[FAILING_SITE].count(" starting ") == 2
    pooled = logistic_risks(consortium.pooled(without=absent), consortium.pooled("test"), DECAY)
    assert_pooled_or_explained(outcome, partial(predicted_risks, consortium), pooled, TOLERANCE, causes)


def test_the_comparison_notices_a_missing_site_and_an_unexplained_refusal(program, tmp_path):
    consortium = Consortium(tmp_path, program, [])
    pooled = logistic_risks(consortium.pooled(), consortium.pooled("test"), DECAY)
    check = partial(
        assert_pooled_or_explained, answer=partial(predicted_risks, consortium), pooled=pooled, tolerance=TOLERANCE
    )
    with pytest.raises(SilentlyWrong):
        check(consortium.deploy(merged(RUN, {"cohort.workers": list(ROWS)[1:]})))
    with pytest.raises(AssertionError, match="stopped without naming"):
        check(consortium.simulate(merged(RUN, {"rounds": 0})))


@pytest.mark.parametrize("place", ["simulated", "real", "relayed"])
def test_an_analysis_reports_the_pooled_mean(place, program, tmp_path):
    consortium = Consortium(tmp_path, program, [Difference.COLUMN_ORDER, Difference.SLOW])
    run = {"name": "ages", "data": {"name": DATA}, "analysis": {"kind": "describe", "columns": ["age"]}}
    policy = {"policy": {"analyses": ["describe"], "trusts_coordinator": True}}
    deploy = partial(consortium.deploy, config=lambda _: policy, relay=place == "relayed")
    outcome = consortium.simulate(run) if place == "simulated" else deploy(run)
    assert not outcome.error
    numbers = map(float, re.findall(r"\d+\.\d+", outcome.models[0].read_text()))
    assert pytest.approx(consortium.pooled()["age"].mean(), abs=1e-6) in list(numbers)
