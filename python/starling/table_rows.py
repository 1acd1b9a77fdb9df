"""Converts a data frame or an array to the rows that the binary reads, without changing what a cell means."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pandas import DataFrame, Series

# The words that `pandas.read_csv` turns into missing values by default.
_PANDAS_MISSING = {"#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "None", "n/a", "nan", "null"}
_ELEMENT = re.compile(r"(.+)\[(\d+)\]")


def array_columns(columns: Sequence[str], *, is_network: bool) -> list[str] | None:
    """Returns a model's columns in the order of its training table, or `None` if that order is unknown.

    A network sorts its columns by name. So does an analysis that is private, or whose sites have different orders.
    """
    elements = [found for name in columns if (found := _ELEMENT.fullmatch(name))]
    if len(elements) == len(columns) and len({found[1] for found in elements}) == 1:
        return [found[0] for found in sorted(elements, key=lambda found: int(found[2]))]
    keys = list(columns), [_normalised(name) for name in columns]
    is_unknown = is_network or any(names == sorted(names) for names in keys)
    return None if is_unknown and len(columns) > 1 else list(columns)


def _normalised(name: str) -> str:
    return "".join(filter(str.isalnum, name.lower()))


def to_records(
    table: Any, columns: Sequence[str], levels: Mapping[str, Sequence[str]], accepts_arrays: bool
) -> tuple[list[str], list[str]]:
    """Returns each row as a JSON object, and a warning for each column that pandas may have misread.

    Unlike CSV, JSON leaves no dialect to guess.
    """
    frame = _named_frame(table, columns, accepts_arrays)
    names = [str(name) for name in frame.columns]
    if len(set(names)) < len(names):
        raise ValueError(f"X has several columns called `{next(name for name in names if names.count(name) > 1)}`")
    known = {_normalised(name): values for name, values in levels.items()}
    cells, doubts = frame.astype(object).where(frame.notna(), None).set_axis(names, axis=1), []
    for name in (name for name in names if _normalised(name) in known):
        values = known[_normalised(name)]
        lost = sorted(_PANDAS_MISSING.intersection(values).difference(map(str, cells[name].dropna())))
        if lost and cells[name].isna().any():
            doubts.append(
                f"column `{name}` has missing values but never the level `{lost[0]}`, which pandas reads as missing; "
                "pass the path of the file, or read it with `keep_default_na=False`"
            )
        cells[name] = _with_leading_zeros(name, cells[name], values)
    rows = (dict(zip(names, map(_cell, row), strict=True)) for row in cells.to_numpy().tolist())
    return [json.dumps(_padded(row)) for row in rows], doubts


def _named_frame(table: Any, columns: Sequence[str], accepts_arrays: bool) -> DataFrame:
    import pandas as pd

    if isinstance(table, pd.DataFrame):
        return table
    # A table of another library must keep its names, which the constructor would drop.
    frame: DataFrame = table.to_pandas() if hasattr(table, "to_pandas") else pd.DataFrame(table)
    if not isinstance(frame.columns, pd.RangeIndex):
        return frame
    if frame.shape[1] != len(columns):
        raise ValueError(f"X has {frame.shape[1]} columns, but the model expects {len(columns)}: {list(columns)}")
    if not accepts_arrays:
        raise ValueError(
            "X has no column names, and the model does not record the order of its training table; pass a data frame "
            f"with the columns {list(columns)}. In a pipeline, call `set_output(transform='pandas')`"
        )
    return frame.set_axis(list(columns), axis=1)


def _with_leading_zeros(name: str, cells: Series[Any], levels: Sequence[str]) -> Series[Any]:
    """Restores codes such as `02134`, which pandas reads as numbers."""
    import pandas as pd

    codes: dict[int, list[str]] = {}
    for level in filter(str.isdecimal, levels):
        codes.setdefault(int(level), []).append(level)
    if all(same == [str(number)] for number, same in codes.items()):
        return cells

    def restored(cell: Any) -> Any:
        same = [] if isinstance(cell, str) else codes.get(cell, [])
        if len(same) > 1:
            raise ValueError(f"column `{name}` has the number {cell}, which may be any of the codes {same}; pass text")
        return same[0] if same else cell

    return pd.Series([restored(cell) for cell in cells], index=cells.index, dtype=object)


def _padded(row: dict[str, object]) -> dict[str, object]:
    """Adds a cell only where the reader needs one, because errors list the columns. It needs two, and one value."""
    has_value = any(cell is not None and str(cell).strip() for cell in row.values())
    return row if has_value and len(row) > 1 else {**row, "(added by starling)": 0}


def _cell(value: Any) -> object:
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, list | tuple):
        return [None if element != element else _cell(element) for element in value]
    is_plain = value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)
