"""Streams of several partitions, which Kafka's clients distribute among consumers.

Each partition is a stream, under its stored name (`common/partitions.py`). They are created,
altered and deleted together, and nothing else can have such a name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from typing import Final

from ...common.partitions import SECOND_SUFFIX, partition_name, stored_partition

PARTITIONS_MAX: Final = 1_000
COPY_RECIPE: Final = "docs/reference/topics.md#copying-to-another-number-of-partitions"
"""The manual's section that messages name for a copy with another number of partitions."""


def is_topic(streams: Container[str], name: str) -> bool:
    """Return whether `name`, as a bare name, means several partitions of `streams`."""
    return name + SECOND_SUFFIX in streams


def partitions_of(streams: Container[str], whole: str) -> list[str]:
    """Return the names of a stream's partitions in order; none if there is no such stream."""
    names: list[str] = []
    while (name := stored_partition(whole, len(names))) in streams:
        names.append(name)
    return names


def partition_count(streams: Container[str], whole: str) -> int:
    """Return a stream's number of partitions; 1 for a partition's name, or a missing stream."""
    if not is_topic(streams, whole):
        return 1
    numbers = range(PARTITIONS_MAX)
    return bisect_left(numbers, True, 2, key=lambda at: partition_name(whole, at) not in streams)


def why_not_fewer(name: str, count: int, wanted: int) -> str:
    """Return the reason why a stream of `count` partitions cannot have `wanted`, with a way out."""
    return (
        f"stream {name} has {count} partitions and cannot have fewer: expected {count} or more,"
        f" got {wanted}. Copy it instead, with its settings and in commit order: see {COPY_RECIPE}"
    )
