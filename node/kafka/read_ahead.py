"""Reading ahead for a consumer that is catching up.

Such a consumer sends its next Fetch only after it has received the last response. Meanwhile the
node reads the next batches into its cache. The Fetch then finds them there, so a wrong guess costs
time, but cannot change a response's records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from ...common.units import KiB
from ...replication.api.reads import Reads
from ...replication.errors import ReplicationError
from ...replication.state.stream import Stream
from ...storage.batches.batch import size_of
from ...storage.errors import StorageError

RESPONSE_BYTES_MIN: Final = 256 * KiB
"""Size of a response from which reading ahead gains more than it costs."""
SPARE_SHARE: Final = 1 / 16
"""Share of a response that stays unused rather than go to a partition with a backlog.

That saves a read, and the partition keeps its place at the front of the client's next Fetch.
"""


class PartitionRead(NamedTuple):
    """One partition of a Fetch."""

    stream: Stream
    offset: int
    next_offset: int
    """Equal to `offset` if the response had no room for this partition."""
    bytes_max: int


class ReadAhead:
    """A node's guess at the next large Fetch, on which it acts only if the last guess was right.

    So nothing is read for clients that seek, or that order their partitions differently. Nor is it
    for several consumers that take turns: they already keep the node busy.
    """

    def __init__(self) -> None:
        self._expected: tuple[int, int] | None = None
        """The stream id and offset at which the next Fetch should begin."""
        self._task: asyncio.Task[None] | None = None
        self._reading: dict[tuple[int, int], asyncio.Event] = {}
        """The end of the one read in progress, by its stream id and offset."""

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def wait(self, stream: Stream, offset: int) -> None:
        """Wait if this position is being read ahead, so that it is not read twice."""
        if (done := self._reading.get((stream.id, offset))) is not None:
            await done.wait()

    def after_fetch(self, reads: Reads, fetched: Sequence[PartitionRead], bytes_max: int) -> None:
        """Guess what follows a large response, and start to read up to `bytes_max` of it."""
        behind = [each for each in fetched if each.next_offset < each.stream.next_offset]
        if not behind:
            return
        # Clients move the partitions that got records to the end of their list (KIP-74).
        behind.sort(key=lambda each: each.next_offset > each.offset)
        first = fetched[0]
        was_expected = self._expected == (first.stream.id, first.offset)
        self._expected = behind[0].stream.id, behind[0].next_offset
        # If this response did not fit in the cache, the next one would not either.
        if was_expected and self._task is None and reads.cached(first.stream, first.offset, 1):
            self._task = asyncio.create_task(self._read(reads, behind, bytes_max))

    async def _read(self, reads: Reads, partitions: Sequence[PartitionRead], room: int) -> None:
        spare = room * SPARE_SHARE
        try:
            with suppress(ReplicationError, StorageError, OSError):  # the Fetch will report it
                for stream, _, offset, bytes_max in partitions:
                    if room <= spare:
                        return
                    self._reading[stream.id, offset] = asyncio.Event()
                    try:
                        batches = await reads.batches(stream, offset, min(room, bytes_max))
                    finally:
                        self._reading.pop((stream.id, offset)).set()
                    if room <= bytes_max:
                        return
                    room -= size_of(batches)
        finally:
            self._task = None
