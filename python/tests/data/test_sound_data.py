"""Sites that differ only as real ones do get no warning."""

import numpy as np
import pandas as pd
import pytest

from harness.targets import simulate

MODEL = {"kind": "glm", "family": "linear", "formula": "response ~ age + dose"}


def analyse(processes, edit, analysis=MODEL, **data):
    (processes.folder / "sites").mkdir()
    for site in "abc":
        random = np.random.default_rng(ord(site))
        rows = pd.DataFrame({name: random.normal(50, 8, 900).round(1) for name in ["age", "dose", "response"]})
        edit(site, rows).to_csv(processes.folder / f"sites/{site}.csv", index=False)
    run = {"name": "r", "secure": {}, "data": {"name": "t", **data}, "analysis": analysis}
    outcome = simulate(processes, run, "--data=sites")
    assert outcome.error is None
    return [warning["text"] for warning in outcome.summary["summary"]["warnings"]], str(
        outcome.summary["report"]["notes"]
    )


def test_a_site_without_the_code_for_unknown_has_the_same_codes(processes):
    def edit(site, rows):
        return rows.assign(smoker=np.resize(["Y", "N"] if site == "c" else ["Y", "N", "U"], len(rows)))

    assert analyse(processes, edit, where=["smoker = 'Y'"])[0] == []


@pytest.mark.parametrize(("others", "is_constant"), [(0, True), (2, False)])
def test_only_a_column_with_exactly_one_value_is_constant(processes, others, is_constant):
    def edit(site, rows):
        return rows.assign(dose=np.arange(len(rows)) % 2 if site != "c" else (rows.index < others).astype(int))

    assert any("is constant" in text for text in analyse(processes, edit)[0]) == is_constant


@pytest.mark.parametrize("has_other_outcomes", [True, False])
def test_an_opposite_association_is_a_note_at_a_site_with_other_outcomes(processes, has_other_outcomes):
    def edit(site, rows):
        sign, shift = (-1, 40 * has_other_outcomes) if site == "c" else (1, 0)
        return rows.assign(
            response=(rows.response + shift + 1.2 * (rows.age - 50) + sign * 0.5 * (rows.dose - 50) + 60).round(1)
        )

    warnings, notes = analyse(processes, edit)
    assert "opposite association" in notes
    assert any("opposite association" in text for text in warnings) != has_other_outcomes
