"""Checks a case: the pooled answer without a warning, or a warning or an error that names the cause."""

import json
import re

import numpy as np

from harness.generated import running
from harness.generated.case import Case, Site
from harness.generated.presets import MIN_RECORDS, with_small_sites_absent
from harness.generated.renaming import renaming_fault
from harness.generated.tables import sample
from harness.generated.tasks import held_out_bias, pooled_answer, read_answer, site_means
from harness.processes import Processes
from harness.settings import Settings
from harness.targets import Outcome

# The fewest usable rows with which a site certainly passes its own checks before an exact analysis.
ANALYSIS_ROWS = 40
POOR_MODEL = {"diverged", "below_best_round", "no_better_than_constant", "biased_predictions"}


class Fault(AssertionError):
    """A case does not meet the standard."""


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise Fault(problem)


def _mentions(site: Site) -> str:
    """Returns a pattern for the name of a site. Messages may put a backslash before a quote."""
    return re.sub("['\"]", r"\\\\?\g<0>", re.escape(site.name))


def _exceeds_masks(case: Case) -> bool:
    return case.task == "mean" and case.masks == "default" and max(map(abs, site_means(case))) > 128


def _withheld_scores(case: Case) -> set[str]:
    """Returns the warnings that are true because a preset withholds the scores of a site with few held-out rows."""
    if not case.preset or case.task != "training":
        return set()
    rows = [sample(case, site, is_held_out=True).complete().repeats.sum() for site in case.present]
    scoring = sum(count >= MIN_RECORDS for count in rows)
    codes = {"scores_incomplete"} if scoring < len(rows) else set()
    # A total from one of several sites would be that site's own score.
    needed = 3 if case.masks else min(len(case.sites), 2)
    return codes | {"not_evaluated"} if scoring < needed else codes


def _mixes_formats(case: Case) -> bool:
    """In a folder, the simulator reads JSON and ZIP files only if there is no other table."""
    kinds = {site.file_format if site.file_format in ("jsonl", "zip") else "text" for site in case.sites}
    return case.place == "simulator" and case.task != "mean" and len(kinds) > 1


def _incomplete_rows(case: Case, site: Site) -> int:
    return site.rows - int(sample(case, site).complete().repeats.sum())


def _check_error(case: Case, error: str) -> None:
    causes = [r"secure\.range"] * _exceeds_masks(case)
    causes += ["not read: "] * _mixes_formats(case)
    causes += ["became infinite", "every peer is quarantined"] * (case.graph is not None)
    for site in (site for site in case.sites if site.absence == "too small"):
        # Masks hide why a site declines. A peer that cannot train exits.
        causes += [_mentions(site)] * bool(case.masks)
        causes += [rf"(?s){_mentions(site)}: .*policy\.min_records"] * bool(case.graph)
    if case.is_analysis:
        small = [site for site in case.sites if sample(case, site).complete().repeats.sum() < ANALYSIS_ROWS]
        causes += [rf"(?s){_mentions(site)}.*policy\." for site in small if not case.masks]
        if case.preset and not case.masks:
            # The presets do not trust the coordinator with a small count.
            exposed = small + [site for site in case.sites if 0 < _incomplete_rows(case, site) < MIN_RECORDS]
            causes += [rf"(?s){_mentions(site)}.*add \[secure\]" for site in exposed]
        causes += [_mentions(site) for site in case.sites if site.absence]
    _require(any(re.search(cause, error) for cause in causes), f"an error without a cause in the case: {error}")


def _check_counts(case: Case, summary: Settings) -> None:
    sites, rows = summary["sites"], summary["rows"]
    counts = sites["expected"], sites["contributed"]
    _require(counts == (len(case.sites), len(case.present)), f"the summary has these sites: {sites}")
    absent = [site["site"].removeprefix("relay.") for site in sites["absent"]]
    _require(absent == [site.name for site in case.sites if site.absence], f"the absent sites are {sites['absent']}")
    if rows and case.task != "mean":
        tables = [sample(case, site) for site in case.present]
        used = sum((table if case.task == "describe" else table.complete()).repeats.sum() for table in tables)
        _require(rows["used"] == used, f"{used} rows are usable, but the summary has {rows}")


def check(case: Case, processes: Processes) -> str:
    """Raises `Fault`, or returns how the case met the standard."""
    case = with_small_sites_absent(case)
    outcome = running.run(case, processes)
    verdict = _check_outcome(case, outcome, processes)
    if fault := renaming_fault(case, outcome, processes):
        raise Fault(fault)
    return verdict


def _check_outcome(case: Case, outcome: Outcome, processes: Processes) -> str:
    if outcome.error:
        notes = (outcome.summary.get("summary") or {}).get("notes", [])
        _check_error(case, "\n".join([outcome.error, *(note["text"] for note in notes)]))
        return "error"
    summary = outcome.summary["summary"]
    warnings = {warning["cause"]["code"]: warning["text"] for warning in summary["warnings"]}
    if _mixes_formats(case):
        _require("not_read" in warnings, f"a site's file is skipped, with the warnings {warnings}")
        return "warning"
    expected, tolerance = pooled_answer(case)
    error = np.abs([read_answer(case, model, processes) - expected for model in outcome.models]).max()
    if not error <= tolerance:
        causes = POOR_MODEL if case.graph else {"sites_missing"} if _exceeds_masks(case) else set()
        problem = f"the answer is off by {error / tolerance:.3g} tolerances, with {warnings}"
        _require(causes & set(warnings), problem)
        return "warning"
    _check_counts(case, summary)
    required = {"sites_missing"} if len(case.present) < len(case.sites) else set()
    allowed = {"rows_dropped"} if any(site.missing > 0.1 for site in case.sites) else set()
    if np.ptp([site.shift for site in case.sites]) > 1:
        allowed |= {"site_difference", "analysis_suspect"}
    if _exceeds_masks(case):
        allowed |= {"rounds_missed"}  # A site's update can exceed the range in the first round and fit in the second.
    allowed |= _withheld_scores(case)
    if case.task == "training" and held_out_bias(case) > 0.1:
        allowed |= {"biased_predictions"}  # A large site has a smaller share of the held-out rows.
    if case.weighting == "uniform":
        allowed |= POOR_MODEL  # The answer suits the average site, but the scores are those of all rows.
    _require(required <= set(warnings) <= required | allowed, f"the answer is right, with the warnings {warnings}")
    if case.is_analysis and case.place == "simulator":
        again = running.run_rearranged(case, processes)
        _require(not again.error, f"the rearranged analysis failed: {again.error}")
        first, second = (json.loads(one.models[0].read_text())["tables"] for one in (outcome, again))
        different = [name for name in first if first[name] != second[name]]
        _require(not different, f"rearranging changes {[(first[name], second[name]) for name in different[:1]]}")
    return "warning" if warnings else "answer"
