"""Run settings, given as the path of a run file or as a dictionary with the same structure."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from starling.errors import StarlingError
from starling.standard_error import replace_file

RunSettings = str | os.PathLike[str] | Mapping[str, Any]


@contextmanager
def run_file(settings: RunSettings) -> Iterator[str]:
    """Yields the path of a run file with these settings. A file that is written for a dictionary is then removed."""
    if not isinstance(settings, Mapping):
        path = os.fspath(settings)
        yield os.path.join(os.curdir, path) if path.startswith("-") else path
        return
    text = to_toml(_with_compiled_rule(settings))
    try:
        # The binary resolves paths in a run file against the file's folder, and a dictionary means the current one.
        descriptor, path = tempfile.mkstemp(".toml", ".settings-", os.curdir)
    except OSError:
        descriptor, path = tempfile.mkstemp(".toml", "settings-")
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
        yield path
    except StarlingError as error:  # The caller has never seen this file.
        error.args = (replace_file(str(error), path, "the run settings"),)
        raise
    finally:
        with suppress(FileNotFoundError):
            os.unlink(path)


def _with_compiled_rule(settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Replaces a class or an instance under `algorithm.class`, as from a notebook, by its formulas."""
    algorithm = settings.get("algorithm")
    if not isinstance(algorithm, Mapping) or isinstance(algorithm.get("class"), str | os.PathLike | None):
        return settings
    from starling.rule import PeerRule, Rule, RuleError, compile_peer_rule, compile_rule

    rule = algorithm["class"]() if isinstance(algorithm["class"], type) else algorithm["class"]
    if not isinstance(rule, Rule | PeerRule):
        raise TypeError(f'the run setting `algorithm.class` is {rule!r}; expected a `Rule`, or "FILE.py:CLASS"')
    program = compile_peer_rule(rule) if isinstance(rule, PeerRule) else compile_rule(rule)
    if "code" in program:
        raise RuleError('a `@live` step runs in its own process; save it in a file, and pass "FILE.py:CLASS"')
    others = {key: value for key, value in algorithm.items() if key != "class"}
    return {**settings, "algorithm": {"kind": "custom", **others, "program": program}}


def to_toml(settings: Mapping[str, Any]) -> str:
    """Formats settings as TOML. Keys whose value is `None` are left out, so that they take their defaults."""
    tables = {key: value for key, value in settings.items() if isinstance(value, Mapping)}
    lines = _entries({key: value for key, value in settings.items() if key not in tables}, "")
    for key, table in tables.items():
        lines += ["", f"[{_key(key)}]", *_entries(table, f"{key}.")]
    return "\n".join(lines) + "\n"


def _entries(table: Mapping[str, Any], prefix: str) -> list[str]:
    return [f"{_key(key)} = {_value(value, f'{prefix}{key}')}" for key, value in table.items() if value is not None]


def _key(key: object) -> str:
    if not isinstance(key, str):
        raise TypeError(f"the run settings have the key {key!r}; expected a string")
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _string(key)


def _string(text: str) -> str:
    # TOML's escapes include JSON's, but TOML also forbids a literal DEL character.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _value(value: Any, path: str) -> str:
    if hasattr(value, "tolist"):  # A NumPy or PyTorch scalar or array.
        value = value.tolist()
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return str(int(value))
        case float():
            return repr(float(value))
        case str():
            return _string(value)
        case os.PathLike():
            return _string(os.fsdecode(value))
        case Mapping():
            return "{ " + ", ".join(_entries(value, f"{path}.")) + " }"
        case list() | tuple() | range():
            return "[" + ", ".join(_value(item, f"{path}[{index}]") for index, item in enumerate(value)) + "]"
    raise TypeError(f"the run setting `{path}` is {value!r}; expected a number, string, boolean, list or dictionary")


def flatten_keys(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Joins the keys of nested dictionaries with dots, as in `local.lr`."""
    flat: dict[str, Any] = {}
    for key, value in settings.items():
        flat |= flatten_keys(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {prefix + key: value}
    return flat
