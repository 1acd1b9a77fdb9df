"""Seeded sequences of ordinary runs, whose exported numbers together must determine no sum over a few people."""

import itertools

import numpy as np
import pandas as pd
import pytest

from harness.studies import consortium, exported, study

MINIMUM = 5
FILTERS = [None, "age < 80", "age < 85", "age >= 40", "sex = 'f'"]
WARDS = {"cardiac": 0.3, "medical": 0.35, "stroke": 0.15, "surgical": 0.17, "transplant": 0.03}
ANALYSES = {
    "table": {"kind": "describe", "columns": ["ward", "hiv", "crp"], "quantiles": [], "bins": 0},
    "wards": {"kind": "glm", "family": "linear", "formula": "crp ~ ward"},
    "infection": {"kind": "glm", "family": "linear", "formula": "crp ~ hiv"},
}


def patients(random, site):
    size = int(random.integers(200, 500))
    rows = pd.DataFrame(
        {
            "age": random.integers(30, 90, size),
            "sex": random.choice(["f", "m"], size),
            "ward": random.choice(list(WARDS), size, p=list(WARDS.values())),
            "hiv": random.choice(["negative", "positive"], size, p=[0.96, 0.04]),
            "crp": random.normal(45, 15, size).round(3),
        }
    )
    for column, share in [("crp", 0.002), ("ward", 0.004)]:
        rows[column] = rows[column].mask(random.random(size) < share)
    return rows.assign(site=site)


def is_number(value):
    return isinstance(value, int | float)


def known_sums(report, people, cohort):
    """Returns the sets of people whose number, and those whose total of `crp`, the report gives. Each is checked."""
    counted, summed, tables = [cohort], [], report["tables"]
    assert report["analyses"]["table"]["rows_used"] == cohort.sum()
    for row in tables["table.summary"]:
        column = people[row["column"]]
        members = cohort & (column.notna() if row["level"] is None else column == row["level"])
        for name, found in [("count", members), ("missing", cohort & column.isna())]:
            if is_number(row[name]):
                assert row[name] == found.sum()
                counted.append(found)
        if is_number(row.get("mean")):
            assert row["mean"] == pytest.approx(people.crp[members].mean())
            summed.append(members)
    for name, column in [("wards", "ward"), ("infection", "hiv")]:
        terms = {row["term"]: row["estimate"] for row in tables[f"{name}.coefficients"]}
        base, complete = terms.pop("(intercept)"), cohort & people.crp.notna()
        terms[tables[f"{name}.references"][0]["term"]] = 0.0
        for term, estimate in terms.items():
            if is_number(base) and is_number(estimate):
                members = complete & (people[column] == term.split(" = ")[1])
                assert base + estimate == pytest.approx(people.crp[members].mean())
                # The standard errors give the size of each level.
                counted.append(members)
                summed.append(members)
    return counted, summed


def determines_a_small_sum(sets):
    """Returns whether a linear combination of sums over `sets` is a sum over fewer people than the minimum."""
    atoms, sizes = np.unique(np.array(sets, dtype=float), axis=1, return_counts=True)
    _, values, axes = np.linalg.svd(atoms, full_matrices=False)
    span = axes[values > 1e-9]
    projection = span.T @ span
    small = np.flatnonzero(sizes < MINIMUM)
    for count in range(1, MINIMUM):
        for chosen in map(list, itertools.combinations(small[sizes[small] <= MINIMUM - count], count)):
            if sizes[chosen].sum() < MINIMUM and np.linalg.eigvalsh(projection[np.ix_(chosen, chosen)])[-1] > 1 - 1e-9:
                return True
    return False


def sequence(processes, seed, **policy):
    """Returns the sums that each finished run of a sequence gives."""
    random = np.random.default_rng(seed)
    tables = {site: patients(random, site) for site in "abcd"}
    coordinator = consortium(processes, {site: rows.drop(columns="site") for site, rows in tables.items()}, **policy)
    people = pd.concat(tables.values()).rename_axis("row").reset_index()
    variables = {"ward": {"values": list(WARDS)}, "hiv": {"values": ["negative", "positive"]}}
    found = []
    for index in range(5):
        where = FILTERS[random.integers(len(FILTERS))] if index else None
        sites = "abcd".replace(random.choice(list("abcd")), "") if index == 3 else "abcd"
        outcome = coordinator.run(study(ANALYSES, *filter(None, [where]), sites=sites, variables=variables))
        if outcome.error and index:
            assert "fewer than 5" in outcome.error
            continue
        cohort = people.site.isin(list(sites)) & (people.eval(where.replace(" = ", " == ")) if where else True)
        for site in sites:
            entries = processes.query("worker", "history", f"--config={site}.toml")
            for note in (note for entry in entries for note in entry["notes"] if "are left out of this" in note):
                cohort &= ~((people.site == site) & (people.row + 2).isin(map(int, note.rsplit(":", 1)[1].split(","))))
        found.append(known_sums(exported(outcome), people, cohort))
    return [[members for run in found for members in run[kind]] for kind in range(2)], len(found)


@pytest.mark.parametrize("seed", range(4))
def test_no_sum_over_a_few_people_follows_from_a_sequence_of_runs(processes, seed):
    sums, finished = sequence(processes, seed)
    assert finished >= 4 and not any(map(determines_a_small_sum, sums))


def test_the_oracle_finds_the_leak_without_the_comparisons(processes):
    sums, _ = sequence(processes, 0, compare_analyses=False)
    assert all(map(determines_a_small_sum, sums))
