"""The request for a stream's trims, and the records of a read that they leave in doubt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from ...common.partitions import is_partition, number_of, partition_name, public_name, topic_of
from ...common.trims import Trims
from ..errors import Refused
from ..older_nodes.trims import lacks_trims
from ..protocol import wire
from ..record import Record
from ..transport.calls.call import Call
from ..transport.calls.freshness import NO_SESSION
from .base import Calls


async def known_trims(client: Calls, stream: str) -> Trims | None:
    """Return what retention and trims have removed from a stream, by a linearizable read.

    The result is None if the node cannot tell. Raises UnknownStream.
    """
    path = wire.build_path("v1", "streams", stream, "trims")
    call = Call.read(path, {"consistency": "linearizable"}, NO_SESSION)
    try:
        return await client._caller.call(call, client._new_attempts(None), _trims_from)
    except Refused as refusal:
        if lacks_trims(refusal):  # older nodes
            return None
        raise


def _trims_from(shape: Any) -> Trims:
    try:
        return msgspec.convert(shape, Trims)
    except msgspec.ValidationError as error:
        raise wire.MalformedResponse(f"malformed response: {error}") from error


class PartitionStarts:
    """The places at which partitions began in one read of the global order.

    The read has seen all that a partition got after its first record, whatever the trims say.
    """

    def __init__(self) -> None:
        self.topics: set[str] = set()
        """The streams with several partitions that have had a record."""
        self._offsets: dict[str, dict[str, int]] = {}
        """The offset of each partition's latest record, by topic."""
        self._earlier: dict[str, dict[str, int]] = {}
        """For each partition that has begun, those offsets just before its first record."""

    def note(self, records: Iterable[Record]) -> None:
        """Take the read's next records."""
        name, offsets = None, dict[str, int]()
        for record in records:
            if record.stream != name:
                name, partition = record.stream, public_name(record.stream)
                offsets = self._offsets.setdefault(topic_of(name), {})
                if partition not in self._earlier:
                    self._earlier[partition] = {**offsets} if record.offset else {}
                if is_partition(name):
                    self.topics.add(topic_of(name))
            offsets[partition] = record.offset

    def note_gap(self, partition: str) -> None:
        """Let a partition of which the read has skipped records begin again."""
        self._earlier.pop(public_name(partition), None)

    def doubting_partitions(self, record: Record, trims: Trims) -> Iterator[str]:
        """Yield the partitions whose removed records may have replaced a key's last record."""
        for number in trims.doubting_partitions(record.key, number_of(record.stream), record.index):
            own = partition_name(topic_of(record.stream), number)
            earlier = self._earlier.get(own)
            if earlier is None or record.offset <= earlier.get(public_name(record.stream), -1):
                yield own
