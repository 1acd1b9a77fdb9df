"""Run files and configuration files as dictionaries."""

import copy
import json
from pathlib import Path
from typing import Any

Settings = dict[str, Any]


def merged(*layers: Settings) -> Settings:
    """Applies the layers in order. A key may be a dotted path, and the value `None` removes it."""
    result: Settings = {}
    for layer in layers:
        for path, value in layer.items():
            *sections, key = path.split(".")
            table: Any = result
            for section in sections:
                table = table[int(section)] if isinstance(table, list) else table.setdefault(section, {})
            if value is None:
                table.pop(key, None)
            else:
                table[key] = copy.deepcopy(value)
    return result


def write_toml(path: Path, settings: Settings) -> Path:
    """Writes the settings to a file and returns its path."""
    path.write_text("".join(f"{key} = {_inline(value)}\n" for key, value in settings.items()))
    return path


def _inline(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(key)} = {_inline(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_inline, value)) + "]"
    return json.dumps(str(value) if isinstance(value, Path) else value)


def privacy(mechanism: str, **keys: Any) -> Settings:
    """Returns a valid `[privacy]` section for a mechanism."""
    common = {"unit": "client", "adjacency": "zero_out", "mechanism": mechanism, "sampling": {"kind": "everyone"}}
    specific: dict[str, Settings] = {
        "dp_sgd": {"unit": "record"},
        "local_gaussian": {"adjacency": "replace_one"},
        "dp_ftrl": {
            "sampling": None,
            "participation": {"most": 3},
            "strategy": {"kind": "toeplitz", "factor": {"kind": "square_root"}},
        },
        "skellam": {"least_shares": 2},
        "distributed_discrete_gaussian": {"least_shares": 2},
    }
    noise = {"clip_norm": 0.1, "noise_multiplier": 2.0, "delta": 1e-5}
    return merged(common, noise, specific.get(mechanism, {}), keys)


def open_site(role: str, config: Settings) -> Settings:
    """Adds a policy that withholds no more than the site's other keys imply."""
    describes = config.get("send_statistics", config.get("describes_data", True))
    is_open = describes and not config.keys() & {"budgets", "secure"}
    policy = {"min_records": 1 if describes else 5, "score_histograms": True}
    keys: Settings = {"policy": policy | {"expressions": is_open, "site_variable": is_open}}
    if role == "peer":
        keys["model_readers"] = ["operator *"]
        keys |= {} if "tells_scores" in config else {"report_metrics": True}
    return keys | config


def is_analysis(run: Settings) -> bool:
    """Returns whether a run file has one or several analyses."""
    return "analysis" in run or "analyses" in run
