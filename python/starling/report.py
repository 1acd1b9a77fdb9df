"""The result of an analysis, as plain lists and dictionaries that pandas accepts."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

# One row of a table, by column name.
Record = dict[str, str | int | float | None]


@dataclass(frozen=True)
class Report:
    """The result of an analysis, from `Client.report` or `Report.read`.

    A value that is undefined, or hidden because it describes too few rows, is `None`. A table with hidden values has
    the additional column `hidden`, which names them.

    Attributes:
        kind: The kind of analysis, such as `glm`.
        title: A heading, such as `Logistic regression of readmitted = yes`.
        sites: The sites whose rows were analysed.
        rows_used: The number of rows in the result.
        rows_left_out: The number of rows that were left out because of missing values.
        tables: Each table by name, as a list of rows. The main table is the first.
        notes: Sentences that a reader needs to interpret the result.
        analyses: For a run with `[analyses.NAME]`, the result of each analysis by name. `tables` then has all their
            tables, as `NAME.TABLE`.

    Example:
        >>> import pandas as pd  # doctest: +SKIP
        >>> report = client.report(client.watch(client.submit("regression.toml")))  # doctest: +SKIP
        >>> pd.DataFrame(report.tables["coefficients"])  # doctest: +SKIP
    """

    kind: str
    title: str
    sites: list[str]
    rows_used: int | None
    rows_left_out: int | None
    tables: dict[str, list[Record]] = field(repr=False)
    notes: list[str]
    analyses: dict[str, Report] = field(default_factory=dict, repr=False)

    @classmethod
    def _from_json(cls, content: dict[str, Any]) -> Report:
        shared = {known.name: content[known.name] for known in fields(cls) if known.name != "analyses"}
        named = content.get("analyses", {})
        return cls(**shared, analyses={name: cls._from_json(named[name]) for name in named})

    @classmethod
    def read(cls, path: str | os.PathLike[str]) -> Report:
        """Reads a result that was exported as JSON.

        Args:
            path: The JSON file, or the output directory of a simulation.

        Returns:
            The result.

        Raises:
            ValueError: If the file is not the result of an analysis.
        """
        file = Path(path, "report.json") if Path(path).is_dir() else Path(path)
        try:
            return cls._from_json(json.loads(file.read_bytes()))
        except (KeyError, TypeError, ValueError) as error:
            hint = "export one with `starling run export RUN --to report.json`"
            raise ValueError(f"{file} is not the result of an analysis; {hint}") from error
