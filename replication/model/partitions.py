"""Streams of several partitions, which Kafka's clients distribute among consumers.

Each partition is a stream. The first is stored under the bare name, `orders`; the others have their
number as a suffix: `orders@1`, `orders@2`. They are created, altered and deleted together, and
nothing else can have such a name. To clients the bare name is the topic, and `orders@0` its first
partition; only requests and responses have that name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from typing import Final

PARTITIONS_MAX: Final = 1_000
COPY_RECIPE: Final = "docs/reference/topics.md#copying-to-another-number-of-partitions"
"""The manual's section that messages name for a copy with another number of partitions."""
_MARK: Final = "@"
FIRST_SUFFIX: Final = "@0"


def partition_name(whole: str, number: int) -> str:
    return f"{whole}{_MARK}{number}" if number else whole


def topic_partition_name(topic: str, number: int) -> str:
    """Return the name by which clients know a partition of a topic: `orders@0` for the first."""
    return f"{topic}{_MARK}{number}"


def base_stream_name(name: str) -> str:
    """Return the stream name without its partition suffix: `orders` for `orders@2`."""
    return name.partition(_MARK)[0]


def split_partition(name: str) -> tuple[str, int]:
    """Return the name of the whole stream, and the number of the partition `name`."""
    whole, _, number = name.partition(_MARK)
    return whole, int(number or 0)


def partitions_of(streams: Container[str], whole: str) -> list[str]:
    """Return the names of a stream's partitions in order; none if there is no such stream."""
    names: list[str] = []
    while (name := partition_name(whole, len(names))) in streams:
        names.append(name)
    return names


def partition_count(streams: Container[str], whole: str) -> int:
    """Return a stream's number of partitions; 1 for a partition's name, or a missing stream."""
    if partition_name(whole, 1) not in streams:
        return 1
    numbers = range(PARTITIONS_MAX)
    return bisect_left(numbers, True, 2, key=lambda at: partition_name(whole, at) not in streams)


def why_not_fewer(name: str, count: int, wanted: int) -> str:
    """Return the reason why a stream of `count` partitions cannot have `wanted`, with a way out."""
    return (
        f"stream {name} has {count} partitions and cannot have fewer: expected {count} or more,"
        f" got {wanted}. Copy it instead, with its settings and in commit order: see {COPY_RECIPE}"
    )
