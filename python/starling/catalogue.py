"""What site owners have published about their data sets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Catalogue:
    """The result of `Client.catalogue`.

    Attributes:
        entries: One dictionary per site and data set, with the fields that `starling catalogue --json` prints.

    Example:
        >>> pandas.DataFrame(client.catalogue().columns("heart"))  # doctest: +SKIP
    """

    entries: list[dict[str, Any]]

    def columns(self, dataset: str) -> dict[str, dict[str, str]]:
        """Lists the columns of a data set at each site.

        Args:
            dataset: The name of the data set.

        Returns:
            For each site, the type of each of its columns.

        Raises:
            KeyError: If no site has published the data set.
        """
        entries = [entry for entry in self.entries if entry["dataset"] == dataset]
        if not entries:
            known = ", ".join(sorted({entry["dataset"] for entry in self.entries})) or "none"
            raise KeyError(f"the catalogue has no data set {dataset!r}; it has: {known}")
        return {entry["site"]: {column["name"]: column["type"] for column in entry["columns"]} for entry in entries}
