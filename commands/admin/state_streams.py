"""The streams that hold state: their old records are needed as much as their new ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from ...replication.model.partitions import base_stream_name

if TYPE_CHECKING:
    from ...client import IndexInfo, StreamInfo

StateKind: TypeAlias = Literal["compacted", "eventsourcing"]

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


def state_kinds(
    partitions: Iterable[StreamInfo], indexes: Mapping[str, list[IndexInfo]]
) -> dict[str, StateKind]:
    """Return the streams that hold state, given the indexes by partition."""
    kinds: dict[str, StateKind] = {}
    for partition in partitions:
        if is_compacted(partition):
            kinds[base_stream_name(partition.name)] = "compacted"
        elif eventsourcing_indexes(indexes.get(partition.name, ())):
            kinds[base_stream_name(partition.name)] = "eventsourcing"
    return kinds
