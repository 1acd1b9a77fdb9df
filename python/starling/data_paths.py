"""Finds a site's data by name, so that the same script runs at every site."""

from __future__ import annotations

import os
import re
from pathlib import Path

from starling.delivered.job import current_job
from starling.model import Failure


def data(name: str | None = None) -> Path:
    """Returns the path of one of this site's data sets.

    In delivered code, this is the path that the site's owner granted. During `starling run check --sites`, it is the
    bundle's synthetic data. In any other script, `data("chest-scans")` reads the environment variable
    `STARLING_DATA_CHEST_SCANS`, and `data()` reads `STARLING_DATA`.

    Args:
        name: The name of the data set. `None` selects the run's data set.

    Returns:
        The path of a file or a folder.

    Raises:
        Failure: If no such data set is available.

    Example:
        >>> import starling
        >>> images = sorted(starling.data("scans").glob("*.png"))  # doctest: +SKIP
    """
    if (job := current_job()) is not None:
        return job.data_path(name)
    variable = "STARLING_DATA" if name is None else "STARLING_DATA_" + re.sub("[^A-Z0-9]", "_", name.upper())
    if not (path := os.environ.get(variable)):
        what = "the data set" if name is None else f"the data set `{name}`"
        raise Failure(f"the path of {what} is unknown; set the environment variable {variable}", "data")
    return Path(path)
