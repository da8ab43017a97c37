"""Headers and error text about a topic's partitions, shared by clients and nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

FEATURE_LEVEL_HEADER: Final = "Cute-Feature-Level"
"""Response header with the cluster's feature level, by which clients of 0.17.0 recognize topics."""
FIRST_PARTITION_HEADER: Final = "Cute-First-Partition"
"""Request header that lists the bare names which mean `NAME@0`, separated by commas."""


def first_partition_message(names: Sequence[str]) -> str:
    """Return an error suffix saying that only the first of the partitions `names` was searched."""
    others = names[1] if len(names) == 2 else f"{names[1]} to {names[-1]}"
    return (
        f"in {names[0]}, the first of {len(names)} partitions; not searched: {others}."
        ' To search all, pass partition="all", or ?partition=all in HTTP'
    )


def part_place(kind: str, at: int) -> str:
    """Return the entry of `Cute-First-Partition` for one part of a transaction: `commits[0]`.

    An entry with the name would also apply to the parts that mean the whole topic.
    """
    return f"{kind}[{at}]"
