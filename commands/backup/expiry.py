"""Settings that would remove what a restore has just brought back."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from cute_logger.common.partitions import topic_of
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.idle_streams import due_deletions
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.retention import retention_start
from cute_logger.replication.state.stream import Stream

SOON_MS = 60_000
"""Time within which nobody can be expected to look at a restored stream."""
COPY_MS = 3_600_000
"""Time for which a copy under another name keeps its records, at least."""
_NAMES_MAX = 10


def names_text(names: Collection[str]) -> str:
    """Return the first few names in order, and how many more there are."""
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(sorted(names)[:_NAMES_MAX]) + more


def removal_warnings(machine: StateMachine) -> list[str]:
    """Return warnings about the streams that a cluster with this state soon empties or deletes."""
    then_ms = machine.log_time + SOON_MS

    def loses_most(stream: Stream) -> bool:
        return 2 * retention_start(stream, then_ms) > stream.log_start_offset + stream.next_offset

    streams = (each for each in machine.streams.values() if each.has_retention)
    idle = (  # a new leader first waits for clients to return
        name
        for name in due_deletions(machine, then_ms)
        if machine.streams[name].number(policy.DELETE_IDLE) <= SOON_MS
    )
    rows: list[tuple[str, Iterable[str]]] = [
        ("retention removes most records of", (each.name for each in streams if loses_most(each))),
        (f"{policy.DELETE_IDLE} deletes", idle),
    ]
    return [
        f"{what} {names_text(names)} within a minute of the start. To prevent that, start the nodes"
        " with --retention-period 1h, and change the setting with `cute stream alter`"
        for what, found in rows
        if (names := {topic_of(name) for name in found if not name.startswith("_")})
    ]


def imminent_limits(stream: Stream, within_ms: int) -> list[str]:
    """Return the settings that remove a new stream's records, or itself, in `within_ms`."""
    names = ["retention.ms"] if policy.has_delete_policy(stream.config) else []
    names = [name for name in names if 0 <= stream.number(name) < within_ms]
    return names + [policy.DELETE_IDLE] * (0 <= stream.number(policy.DELETE_IDLE) < SOON_MS)


def exceeded_limits(partitions: Sequence[Stream]) -> list[str]:
    """Return the limits on size and length that the partitions exceed."""
    sizes = {
        "retention.bytes": max(each.size_bytes for each in partitions),
        "retention.records": max(map(record_count, partitions)),
    }
    first = partitions[0]
    exceeded = [name for name, size in sizes.items() if 0 <= first.number(name) < size]
    return exceeded if policy.has_delete_policy(first.config) else []


def record_count(stream: Stream) -> int:
    """Return the number of records; it may be too high if a compacted segment was trimmed."""
    return min(stream.segments.count, stream.next_offset - stream.log_start_offset)
