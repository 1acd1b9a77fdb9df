"""Masked sites with the policy that `starling init site` writes, for studies of several runs."""

import json

import pandas as pd
import tomllib

from harness.processes import Processes
from harness.settings import Settings, merged
from harness.targets import Coordinator, Outcome


def preset_policy(processes: Processes, table: str) -> Settings:
    """Returns the `[policy]` of the preset `consortium`."""
    processes.run("starling", "init", "site", table, "--preset=consortium", "--out=preset.toml", "--force")
    return dict(tomllib.loads((processes.folder / "preset.toml").read_text())["policy"])


def consortium(
    processes: Processes, tables: dict[str, pd.DataFrame], table: Settings | None = None, **policy: object
) -> Coordinator:
    """Starts a site for each table, with the preset's policy apart from approvals and the keys in `policy`."""
    (processes.folder / "sites").mkdir()
    for name, rows in tables.items():
        rows.to_csv(processes.folder / f"sites/{name}.csv", index=False)
    keys = {**preset_policy(processes, f"sites/{min(tables)}.csv"), "runs": "all", **policy}
    shared = {"policy": keys, "secure": {"secret": processes.new_secret(), "required": False}}
    own = {name: {"data.t": {"kind": "table", "path": f"sites/{name}.csv", **(table or {})}} for name in tables}
    return Coordinator(processes, {name: merged(shared, keys) for name, keys in own.items()})


def study(analyses: Settings, *where: str, sites: str = "abc", **data: object) -> Settings:
    """Returns a masked run of named analyses."""
    filters = {"where": list(where)} if where else {}
    cohort = {"workers": list(sites), "min_workers": len(sites)}
    return {"name": "r", "secure": {}, "cohort": cohort, "data": {"name": "t", **filters, **data}, "analyses": analyses}


def exported(outcome: Outcome) -> Settings:
    """Returns the exported report of a run that must have finished."""
    assert outcome.error is None, outcome.error
    return dict(json.loads(outcome.models[0].read_text()))
