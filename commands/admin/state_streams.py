"""The streams that hold state: their old records are needed as much as their new ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from ...client.internal import indexes_by_stream
from ...common.partitions import stored_name, topic_of

if TYPE_CHECKING:
    from ...client import AsyncClient, IndexInfo, StreamInfo

StateKind: TypeAlias = Literal["compacted", "eventsourcing"]

STATE_REASONS: Final = {
    "compacted": "it is compacted",
    "eventsourcing": "it belongs to an eventsourcing application",
}

_ADAPTER_INDEXES: Final = (
    {("by-event", "header:event")},
    {("type", "header:type"), ("tag", "header:tags[]")},
)
"""The indexes that the adapter for `eventsourcing` gives the streams that it needs whole."""


def is_compacted(info: StreamInfo) -> bool:
    return "compact" in str(info.config.get("cleanup.policy"))


def eventsourcing_indexes(indexes: Iterable[IndexInfo]) -> list[str]:
    """Return the names of the indexes that mark a stream of the adapter; none for other streams."""
    defined = {(each.name, each.on) for each in indexes}
    for required in _ADAPTER_INDEXES:
        if required <= defined:
            return sorted(name for name, _ in required)
    return []


async def find_state_kinds(
    client: AsyncClient, partitions: Sequence[StreamInfo]
) -> dict[str, StateKind]:
    """Return the streams that hold state, among those of `partitions`."""
    others = {topic_of(each.name) for each in partitions if not is_compacted(each)}
    indexes = await indexes_by_stream(client, sorted(others)) if others else {}
    return state_kinds(partitions, indexes)


def state_kinds(
    partitions: Iterable[StreamInfo], indexes: Mapping[str, list[IndexInfo]]
) -> dict[str, StateKind]:
    """Return the streams that hold state, given the indexes by partition."""
    kinds: dict[str, StateKind] = {}
    for partition in partitions:
        if is_compacted(partition):
            kinds[topic_of(partition.name)] = "compacted"
        elif eventsourcing_indexes(indexes.get(stored_name(partition.name), ())):
            kinds[topic_of(partition.name)] = "eventsourcing"
    return kinds
