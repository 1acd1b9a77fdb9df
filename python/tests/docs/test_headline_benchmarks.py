"""Tests `python -m benchmarks.headline`, and that its tables have the layout of those in the manual."""

import os
import subprocess
import sys
from itertools import pairwise

import pytest
from headline.markdown import significant

from harness.paths import ROOT

COMMAND = [sys.executable, "-m", "benchmarks.headline"]
# Stands in for a release build. Its nth call reports n seconds, unless the file `n` has other commands.
SCRIPT = """#!/bin/sh
[ "$1" = --version ] && echo 'starling 0.1.0 ({build})' && exit
cd '{folder}'
echo "$*" >> calls
n=$(wc -l < calls)
[ -e $n ] && . ./$n
echo '{{"parameters": 1e5, "ratio": 2, "coordinator_peak_bytes": 5e7, "federated_seconds": 1, "seconds_median":' $n }}
"""
# Runs the command, but `Popen` returns only after the child has had time to send a signal.
SLOW_START = """
import runpy, subprocess, time
class Slow(subprocess.Popen):
    def __init__(self, *arguments, **keys):
        super().__init__(*arguments, **keys)
        time.sleep(0.3)
subprocess.Popen = Slow
runpy.run_module("benchmarks.headline", run_name="__main__")
"""


def scripted_binary(folder, build="0123456789"):
    binary = folder / "starling"
    binary.write_text(SCRIPT.format(build=build, folder=folder))
    binary.chmod(0o755)
    return binary


def headline(binary, folder, *arguments, program=COMMAND):
    command = [*program, binary, "--out", folder / "out", *arguments]
    return subprocess.run(command, cwd=ROOT / "python", capture_output=True, text=True)


def calls(folder):
    return len((folder / "calls").read_text().splitlines())


@pytest.mark.parametrize(
    "part",
    [
        "round",
        "dp-sgd",
        "mnist",
        *(pytest.param(p, marks=pytest.mark.nightly) for p in ("gloo", "train", "trees", "gossip")),
    ],
)
def test_a_quick_check_prints_the_headings_of_the_manual(part, program, tmp_path):
    done = headline(program, tmp_path, "--quick", "--only", part)
    assert done.returncode == 0, done.stderr
    assert "not benchmark results" in done.stdout
    page = (ROOT / "docs/reference" / ("results.md" if part == "mnist" else "benchmarks.md")).read_text()
    heading, *lines = done.stdout.rpartition("## ")[2].splitlines()
    section = page.partition(f"# {heading}\n")[2].partition("\n#")[0]
    assert section and any(lines)
    for line, rule in pairwise(lines):
        assert not rule.startswith("|---") or f"{line}\n{rule}\n" in section
        assert not line.startswith("|") or line.count("|") == rule.count("|") or not rule


def test_a_development_build_is_refused(tmp_path):
    done = headline(scripted_binary(tmp_path, "source 1a2b3c4d"), tmp_path, "--only", "gossip")
    assert done.returncode == 1 and "development build" in done.stderr and "--release" in done.stderr
    assert not (tmp_path / "calls").exists()


def test_missing_inputs_are_listed_before_anything_is_measured(tmp_path):
    done = headline(scripted_binary(tmp_path), tmp_path, "--flare", tmp_path)
    assert done.returncode == 1 and not (tmp_path / "calls").exists()
    for problem in ("needs --mnist", "needs --flower", "needs bin/nvflare in --flare"):
        assert problem in done.stderr


@pytest.mark.parametrize("program", [COMMAND, [sys.executable, "-c", SLOW_START]], ids=["running", "starting"])
def test_an_interrupted_measurement_ends_its_benchmark_and_resumes(tmp_path, program):
    binary = scripted_binary(tmp_path)
    (tmp_path / "2").write_text("echo $$ > pid; kill $PPID; exec sleep 600")
    assert "repeat the command to resume" in headline(binary, tmp_path, "--only", "round", program=program).stderr
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)

    resumed = headline(binary, tmp_path, "--only", "round").stdout
    assert "* Build: starling 0.1.0 (0123456789)" in resumed and " cores of " in resumed
    # The median of calls 1, 3 and 4.
    assert "| 10 | 0.1 M | 150 | 3.0 | 2.00 \N{MULTIPLICATION SIGN} | 50 |" in resumed
    before = calls(tmp_path)
    assert headline(binary, tmp_path, "--only", "round").stdout == resumed and calls(tmp_path) == before


def test_a_failed_part_does_not_stop_the_others(tmp_path):
    (tmp_path / "1").write_text("exit 3")
    done = headline(scripted_binary(tmp_path), tmp_path, "--only", "round", "gossip")
    assert done.returncode == 1 and "these parts failed: round;" in done.stderr
    assert "A round takes 2.0 s" in done.stdout and "Round latency" not in done.stdout


def test_results_of_another_setup_are_not_reused(tmp_path):
    binary = scripted_binary(tmp_path)
    assert headline(binary, tmp_path, "--only", "gossip").returncode == 0
    assert "mode was full" in headline(binary, tmp_path, "--only", "gossip", "--quick").stderr
    modified = scripted_binary(tmp_path, "0123456789, modified, source 1a2b3c4d")
    assert "version was starling 0.1.0 (0123456789)" in headline(modified, tmp_path, "--only", "gossip").stderr
    assert calls(tmp_path) == 1


def test_numbers_keep_their_significant_digits():
    assert [significant(value) for value in (0.0213, 0.05, 0.996, 9.54, 123.4)] == [
        "0.021",
        "0.050",
        "1.0",
        "9.5",
        "123",
    ]
    assert [significant(value, 3) for value in (7.012, 1598.2)] == ["7.01", "1,598"]
