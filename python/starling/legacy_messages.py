"""Reads the text that the `starling` binary prints without a code. No other module may match on its messages.

The literals here are those of released binaries, so they never change.
"""

import re


def final_error(log: str) -> str | None:
    """Returns the error with which a command's standard error ends, or `None` if it has none."""
    _, found, reason = f"\n{log}".rpartition("\nerror: ")
    return reason.strip() if found else None


def is_coordinator_warning(line: str) -> bool:
    """Returns whether a line of `run watch` warns about the coordinator, for example about its full disk."""
    return line.startswith("warning: the coordinator")


def replace_file(message: str, path: str, name: str) -> str:
    """Replaces a file, and the line number that follows it, with `name`."""
    return re.sub(rf"{re.escape(path)}(: line \d+)?", name, message)
