"""The numbers of open dead letters, kept by every node.

Apply does not look into records, and a dead-letter stream may be compacted, imported, or shared
with other records. So a node reads each unmarked record once, in the background, and remembers
which offsets are letters. A count subtracts the marks from those, and reads nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Final, NamedTuple

from ...common.dead_letters import GROUP, ORIGIN, LetterFilter
from ...storage.batches.record import StoredRecord
from ..engine.engine import Engine
from ..errors import ReplicationError
from ..model.derived_work import report
from ..model.offset_set import OffsetSet
from ..state.jobs.letter_marks import LetterMarks
from ..state.stream import Stream
from .dead_letters import DeadLetters
from .decoder import RECORD_WEIGHT
from .reads import Reads

SOURCES_MAX: Final = 1_000
"""Maximum number of sources that are counted separately in one stream; the total is exact."""
_NAME_CHARS_MAX: Final = 300
_STEP_LETTERS: Final = 5_000
_USUAL_SUFFIX: Final = ".dead"


class Source(NamedTuple):
    """A group, and the stream whose jobs it failed."""

    group: str
    origin: str


class _Tally:
    """The offsets of one stream's letters, as far as it was read."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.swaps = stream.segments.swaps
        """Number of compaction runs before the stream was read."""
        self.read_to = 0
        self.by_source: defaultdict[Source, OffsetSet] = defaultdict(OffsetSet)
        self._letters = OffsetSet()
        self._start = 0
        self._count = 0
        self._counted_at = (0, 0, 0)

    def add(self, letter: StoredRecord) -> None:
        if letter.offset < self._start:
            return
        self._letters.add(letter.offset)
        group, origin = letter.headers.get(GROUP, ""), letter.headers[ORIGIN]
        source = Source(group[:_NAME_CHARS_MAX], origin[:_NAME_CHARS_MAX])
        if source in self.by_source or len(self.by_source) < SOURCES_MAX:
            self.by_source[source].add(letter.offset)

    def count_open(self, marks: LetterMarks) -> int:
        if self._start < self.stream.log_start_offset:
            self._drop_trimmed()
        if self._counted_at != (version := (self._start, self.read_to, marks.changes)):
            self._count, self._counted_at = self._letters.count_without(marks.closed), version
        return self._count

    def _drop_trimmed(self) -> None:
        self._start = self.stream.log_start_offset
        self._letters.drop_below(self._start)
        for source, letters in [*self.by_source.items()]:
            letters.drop_below(self._start)
            if not letters.blocks:
                del self.by_source[source]


class LetterCounts:
    """Counts open dead letters. Marks and trims show at once, new letters after a `refresh`."""

    def __init__(self, letters: DeadLetters, reads: Reads) -> None:
        self._letters = letters
        self._reads = reads
        self._engine: Engine
        self._tallies: dict[str, _Tally] = {}
        self._reading: asyncio.Task[None] | None = None

    def attach(self, engine: Engine) -> None:
        self._engine, self._tallies = engine, {}

    def cancel(self) -> None:
        """Stop reading, before the streams' files are closed."""
        if self._reading is not None:
            self._reading.cancel()

    def by_stream(self) -> dict[str, int]:
        """Return the number of open letters of each stream that has any."""
        return {
            name: count
            for name, tally in self._tallies.items()
            if self._engine.machine.streams.get(name) is tally.stream
            and (count := tally.count_open(self._letters.marks_of(tally.stream)))
        }

    async def by_source(self, name: str) -> dict[Source, int]:
        """Break down a count that `by_stream` has just returned."""
        counts: dict[Source, int] = {}
        if (tally := self._tallies.get(name)) is not None:
            closed = self._letters.marks_of(tally.stream).closed
            for source, letters in sorted(tally.by_source.items()):
                await self._reads.decoder.pace(RECORD_WEIGHT * len(letters.blocks))
                if count := letters.count_without(closed):
                    counts[source] = count
        return counts

    def refresh(self) -> None:
        """Start reading the records that are not counted yet, unless that is in progress."""
        is_reading = self._reading is not None and not self._reading.done()
        if is_reading or self._engine.stopped or not self._reads.is_synced:
            return
        machine, known = self._engine.machine, self._tallies
        # The usual names find letters from below feature level 8 before any worker has run.
        usual = (name + _USUAL_SUFFIX for name in machine.groups.jobs.streams())
        self._tallies = {
            name: known[name] if name in known and known[name].stream is stream else _Tally(stream)
            for name in (*machine.letter_marks, *usual)
            if (stream := machine.streams.get(name)) is not None
        }
        outdated = [
            tally
            for tally in self._tallies.values()
            if tally.read_to < tally.stream.next_offset
            or tally.swaps != tally.stream.segments.swaps
        ]
        self._reading = asyncio.create_task(self._read_all(outdated)) if outdated else None

    async def catch_up(self, timeout_s: float) -> bool:
        """Refresh, and return whether that finished in time."""
        self.refresh()
        if (reading := self._reading) is not None:
            await asyncio.wait([reading], timeout=timeout_s)
        return reading is None or reading.done()

    async def _read_all(self, tallies: list[_Tally]) -> None:
        for tally in tallies:
            try:
                await self._read(tally)
            except ReplicationError:
                continue  # it was deleted, or is being repaired
            except Exception as error:
                report(self._engine.measures, "jobs", tally.stream.name, error)

    async def _read(self, tally: _Tally) -> None:
        """Read a stream's new records; all of them once a compaction has reached its files."""
        stream = tally.stream
        pending = (stream_id for stream_id, _ in self._engine.machine.backlog.compactions)
        if tally.swaps != stream.segments.swaps and stream.id not in pending:
            tally = _Tally(stream)
        end = stream.next_offset
        while tally.read_to < end:
            letters, tally.read_to = await self._letters.page(
                stream, range(tally.read_to, end), "open", LetterFilter(), _STEP_LETTERS
            )
            for letter in letters:
                tally.add(letter.record)
            await self._reads.yield_to_writes()
        self._tallies[stream.name] = tally
