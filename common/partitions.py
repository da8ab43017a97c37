"""Error message text about a topic's partitions, shared by clients and nodes."""

from __future__ import annotations

from collections.abc import Sequence


def first_partition_message(names: Sequence[str]) -> str:
    """Return an error suffix saying that only the first of the partitions `names` was searched."""
    others = names[1] if len(names) == 2 else f"{names[1]} to {names[-1]}"
    return (
        f"in {names[0]}, the first of {len(names)} partitions; not searched: {others}."
        ' To search all, pass partition="all", or ?partition=all in HTTP'
    )
