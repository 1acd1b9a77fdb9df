"""Compares loading a table and an image folder with pandas, polars and torchvision (`pip install` them).

With the binary on `PATH`, run `python python/benchmarks/reading.py`. It generates a 1 GB table (short numbers, missing
values and words), a folder of 100,000 small images, and a version of each at a tenth of the size. The readers take
turns, each in its own process. Prints the median time, the median peak memory including child processes, and the time
for the smaller version.

Starling does more work than the others: it infers column types, scales the columns and produces training examples.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

ROWS, SIDE, CLASSES = 50_000, 32, 10

PANDAS = "import sys, pandas; pandas.read_csv(sys.argv[1])"
POLARS = "import sys, polars; polars.read_csv(sys.argv[1])"
TORCHVISION = """
import os, sys, torch
from torchvision.datasets import ImageFolder
from torchvision.transforms import PILToTensor
images = ImageFolder(sys.argv[1], transform=PILToTensor())
loader = torch.utils.data.DataLoader(images, batch_size=256, num_workers=os.cpu_count())
torch.cat([batch for batch, _ in loader])
"""


def rows() -> Iterator[str]:
    """Yields patient rows with numbers of varying length, missing values and words."""
    draw = random.Random(1)
    towns = ["Bern", "Lyon", "Turin", "Malmo", "Cadiz"]
    for _ in range(ROWS):
        numbers = [
            cell
            for _ in range(3)
            for cell in (
                f"{draw.gauss(50, 20):.2f}",
                f"{draw.gauss(0, 1):.4f}",
                str(draw.randrange(100_000)),
                f"{draw.gauss(5, 2):.6f}" if draw.random() > 0.03 else "",
                f"{draw.gauss(500, 200):.1f}",
                str(draw.randrange(9)),
            )
        ]
        words = [draw.choice("fm"), draw.choice(["yes", "no"]), draw.choice(towns)]
        yield ",".join([*numbers, *words, draw.choice(["benign", "malignant"])]) + "\n"


def table(path: Path, megabytes: float) -> None:
    """Writes a table of the given size by repeating the same rows."""
    block = "".join(rows()).encode()
    names = [f"x{column}" for column in range(18)] + ["sex", "smoker", "town", "diagnosis"]
    with path.open("wb") as file:
        file.write((",".join(names) + "\n").encode())
        for _ in range(max(1, round(megabytes * 1e6 / len(block)))):
            file.write(block)


def png(draw: random.Random) -> bytes:
    """Returns a PNG image of colour noise."""

    def chunk(kind: bytes, content: bytes) -> bytes:
        checksum = zlib.crc32(kind + content)
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", checksum)

    lines = b"".join(b"\0" + draw.randbytes(3 * SIDE) for _ in range(SIDE))
    header = struct.pack(">IIBBBBB", SIDE, SIDE, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(lines)) + chunk(b"IEND", b"")


def images(path: Path, count: int) -> None:
    """Writes `count` images, with one folder per class."""
    draw = random.Random(1)
    for label in range(CLASSES):
        (path / f"class-{label}").mkdir(parents=True)
    for number in range(count):
        (path / f"class-{number % CLASSES}" / f"{number:06}.png").write_bytes(png(draw))


def family(process: int) -> Iterator[int]:
    """Yields the IDs of a process and all its descendants."""
    yield process
    with suppress(OSError):
        for task in Path(f"/proc/{process}/task").iterdir():
            for child in (task / "children").read_text().split():
                yield from family(int(child))


def measure(command: list[str]) -> tuple[float, float]:
    """Runs a command and returns its time in seconds and its peak memory in megabytes."""
    began = time.perf_counter()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    peaks: dict[int, int] = {}
    while process.poll() is None:
        for number in family(process.pid):
            with suppress(OSError):
                for line in Path(f"/proc/{number}/status").read_text().splitlines():
                    if line.startswith("VmHWM"):
                        peaks[number] = int(line.split()[1])
        time.sleep(0.01)
    seconds = time.perf_counter() - began
    if process.returncode:
        assert process.stderr is not None
        sys.exit(f"{command[:3]}: {process.stderr.read().decode()}")
    return seconds, sum(peaks.values()) / 1e3


def main() -> None:
    parser = argparse.ArgumentParser(description="Measures how fast data are read.")
    parser.add_argument("--megabytes", type=float, default=1000, help="size of the table")
    parser.add_argument("--images", type=int, default=100_000, help="number of images")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    python = [sys.executable, "-c"]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        print(f"{args.megabytes:.0f} MB of CSV, {args.images} images, {os.cpu_count()} cores", flush=True)
        for part, share in (("whole", 1.0), ("tenth", 0.1)):
            table(folder / f"{part}.csv", share * args.megabytes)
            images(folder / part, round(share * args.images))
        readers = {
            "table": {"starling": ["starling", "data"], "pandas": [*python, PANDAS], "polars": [*python, POLARS]},
            "images": {"starling": ["starling", "data"], "torchvision": [*python, TORCHVISION]},
        }
        for what, ending in (("table", ".csv"), ("images", "")):
            found: dict[tuple[str, str], list[tuple[float, float]]] = {}
            for _ in range(args.repeats):
                for reader, command in readers[what].items():
                    for part in ("whole", "tenth"):
                        path = str(folder / f"{part}{ending}")
                        found.setdefault((reader, part), []).append(measure([*command, path]))
            for reader in readers[what]:
                seconds, memory = (statistics.median(column) for column in zip(*found[reader, "whole"], strict=True))
                tenth = statistics.median(seconds for seconds, _ in found[reader, "tenth"])
                print(f"{what:7} {reader:12} {seconds:7.2f} s {memory:7.0f} MB   a tenth: {tenth:.2f} s", flush=True)


if __name__ == "__main__":
    main()
