"""The calls and faults of a round, in the form that the checker reads."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

OK: Final = "ok"
UNKNOWN: Final = "unknown"
REFUSED: Final = "refused"
UNAVAILABLE: Final = "unavailable"
"""The outcome of a call that had no effect, and shows nothing of the state."""
_BEGAN_NS: Final = time.monotonic_ns()


def now() -> int:
    """Return the microseconds since the campaign began."""
    return (time.monotonic_ns() - _BEGAN_NS) // 1000


@dataclass
class Attempt:
    """One request of a write, from its delivery to a node until that node's response."""

    fault: str = ""
    node: str = ""
    start: int = 0
    end: int = 0
    outcome: str = UNAVAILABLE
    """`OK`, `UNKNOWN`, `REFUSED`, or `UNAVAILABLE` if the request reached no node."""


@dataclass
class Call:
    """One call of the client. `checker/history.go` lists the arguments and results."""

    program: int
    operation: str
    arguments: dict[str, Any]
    start: int = field(default_factory=now)
    end: int = 0
    outcome: str = UNKNOWN
    """`OK`, `UNKNOWN`, `UNAVAILABLE`, or the code of a refusal."""
    detail: str = ""
    result: dict[str, Any] = field(default_factory=dict)
    attempts: list[Attempt] = field(default_factory=list)


@dataclass
class Fault:
    name: str
    start: int
    end: int


@dataclass
class History:
    """The calls on one stream name, and the faults of the nodes meanwhile."""

    calls: list[Call] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)

    def save(self, path: Path) -> None:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self)))
