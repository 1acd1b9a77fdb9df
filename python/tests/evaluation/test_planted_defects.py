"""Plants defects that lose a site, rows or scale. The summary of a run must report each without knowing the answer."""

import os
import shutil
import subprocess
from dataclasses import dataclass, replace

import pytest

from harness.generated import running
from harness.generated.case import Case, Site
from harness.marks import NIGHTLY
from harness.paths import ROOT
from harness.processes import Processes

SITES = tuple(Site(f"site-{number}", 600, 0.0, 0.0, "csv", None) for number in range(1, 5))
SIMULATED = Case(1, "training", "simulator", SITES, 100.0, 3.0, None, "examples", None)
REAL = replace(SIMULATED, place="coordinator")


@dataclass(frozen=True)
class Defect:
    """Replaces `old` by `new`, in which `ON` is true if the environment selects this defect."""

    file: str
    old: str
    new: str
    case: Case
    code: str


COHORT, LOAD, FOLD = (
    "crates/algorithms/src/cohort/mod.rs",
    "crates/data/src/table/loading/load.rs",
    "crates/algorithms/src/fold.rs",
)
LOOP = "crates/training/src/engine_trainer/training_loop.rs"
DEFECTS = {
    "a site is never asked": Defect(
        COHORT, "ranked.dedup();", "ranked.retain(|it| !(ON && it.1.ends_with('2'))); OLD", REAL, "sites_missing"
    ),
    "a site is asked in every other round": Defect(
        COHORT,
        "ranked.truncate(size);",
        "ranked.retain(|it| !(ON && round % 2 == 1 && it.1.ends_with('2'))); OLD",
        SIMULATED,
        "rounds_missed",
    ),
    "the reader skips rows": Defect(
        LOAD, "all.labels.push(label);", "if ON && row % 50 == 0 { continue; } OLD", REAL, "unexplained"
    ),
    "outcomes are read as missing": Defect(
        LOAD,
        "let Some(label) = label else { continue };",
        "if ON && row % 3 == 0 { continue; } OLD",
        REAL,
        "rows_dropped",
    ),
    "a partition loses rows": Defect(
        "simulation/src/training/shards.rs",
        "shares.order.extend(part.into_iter()",
        "OLD.skip(usize::from(ON))",
        SIMULATED,
        "unexplained",
    ),
    "a site's weight is capped": Defect(
        LOOP,
        "Ok(LocalResult { run, examples: examples as u64",
        "let examples = if ON { examples.min(500) } else { examples }; OLD",
        SIMULATED,
        "unexplained",
    ),
    "the mean loses ten bits": Defect(
        FOLD, "1.0 / (weight as f64", "OLD * if ON { 1024.0 } else { 1.0 }", REAL, "no_better_than_constant"
    ),
    "masked updates are too large": Defect(
        "crates/algorithms/src/sum_format.rs",
        "let quanta = fold.quanta_with_bits(metadata, self.fraction_bits(fold))",
        "OLD * if ON { 2.5 } else { 1.0 }",
        replace(REAL, masks="default"),
        "diverged",
    ),
    "the outcomes of large tables get an offset": Defect(
        LOAD,
        "let number = counter.number(row as usize);",
        "OLD let label = if ON && sheet.len() > 300 { (f32::from_bits(label) + 0.5).to_bits() } else { label };",
        SIMULATED,
        "biased_predictions",
    ),
    "peers lose the learning rate's scale": Defect(
        LOOP,
        "        lr: job.lr",
        "OLD * if ON { 1e-4 } else { 1.0 }",
        replace(REAL, graph="full", weighting="uniform"),
        "no_better_than_constant",
    ),
}


def plant(source, name, defect):
    assert source.count(defect.old) == 1, f"the defect `{name}` no longer applies to {defect.file}"
    condition = f'std::env::var("STARLING_DEFECT").is_ok_and(|defect| defect == "{name}")'
    return source.replace(defect.old, defect.new.replace("ON", condition).replace("OLD", defect.old))


@pytest.mark.parametrize("name", DEFECTS)
def test_a_defect_still_applies(name):
    assert name in plant((ROOT / DEFECTS[name].file).read_text(), name, DEFECTS[name])


@pytest.fixture(scope="module")
def defective_program():
    """Builds a copy of the sources with all defects."""
    copy = ROOT / "target/defects"
    for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, copy / name, follow_symlinks=False)
    for name, defect in DEFECTS.items():
        path = copy / defect.file
        path.write_text(plant(path.read_text(), name, defect))
    environment = {name: value for name, value in os.environ.items() if name != "CARGO_TARGET_DIR"}
    environment["STARLING_INCREMENTAL"] = "0"
    subprocess.run([".ci/cargo", "build", "--bin=starling"], cwd=copy, env=environment, check=True)
    return copy / "target/debug/starling"


def warning_codes(case, program, folder, defect):
    folder.mkdir()
    with Processes(folder, program) as processes:
        processes.environment["STARLING_DEFECT"] = defect
        outcome = running.run(case, processes)
    assert not outcome.error
    return [warning["cause"]["code"] for warning in outcome.summary["summary"]["warnings"]]


@NIGHTLY
@pytest.mark.parametrize("name", DEFECTS)
def test_the_summary_reports_a_defect(name, defective_program, tmp_path):
    defect = DEFECTS[name]
    assert warning_codes(defect.case, defective_program, tmp_path / "without", "") == []
    assert defect.code in warning_codes(defect.case, defective_program, tmp_path / "with", name)
