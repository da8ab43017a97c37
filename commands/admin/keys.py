"""The partitions to which records go by their keys."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from ...client.errors import UnknownStream
from ...client.internal import require_latest_state
from ...client.partitions import Partitioner, partition_of, silence_partition_warning
from ...client.record import Record
from .selection import partition_names

if TYPE_CHECKING:
    from ...client.api.streams import StreamCalls

Records: TypeAlias = list[Record | bytes | str]


@dataclass(frozen=True, slots=True)
class KeyRouter:
    """The partitions that may get records, and the hash that chooses among them."""

    partitions: Sequence[str]
    partitioner: Partitioner = "murmur2"

    def partition_for(self, key: bytes | None) -> str:
        """Return the partition that `Client.partition` picks; the first if there is no key."""
        number = 0 if key is None else partition_of(key, len(self.partitions), self.partitioner)
        return self.partitions[number]

    def split(self, records: Records) -> dict[str, Records]:
        """Return the records by partition, in their order."""
        if len(self.partitions) == 1 and records:
            return {self.partitions[0]: records}
        split: dict[str, Records] = {}
        for record in records:
            key = record.key if isinstance(record, Record) else None
            split.setdefault(self.partition_for(key), []).append(record)
        return split


async def router_for(
    client: StreamCalls, stream: str, key: bytes | None, partitioner: Partitioner
) -> KeyRouter:
    """Return the router over a stream's partitions; with `key`, over only that key's partition.

    A missing stream has one, which the append creates or reports.
    """
    await require_latest_state(client)
    try:
        router = KeyRouter(await partition_names(client, stream), partitioner)
    except UnknownStream:
        return KeyRouter([stream])
    silence_partition_warning(stream)
    return router if key is None else KeyRouter([router.partition_for(key)])
