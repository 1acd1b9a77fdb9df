"""Checks the cases of a range of seeds: `python -m harness.generated PROGRAM FIRST [COUNT]`, in `python/tests`."""

import argparse
import contextlib
import io
import os
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from harness.generated.case import draw
from harness.generated.verdict import check
from harness.processes import Processes


def judge(program: Path, seed: int, folder: Path) -> str:
    """Returns the verdict on a seed. A fault raises `AssertionError` with the command that replays it."""
    case = draw(seed)
    try:
        with Processes(folder, program) as processes:
            return check(case, processes)
    except (AssertionError, subprocess.TimeoutExpired) as fault:
        replay = f"cd {Path(__file__).parents[2]} && {sys.executable} -m harness.generated {program} {seed}"
        raise AssertionError(f"seed {seed}: {fault}\n{case}\nreplay: {replay}") from None


def _judge_quietly(program: Path, seed: int) -> str:
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        try:
            return judge(program, seed, Path(folder))
        except AssertionError as failure:
            print(failure, file=sys.stderr, flush=True)
            return "failed"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda path: Path(path).resolve())
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int, nargs="?", help="without it, the seed's files and logs are kept")
    arguments = parser.parse_args()
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[3])
    if arguments.count is None:
        folder = Path(tempfile.mkdtemp(prefix="generated-"))
        print(f"files: {folder}\n{draw(arguments.first)}")
        print(judge(arguments.program, arguments.first, folder))
        return 0
    with ProcessPoolExecutor() as pool:
        seeds = range(arguments.first, arguments.first + arguments.count)
        verdicts = Counter(pool.map(partial(_judge_quietly, arguments.program), seeds))
    print(*(f"{count:6}  {verdict}" for verdict, count in verdicts.most_common()), sep="\n")
    return int("failed" in verdicts)


if __name__ == "__main__":
    sys.exit(main())
