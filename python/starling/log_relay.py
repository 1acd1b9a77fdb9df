"""Passes the parts of a local worker's log that concern the user's model on to standard error."""

from __future__ import annotations

import re
import sys
from pathlib import Path

# A line of the binary's own log: the time, the level, the source and the message.
LOG_LINE = re.compile(r"\d{4}-\d\d-\d\dT\S+ +(?P<level>[A-Z]+) (?P<source>\S+): (?P<message>.*)")
# The sources of warnings that stay at the site, so that watching the run does not show them.
MODEL_SOURCES = ("training::update_warnings", "training::objective::process::metrics", "site::gateway")


class LogRelay:
    """Follows a worker's log. It relays the output of the worker's script and the binary's warnings about the model."""

    def __init__(self, worker: str, log: Path) -> None:
        self._worker, self._log, self._position = worker, log, 0
        self._warnings: set[str] = set()

    def relay(self) -> None:
        """Prints the relevant lines that were completed since the last call."""
        with self._log.open("rb") as file:
            file.seek(self._position)
            complete, newline, _ = file.read().rpartition(b"\n")
        self._position += len(complete + newline)
        for line in complete.decode(errors="replace").splitlines():
            if (logged := LOG_LINE.fullmatch(line)) is None:
                print(f"{self._worker}: {line}", file=sys.stderr)
            elif logged["level"] == "WARN" and logged["source"] in MODEL_SOURCES:
                self._warn_once(logged["message"])

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            print(f"{self._worker}: warning: {message}", file=sys.stderr)
