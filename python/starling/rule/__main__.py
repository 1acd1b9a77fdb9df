"""The command line that the `starling` binary uses to load a custom algorithm.

`python -m starling.rule json FILE.py:CLASS` prints the compiled rule. `python -m starling.rule serve FILE.py:CLASS`
serves an `apply` method that is decorated with `@live`.
"""

from __future__ import annotations

import importlib.util
import json
import sys
import traceback
from pathlib import Path
from types import ModuleType

from starling.rule import server_process
from starling.rule.compiler import Rule, compile_rule
from starling.rule.formula import RuleError
from starling.rule.peer import PeerRule, compile_peer_rule


def load(name: str) -> Rule | PeerRule:
    """Imports and instantiates the rule named by `FILE.py:CLASS`."""
    path, _, kind = name.rpartition(":")
    found = _module(Path(path))
    rules = [
        key for key, value in vars(found).items() if isinstance(value, type) and issubclass(value, (Rule, PeerRule))
    ]
    own = [key for key in rules if vars(found)[key].__module__ == found.__name__]
    if kind not in rules:
        raise RuleError(f"there is no rule `{kind}`; the file defines {', '.join(own) or 'no rules'}")
    rule = getattr(found, kind)()
    assert isinstance(rule, Rule | PeerRule)
    return rule


def _module(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise RuleError(f"{path} is not a Python file; expected FILE.py:CLASS")
    found = importlib.util.module_from_spec(spec)
    sys.path.insert(0, str(path.parent.resolve()))  # Lets the file import modules from its own directory.
    sys.modules[path.stem] = found
    spec.loader.exec_module(found)
    return found


def format_error(error: Exception, path: str) -> str:
    """Formats an error as one line, with its line number in the file `path` if it has one."""
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
    place = f"line {lines[-1]}: " if lines else ""
    return place + (str(error) if isinstance(error, RuleError) else f"{type(error).__name__}: {error}")


def main(arguments: list[str]) -> int:
    """Runs the command and returns its exit code."""
    match arguments:
        case ["json" | "serve" as what, name]:
            pass
        case _:
            print("expected: json FILE.py:CLASS, or serve FILE.py:CLASS", file=sys.stderr)
            return 2
    try:
        rule = load(name)
        if what == "serve":
            return server_process.main(rule)
        print(json.dumps(compile_peer_rule(rule) if isinstance(rule, PeerRule) else compile_rule(rule)))
    except Exception as error:
        print(format_error(error, name.rpartition(":")[0]), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
