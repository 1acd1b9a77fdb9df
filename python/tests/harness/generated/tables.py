"""Samples the sites' tables and writes them in each format."""

import gzip
import json
import math
import zipfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from harness.generated.case import Case, Site

Array = NDArray[np.float64]
COLUMNS = ["dose", "age", "y"]
# A larger table repeats this many rows.
DISTINCT_ROWS = 2000


@dataclass(frozen=True)
class Table:
    """Rows with `COLUMNS`, in which NaN is a missing value, and the number of times that each occurs."""

    values: Array
    repeats: NDArray[np.int64]

    def complete(self) -> "Table":
        """Returns the rows that have an outcome."""
        keep = np.isfinite(self.values[:, -1])
        return Table(self.values[keep], self.repeats[keep])

    def reversed(self) -> "Table":
        """Returns the rows in the opposite order."""
        return Table(self.values[::-1], self.repeats[::-1])

    def write(self, folder: Path, name: str, file_format: str) -> Path:
        """Writes the table and returns its path."""
        rows = [[None if math.isnan(value) else value for value in row] for row in self.values.tolist()]
        if file_format == "jsonl":
            header, lines = "", [json.dumps(dict(zip(COLUMNS, row, strict=True))) for row in rows]
        else:
            separator, point = {"tsv": ("\t", "."), "semicolon.csv": (";", ",")}.get(file_format, (",", "."))
            cells = [["" if value is None else repr(value).replace(".", point) for value in row] for row in rows]
            header, lines = separator.join(COLUMNS) + "\n", list(map(separator.join, cells))
        body = "".join(f"{line}\n" * count for line, count in zip(lines, self.repeats.tolist(), strict=True))
        content, path = (header + body).encode(), folder / f"{name}.{file_format.removeprefix('semicolon.')}"
        folder.mkdir(parents=True, exist_ok=True)
        if file_format == "zip":
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr("table.csv", content)
        else:
            path.write_bytes(gzip.compress(content, 1) if file_format == "csv.gz" else content)
        return path


def sample(case: Case, site: Site, is_held_out: bool = False) -> Table:
    """Returns a site's rows. Its shift moves an input and the outcome, so that omitting a site changes the answer."""
    rng = np.random.default_rng([case.seed, case.sites.index(site), is_held_out])
    rows = min(max(site.rows // 5, 1), DISTINCT_ROWS) if is_held_out else site.rows
    count = min(rows, DISTINCT_ROWS)
    dose, age, noise = rng.normal(size=(3, count))
    outcome = case.scale * (case.centre + 0.7 * dose - 0.5 * age + 0.5 * noise + site.shift)
    outcome[1:][rng.random(count - 1) < site.missing] = np.nan
    values = np.column_stack([dose + site.shift, 50 + 10 * age, outcome])
    rounded = np.array([float(f"{value:.9g}") for value in values.flat]).reshape(values.shape)
    return Table(rounded, np.bincount(np.arange(rows) % count))
