"""The streams or groups that a name or pattern selects."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from ...client.errors import Forbidden, UnknownStream
from ...client.internal import require_latest_state
from ...client.parameters.arguments import checked_patterns, checked_stream
from ...client.partitions import OFFSET_REASON, partition_required
from ...client.protocol.wire import PATTERN
from ...common.partitions import (
    is_bare,
    is_partition,
    partition_name,
    split_partition,
    stored_name,
    topic_of,
)
from ...common.patterns import Patterns

if TYPE_CHECKING:
    from ...client import GroupInfo, GroupPosition, StreamInfo
    from ...client.api.groups import GroupCalls
    from ...client.api.streams import StreamCalls

Topics: TypeAlias = "dict[str, list[StreamInfo]]"
"""The selected partitions, in order, by the name of their stream."""


def fold_partitions(partitions: Iterable[StreamInfo]) -> Topics:
    topics: Topics = {}
    for partition in sorted(partitions, key=lambda each: split_partition(each.name)):
        topics.setdefault(topic_of(partition.name), []).append(partition)
    return topics


async def partition_names(client: StreamCalls, stream: str) -> list[str]:
    """Return the partitions of a whole stream. Raises UnknownStream; ValueError for a partition."""
    if is_partition(checked_stream(stream)):
        raise ValueError(f"expected a whole stream, got the partition {stream}")
    return [*(await client.stream(stream)).partitions] or [stream]


async def is_topic(client: StreamCalls, name: str) -> bool:
    """Return whether `name` means several partitions.

    A description would list all of them, which could use up the token's byte quota. Without the
    right to list streams, return False: the call itself is then refused if it has to be.
    """
    with suppress(Forbidden):
        return is_bare(name) and bool(await client.streams(partition_name(checked_stream(name), 1)))
    return False


async def require_partition(client: StreamCalls, name: str) -> None:
    """Raise PartitionRequired for a topic's name, also while nodes still accept writes by it."""
    if await is_topic(client, name):
        raise partition_required(name, len(await partition_names(client, name)), OFFSET_REASON)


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
    missing = {stored_name(name) for name in names} - {stored_name(each.name) for each in listed}
    for name in sorted(missing):
        await client.stream(name)  # the node knows whether it is missing or forbidden
    topics = fold_partitions(
        each for each in listed if each.name in names or not each.name.startswith("_")
    )
    if not topics:
        raise UnknownStream(f"no stream matches {pattern}")
    return topics


def named_topics(pattern: str) -> set[str]:
    """Return the streams that a list names in full, whole or by a partition."""
    return {*map(topic_of, Patterns(checked_patterns(pattern)).names)}


async def recreated_topics(client: StreamCalls, pattern: str, topics: Topics) -> set[str]:
    """Return the names in `topics` that belong to other streams by now."""
    ids = {each.id for partitions in topics.values() for each in partitions}
    await require_latest_state(client)
    current = await client.streams(pattern)
    return {stored_name(each.name) for each in current if each.id not in ids} & topics.keys()


async def matching_groups(client: GroupCalls, pattern: str) -> list[GroupInfo]:
    """Return the groups that match a shell pattern."""
    # A node knows only the wildcard `*`, which here replaces all from the first `?` or `[` on.
    wider = re.sub(r"[^A-Za-z0-9._*-].*", "*", pattern, flags=re.DOTALL)
    listed = await client.groups(wider if PATTERN.fullmatch(wider) else None)
    return [group for group in listed if fnmatchcase(group.name, pattern)]


class IdleGroups(NamedTuple):
    """The groups that have had no consumer and no commit for some time."""

    idle: list[GroupInfo]
    open_jobs: dict[str, int]
    """Number of open jobs, by the name of each group that is not idle only because of them."""


def find_idle_groups(groups: Iterable[GroupInfo], idle_ms: int) -> IdleGroups:
    """Return the groups that were unused for `idle_ms`.

    The offset of workers is that of their first open job. While that job stays open, they commit
    nothing, however many later jobs they finish. So a group with open jobs is never idle.
    """
    since = time.time() * 1000 - idle_ms
    found = IdleGroups([], {})
    for group in groups:
        if any(_was_used(position, since) for position in group.streams):
            continue
        if open_jobs := sum(map(_count_open_jobs, group.streams)):
            found.open_jobs[group.name] = open_jobs
        else:
            found.idle.append(group)
    return found


async def active_groups(client: GroupCalls, pattern: str, idle_ms: int) -> set[str]:
    """Return the names of the matching groups that are not idle in the latest state."""
    await require_latest_state(client)
    groups = await matching_groups(client, pattern)
    idle = find_idle_groups(groups, idle_ms).idle
    return {group.name for group in groups} - {group.name for group in idle}


def _was_used(position: GroupPosition, since: float) -> bool:
    is_leased = position.lease is not None and position.lease.expires_in_ms > 0
    return is_leased or (position.committed_at or 0) >= since


def _count_open_jobs(position: GroupPosition) -> int:
    if (jobs := position.jobs) is None:
        return 0
    # A node counts jobs whose records were removed until a worker asks for jobs again. So the
    # count is limited to the retained records that workers have reached. The lag consists of the
    # records that they have not reached, the free jobs, and some of the blocked jobs.
    retained = position.high_watermark - position.log_start_offset
    unreached = max(0, position.lag - jobs.free - jobs.blocked)
    reached = max(0, retained - unreached)
    return min(reached, jobs.free + jobs.taken + jobs.delayed + jobs.blocked)
