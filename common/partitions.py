"""Wording about a topic's partitions that clients and nodes share."""

from __future__ import annotations

from collections.abc import Sequence


def only_in_first(names: Sequence[str]) -> str:
    """Return the end of an error about a look-up in the first of a topic's partitions, `names`."""
    others = names[1] if len(names) == 2 else f"{names[1]} to {names[-1]}"
    return f"in {names[0]}, the first of {len(names)} partitions; not searched: {others}"
