"""The names of a topic's partitions. `orders` is the topic, and `orders@0` its first partition."""

from __future__ import annotations

from .errors import PartitionRequired

FIRST_SUFFIX = "@0"
OFFSET_REASON = "an offset belongs to one of them"


def partition_name(topic: str, number: int) -> str:
    return f"{topic}@{number}"


def partition_names(topic: str, count: int) -> list[str]:
    return [partition_name(topic, number) for number in range(count)]


def first_partition(stream: str) -> str:
    """Return the name by which calls address a stored name: `orders@0` for `orders`.

    The name of a partition, or of a position in the global order, stays as it is.
    """
    return stream if "@" in stream else stream + FIRST_SUFFIX


def stored_name(stream: str) -> str:
    """Return the name under which listings and files have a partition: `orders` for `orders@0`."""
    return stream if stream.startswith("@") else stream.removesuffix(FIRST_SUFFIX)


def topic_name(stream: str) -> str:
    """Return the name of the topic to which a partition belongs: `orders` for `orders@2`."""
    return stream.partition("@")[0]


def partition_required(
    topic: str, count: int, reason: str = "this call needs one of them"
) -> PartitionRequired:
    """Return the refusal of a call that cannot cover the `count` partitions of `topic`."""
    names = partition_names(topic, count)
    listed = f"{names[0]} {'and' if count == 2 else 'to'} {names[-1]}"
    return PartitionRequired(
        f"{topic} is a topic with {count} partitions, and {reason}: use {listed}",
        facts={"stream": topic, "partitions": names},
    )
