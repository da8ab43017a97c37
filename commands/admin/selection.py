"""The streams or groups that a name or pattern selects."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, TypeAlias

from ...client.arguments import checked_patterns, checked_stream
from ...client.errors import UnknownStream
from ...client.partitions import silence_partition_warning
from ...client.protocol.wire import PATTERN
from ...common.patterns import Patterns
from ...replication.model.partitions import base_stream_name, split_partition

if TYPE_CHECKING:
    from ...client import GroupInfo, StreamInfo
    from ...client.api.groups import GroupCalls
    from ...client.api.streams import StreamCalls

Topics: TypeAlias = "dict[str, list[StreamInfo]]"
"""The selected partitions, in order, by the name of their stream."""


def fold_partitions(partitions: Iterable[StreamInfo]) -> Topics:
    topics: Topics = {}
    for partition in sorted(partitions, key=lambda each: split_partition(each.name)):
        topics.setdefault(base_stream_name(partition.name), []).append(partition)
    return topics


async def partition_names(client: StreamCalls, stream: str) -> list[str]:
    """Return the partitions of a whole stream. Raises UnknownStream; ValueError for a partition."""
    if "@" in checked_stream(stream):
        raise ValueError(f"expected a whole stream, got the partition {stream}")
    return [*(await client.stream(stream)).partitions] or [stream]


async def matching_topics(client: StreamCalls, pattern: str) -> Topics:
    """Return the streams that match, without the system's."""
    listed = await client.streams(pattern)
    return fold_partitions(each for each in listed if not each.name.startswith("_"))


async def required_topics(client: StreamCalls, pattern: str) -> Topics:
    """Return the streams that match; a system stream only if it is named in full.

    Raises UnknownStream if nothing matches, or a name in the list does not exist.
    """
    names = Patterns(checked_patterns(pattern)).names
    listed = await client.streams(pattern)
    missing = {name.removesuffix("@0") for name in names} - {each.name for each in listed}
    for name in sorted(missing):
        await client.stream(name)  # the node knows whether it is missing or forbidden
    topics = fold_partitions(
        each for each in listed if each.name in names or not each.name.startswith("_")
    )
    if not topics:
        raise UnknownStream(f"no stream matches {pattern}")
    silence_partition_warning(*topics)  # the selection covers their partitions
    return topics


async def recreated_topics(client: StreamCalls, pattern: str, topics: Topics) -> set[str]:
    """Return the names in `topics` that belong to other streams by now."""
    ids = {each.id for partitions in topics.values() for each in partitions}
    current = await client.streams(pattern)
    return {each.name for each in current if each.id not in ids} & topics.keys()


async def matching_groups(client: GroupCalls, pattern: str, idle_ms: int | None) -> list[GroupInfo]:
    """Return the groups that match a shell pattern, and were unused for `idle_ms` if it is set."""
    # A node knows only the wildcard `*`, which here replaces all from the first `?` or `[` on.
    wider = re.sub(r"[^A-Za-z0-9._*-].*", "*", pattern, flags=re.DOTALL)
    listed = await client.groups(wider if PATTERN.fullmatch(wider) else None)
    found = [group for group in listed if fnmatchcase(group.name, pattern)]
    return [group for group in found if idle_ms is None or _is_idle(group, idle_ms)]


def _is_idle(group: GroupInfo, idle_ms: int) -> bool:
    before = time.time() * 1000 - idle_ms
    return all(
        (each.committed_at or 0) < before and not (each.lease and each.lease.expires_in_ms)
        for each in group.streams
    )
