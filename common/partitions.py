"""The grammar of a stream's name, and the headers and error text about a topic's partitions.

| name | meaning |
|---|---|
| `orders` | a *bare* name: to clients, a stream with all its partitions |
| `orders@0`, `orders@2` | one partition, by its *public* name |
| `orders`, `orders@2` | one partition, by its *stored* name: in the state, and in every file |
| `@orders-*,stock` | a group's position in the global order of these patterns |

No other module takes a name apart, or puts one together.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

FEATURE_LEVEL_HEADER: Final = "Cute-Feature-Level"
"""Response header with the cluster's feature level, by which clients of 0.17.0 recognize topics."""
FIRST_PARTITION_HEADER: Final = "Cute-First-Partition"
"""Request header that lists the bare names which mean `NAME@0`, separated by commas."""

_MARK: Final = "@"
_NUMBER_AT_END: Final = re.compile(r"@([0-9]{1,9})\Z")
FIRST_SUFFIX: Final = "@0"
SECOND_SUFFIX: Final = "@1"
"""The end of the name of the partition that makes a stream a topic."""
EVERY_PARTITION: Final = "@*"
"""The end of a pattern that matches each partition of its streams."""


def is_bare(name: str) -> bool:
    return _MARK not in name


def is_partition(name: str) -> bool:
    """Return whether `name` has a partition's number, which a stored first partition lacks."""
    return name.find(_MARK) > 0


def is_partition_of(name: str, topic: str) -> bool:
    """Return whether `name` is `topic` with a well-formed number."""
    whole, _, number = name.partition(_MARK)
    return whole == topic and number.isdecimal()


def topic_of(partition: str) -> str:
    """Return the name without its partition's number: `orders` for `orders@2`."""
    return partition.partition(_MARK)[0]


def number_of(partition: str) -> int:
    """Return a partition's number, given its public or its stored name."""
    return int(partition.partition(_MARK)[2] or 0)


def number_at_end(text: str) -> int:
    """Return the partition's number with which any text ends, such as an input's field; else 0."""
    found = _NUMBER_AT_END.search(text)
    return int(found[1]) if found else 0


def split_partition(partition: str) -> tuple[str, int]:
    return topic_of(partition), number_of(partition)


def partition_name(topic: str, number: int) -> str:
    """Return a partition's public name: `orders@0` for the first."""
    return f"{topic}{_MARK}{number}"


def partition_names(topic: str, count: int) -> list[str]:
    return [partition_name(topic, number) for number in range(count)]


def stored_partition(topic: str, number: int) -> str:
    """Return a partition's stored name: `orders` for the first."""
    return partition_name(topic, number) if number else topic


def public_name(stored: str) -> str:
    """Return the name by which calls address a stored name: `orders@0` for `orders`.

    The name of a partition, or of a position in the global order, stays as it is.
    """
    return stored if _MARK in stored else stored + FIRST_SUFFIX


def stored_name(public: str) -> str:
    """Return the name under which a partition is stored: `orders` for `orders@0`."""
    return public if is_global_order(public) else public.removesuffix(FIRST_SUFFIX)


def is_global_order(name: str) -> bool:
    """Return whether `name` denotes a position in the global order, rather than a stream."""
    return name.startswith(_MARK)


def order_name(patterns: str) -> str:
    """Return the name of a position in the global order of comma-separated patterns."""
    return _MARK + patterns


def order_patterns(name: str) -> str:
    """Return the patterns in the name of a position; a stream's name is its own pattern."""
    return name.removeprefix(_MARK)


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
