"""Splits the standard error of a `starling` command by the prefixes `error: ` and `warning: `."""

import re


def final_error(log: str) -> str | None:
    """Returns the error with which a command's standard error ends, or `None` if it has none."""
    _, found, reason = f"\n{log}".rpartition("\nerror: ")
    return reason.strip() if found else None


def is_warning(line: str) -> bool:
    """Returns whether a line is a warning."""
    return line.startswith("warning: ")


def replace_file(message: str, path: str, name: str) -> str:
    """Replaces a file, and the line number that follows it, with `name`."""
    return re.sub(rf"{re.escape(path)}(: line \d+)?", name, message)
