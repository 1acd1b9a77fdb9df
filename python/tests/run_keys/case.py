"""How a test sets one key."""

from dataclasses import dataclass, field
from typing import Any

from harness.settings import Settings, merged


@dataclass
class Case:
    """Two run files that differ in one key."""

    key: str
    value: Any
    given: Settings = field(default_factory=dict)
    """Settings of both files."""
    also: Settings = field(default_factory=dict)
    """Settings that must change together with the key."""
    fails: bool = False
    """The effect is that a run is refused or cannot proceed."""
    when: str = ""
    """Names `given` if the key may be unused or unsupported under it. Other cases must have an effect somewhere."""
    shown_by: str = ""
    """Tests that show the effect with faults or timing, as `FILE::TEST` with spaces between. They excuse `shown_in`."""
    shown_in: tuple[str, ...] = ()

    @property
    def kind(self) -> str | None:
        """The `kind` of the key's table."""
        table: Any = merged(self.given)
        *sections, key = self.key.split(".")
        for section in sections:
            table = table[int(section)] if isinstance(table, list) else table.get(section, {})
        return None if key == "kind" else table.get("kind")

    def __str__(self) -> str:
        return "-".join(filter(None, [self.key, self.kind, self.when]))


def table(path: str, given: Settings | None = None, /, **keys: Any) -> list[Case]:
    """Returns a case for each key of a table. A required key has a pair of values, and `kind` may have one."""
    required = {key: value[0] for key, value in keys.items() if isinstance(value, tuple)}
    if isinstance(keys.get("kind"), str):
        required["kind"] = keys.pop("kind")
    given = {**(given or {}), **({path: required} if required else {})}
    return [Case(f"{path}.{key}", value[1] if key in required else value, given) for key, value in keys.items()]
