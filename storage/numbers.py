"""The bounds of numbers that come from files and from other nodes."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

NUMBER_MAX = 2**63 - 1

Number: TypeAlias = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
"""A Raft index, term or position that fits its field in a file, and the kernel's off_t."""


def clamp(measurement: int) -> int:
    """Return the `Number` that is nearest to a measurement."""
    return min(max(measurement, 0), NUMBER_MAX)
