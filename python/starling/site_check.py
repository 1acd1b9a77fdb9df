"""The result of checking a run file against the sites of a federation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class SiteCheck:
    """What `Client.check_sites` found.

    Attributes:
        id: The ID under which the sites logged the check.
        status: The highest severity: `ready`, `unchecked`, `warning`, `unanswered` or `problem`.
        sites: The highest severity at each site, by name.
        findings: Rows with `site`, `severity`, `topic` and `message`, which `pandas.DataFrame` accepts. `site` is
            `None` for a finding about the run as a whole.

    Example:
        >>> check = client.check_sites("run.toml")  # doctest: +SKIP
        >>> check.ok, check.sites  # doctest: +SKIP
    """

    id: str
    status: str
    sites: Mapping[str, str]
    findings: list[dict[str, str | None]]

    @property
    def ok(self) -> bool:
        """Whether no site is offline or late, and no problem was found. Some parts may be unchecked."""
        return self.status in ("ready", "unchecked", "warning")
