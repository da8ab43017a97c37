"""The last retained records that are not current for certain; see `common/trims.py`."""

from __future__ import annotations

from contextlib import suppress

from cute_logger.client.api.trims import PartitionStarts, known_trims
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import UnknownStream
from cute_logger.client.record import Record
from cute_logger.common.partitions import stored_name, topic_of
from cute_logger.common.trims import Trims
from cute_logger.replication.model.patterns import compile_patterns


class Doubts:
    """The test of the records that one read of a name or pattern has found."""

    def __init__(self, streams: str, starts: PartitionStarts) -> None:
        self._patterns, self._starts = compile_patterns(streams), starts
        self._trims: dict[str, Trims] = {}
        self._partitions: dict[str, None] = {}
        """The partitions that have left a record in doubt so far."""

    async def look_up(self, client: AsyncClient) -> bool:
        """Get the trims after the read; return whether any of its topics has lost records."""
        for topic in self._starts.topics:
            with suppress(UnknownStream):
                if (trims := await known_trims(client, topic)) and trims.partitioners:
                    self._trims[topic] = trims
        return bool(self._trims)

    def concern(self, record: Record) -> bool:
        """Return whether a removed record may have replaced a key's last retained one."""
        trims = self._trims.get(topic_of(record.stream))
        for own in () if trims is None else self._starts.doubting_partitions(record, trims):
            if self._patterns.match(stored_name(own)):
                self._partitions[own] = None
                return True
        return False

    def summary(self, count: int) -> str:
        """Return the message for `count` keys that are left out."""
        first, *others = self._partitions
        where = f"{first} and {len(others)} more" if others else first
        keys = "1 key is" if count == 1 else f"{count} keys are"
        return (
            f"{keys} left out: the last retained value lies outside the key's partition, and"
            f" records that were removed from that partition ({where}) may have replaced it"
        )
