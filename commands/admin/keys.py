"""The partitions to which records go by their keys."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeAlias

from ...client.errors import UnknownStream
from ...client.internal import require_latest_state
from ...client.partitions import partition_of, told
from ...client.record import Record
from .selection import partition_names

if TYPE_CHECKING:
    from ...client.api.streams import StreamCalls

Records: TypeAlias = list[Record | bytes | str]


async def partitions_for_keys(client: StreamCalls, stream: str, key: bytes | None) -> list[str]:
    """Return the partitions of a stream; with `key`, only the one that `Client.partition` picks.

    A missing stream has one, which the append creates or reports.
    """
    await require_latest_state(client)
    try:
        names = await partition_names(client, stream)
    except UnknownStream:
        return [stream]
    told.add(stream)
    return names if key is None else [names[partition_of(key, len(names))]]


def split_by_key(records: Records, partitions: Sequence[str]) -> dict[str, Records]:
    """Return the records by partition, in their order. One without a key goes to the first."""
    if len(partitions) == 1 and records:
        return {partitions[0]: records}
    split: dict[str, Records] = {}
    for record in records:
        key = record.key if isinstance(record, Record) else None
        number = 0 if key is None else partition_of(key, len(partitions))
        split.setdefault(partitions[number], []).append(record)
    return split


async def tombstone_caveats(client: StreamCalls, partition: str, key: bytes) -> list[str]:
    """Describe why a tombstone in `partition` may leave the values of its key in place."""
    info = await client.stream(partition)
    caveats = []
    if "compact" not in str(info.config.get("cleanup.policy")):
        caveats.append(f"{partition} is not compacted, so the key's earlier records stay readable")
    if info.partitions:
        hashed = info.partitions[partition_of(key, len(info.partitions))]
        if hashed != partition:
            caveats.append(
                f"the tombstone is in {partition}, and does not delete the records that Kafka"
                f" clients or --by-key have sent to {hashed}"
            )
    return caveats
