"""The base of all searches: one page, filled from index hits and by scanning.

An index is only a hint: every hit is loaded and checked against its record, so stale entries
(trimmed, compacted away) and truncated values do no harm. Records that it does not cover yet are
scanned, so results are correct while it is being built, and never miss the newest records.

A page ends at `limit` records, or when its cost budget is used up. It may then be short or even
empty, and its cursor continues from there. No cursor means that there are no more results. All
awaits go through `Reader`, so that a simulator can drive a search.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.indexes.value_tree import BadIndex
from cute_logger.storage.indexes.values import DECODED_BYTES_MAX

from ...errors import OffsetTrimmed, unknown_stream
from ...runtime.mapped_reads import MappedReads
from ...state.stream import Stream
from .parts import (
    JOB_COST,
    ON_LOOP_BYTES,
    VALUE_COST,
    Budget,
    Page,
    Predicate,
    Reader,
    is_match,
    matches,
    remainder,
    unpacked_size,
    weight_of,
)
from .record_loader import CHUNK, KnownMatches, RecordCache, RecordLoader
from .reverse_reader import ReverseReader

SCAN_BYTES: Final = 8 << 20
"""Approximate cost limit of a page of a scan: decompressed bytes, plus VALUE_COST per value."""
VISITS_MAX: Final = 20_000
"""Approximate limit on the index entries visited or sought for one page."""
ROUNDS: Final = (1, 32, 1_024)
"""Minimum number of hits in each successive look-up of one page.

Further rounds run only while hits fail to match. Without them, a page of one record would end at
the first of a million hits that were compacted away.
"""
PIECE_BYTES: Final = 512 << 10
"""Most stored bytes that one step reads, unless it takes a turn."""
_PIECES_A_TURN: Final = 4
"""Each step switches threads twice, which costs half as much as searching one piece for text."""
ON_LOOP_PARSED_BYTES: Final = 256 << 10
"""The `weight_of` work that a search does on the event loop before it moves to a thread."""
EXPANSION: Final = 8.0
"""Assumed cost of a stored byte, before the first step of a scan."""
ON_LOOP_HITS: Final = 256
"""Maximum number of consecutive entries that a search reads from a tree on the event loop."""
_NO_MATCH: Final = -1
"""The verdict on a record that is gone or does not match. No hash, and so no mark, equals it."""


class SearchContext(NamedTuple):
    """The parts of a node that its searches share."""

    reader: Reader
    cache: RecordCache
    known: KnownMatches
    mapped: MappedReads | None
    """None if trees must not be read on the event loop."""


class Scan:
    """One page of one search on one stream."""

    _pacer: Budget | None = None
    """The page's budget, if even index hits and short ranges have to take turns."""
    _is_down = False
    _counts_hits = False
    """True if the page takes a hit in the job that checks it, because it parses the record too."""

    def __init__(
        self,
        stream: Stream,
        wanted: Predicate,
        page: Page,
        shared: SearchContext,
        identity: Hashable,
    ) -> None:
        """Prepare one page. Searches with the same `identity` must have the same stream and
        predicate; with None, no matches are remembered.
        """
        self.stream = stream
        self.page = page
        self._wanted = wanted
        self._reader, cache, self._known, self._mapped = shared
        self._read = partial(_read, self._reader, stream)  # no cycle may keep the results alive
        self._identity = identity
        self.left_bytes = SCAN_BYTES
        """Cost that the page may still spend on scanning."""
        self.expansion = EXPANSION
        """Cost of a stored byte, as in the last step."""
        self._descent: ReverseReader | None = None
        self._fetched = RecordLoader(stream, self._reader, cache, page.on_read)
        self._misses = 0
        """Number of hits whose record was gone or did not match."""
        self._verdicts: dict[int, int] = {}
        """Each checked record's mark or `_NO_MATCH`: an array has many hits, but is parsed once."""
        self._parsed_on_loop = 0

    def _may_run_on_loop[T](self, find: Callable[[], T]) -> T | None:
        """Return the result of a short look-up in trees; None if a worker thread has to do it."""
        if self._mapped is not None:
            with suppress(BadIndex):
                return self._mapped.attempt(find)
        return None

    def _hit_mark(self, offset: int) -> int:
        """Return the mark of the hit at which the matching record at `offset` is returned."""
        return 0

    async def _add_hits(self, offsets: Sequence[int], marks: Sequence[int] | None = None) -> int:
        """Add the matching records at the hit `offsets` to the page.

        A hit is skipped unless its mark, by default 0, is its record's `_hit_mark`. Return the
        number of hits processed: fewer than all if the page is full or its read budget is used up.
        """
        page, fetched, verdicts = self.page, self._fetched, self._verdicts
        if self._identity is not None:
            verdicts |= self._known.get(self._identity, offsets)
        for number, offset in enumerate(offsets):
            mark, verdict = marks[number] if marks else 0, verdicts.get(offset)
            if verdict is not None and verdict != mark:
                self._misses += verdict == _NO_MATCH
                continue
            if offset not in fetched.records:
                if page.is_full or fetched.is_budget_spent:
                    return number
                ahead = offsets[number : number + page.room + self._misses]
                await fetched.load(ahead, self._pacer.run_on_files if self._pacer else None)
                self._hold(sum([each[1] for each in fetched.records.values() if each]))
            elif verdict is None and (
                fetched.is_budget_spent or (self._counts_hits and page.is_full)
            ):
                return number
            if verdict is None:
                await self._check_records(offsets[number : number + CHUNK])
            if (found := fetched.records[offset]) is None or verdicts[offset] != mark:
                self._misses += 1
            elif not (self._counts_hits or page.take(*found)):
                return number
        return len(offsets)

    async def _check_records(self, offsets: Sequence[int]) -> None:
        """Evaluate the predicate on the loaded records at `offsets`, until `JOB_COST` is spent."""
        wanted, verdicts, loaded = self._wanted, self._verdicts, self._fetched.records
        if self._counts_hits:  # none may be counted beyond the place where the page ends
            offsets = [*takewhile(loaded.__contains__, offsets)]
        due = {each: loaded[each] for each in offsets if each in loaded and each not in verdicts}
        page = self.page
        seen = wanted.values_seen + page.values_seen
        seen_max = seen + JOB_COST // VALUE_COST
        marks: dict[int, int] = {}

        def job() -> None:
            for offset, found in due.items():
                if found is not None and is_match(wanted, found[0]):
                    verdicts[offset] = marks[offset] = self._hit_mark(offset)
                    if self._counts_hits and page.take(*found) and page.is_full:
                        return
                else:
                    verdicts[offset] = _NO_MATCH
                if wanted.values_seen + page.values_seen >= seen_max:
                    return

        size = sum([found[1] for found in due.values() if found is not None])
        await self._run(job, size, self._pacer)
        self._charge(size)
        self._fetched.charge(VALUE_COST * (wanted.values_seen + page.values_seen - seen))
        if marks and self._identity is not None:
            has_mismatch = page.budget is not None and bool(page.budget.mismatches)
            self._known.store(self._identity, marks, has_mismatch=has_mismatch)

    async def _step(self, offsets: range, page: Page) -> range:
        """Add the matches among the next of `offsets` to `page`; return the remaining offsets."""
        stream, is_down = self.stream, self._is_down
        record_bytes = stream.size_bytes / max(1, stream.next_offset - stream.log_start_offset)
        if (budget := self.page.budget) is not None:
            budget.expect(len(offsets))
        scanned_bytes, count = page.scanned_bytes, len(page.records)
        queue = budget if len(offsets) * record_bytes > ON_LOOP_BYTES else self._pacer
        async with queue.turn() if queue else nullcontext():
            # A step should use all that it reads, but the last one should leave no small rest.
            aim = budget.step_cost if budget else JOB_COST
            cost_max = min(aim + aim // 4, max(1, self.left_bytes))
            aim = aim if cost_max < self.left_bytes else cost_max + cost_max // 4
            pieces = _PIECES_A_TURN if queue else 1
            bytes_max = min(pieces * PIECE_BYTES, 1 + int(aim / self.expansion))
            try:
                if is_down:
                    descent = self._descent or ReverseReader(self._read, 0, record_bytes or 1)
                    self._descent, descent.at = descent, offsets.stop
                    batches = await descent.next(offsets.start, bytes_max)
                    part = remainder(offsets, descent.at, False)
                else:
                    batches = await self._read(offsets.start, bytes_max)
                    part = remainder(offsets, batches[-1].next_offset, True)
            except OffsetTrimmed:
                if page.is_strict and not is_down:
                    raise
                return remainder(offsets, max(offsets.start + 1, stream.log_start_offset), False)
            stored = sum([each.size for each in batches])
            self._hold(min(stored, PIECE_BYTES))  # the number of turns bounds the rest
            job = partial(
                matches, batches, part, self._wanted, page, is_down=is_down, cost_max=cost_max
            )
            size = unpacked_size(batches)
            is_small = size <= ON_LOOP_BYTES
            reached, cost = await self._run(
                job,
                size if is_small else max(size, ON_LOOP_PARSED_BYTES + 1),
                self._pacer if is_small else budget,
            )
        if page.on_read is not None:
            found = [record.offset for record in page.records[count:]]
            page.on_read(batches, [*found, reached - (not is_down)])
        done = 1 - len(remainder(part, reached, is_down)) / max(1, len(part))
        self.expansion = max(1.0, cost / max(1.0, stored * done))
        self.left_bytes -= cost
        # A read pays for bytes, a search for extracted values too.
        self._charge(page.scanned_bytes - scanned_bytes if page.is_strict else cost)
        self._hold(0)
        return remainder(offsets, reached, is_down)

    def _charge(self, cost: int) -> None:
        if self.page.budget is not None and not self.page.is_sample:
            self.page.budget.charge(cost)

    def _hold(self, size: int) -> None:
        """Charge the memory of the results so far, and `size` bytes more."""
        if self.page.budget is not None and not self.page.is_sample:
            self.page.budget.hold(self.page.held_bytes + size)

    async def _run[T](self, job: Callable[[], T], size: int, budget: Budget | None) -> T:
        """Run a job that parses `size` bytes: as `budget` allows, or else without waiting."""
        sources = self.page.sources(self._wanted)
        if budget is not None:
            return await budget.run(job, weight_of(size, sources))
        self._parsed_on_loop += weight_of(size, sources)
        if self._parsed_on_loop <= ON_LOOP_PARSED_BYTES:
            return job()
        self._parsed_on_loop = 0
        is_long = size > DECODED_BYTES_MAX and any(each.is_array for each in sources)
        return await (self._reader.run_cpu_bound if is_long else self._reader.run)(job)


async def _read(reader: Reader, stream: Stream, offset: int, bytes_max: int) -> Sequence[Batch]:
    batches = await reader.batches(stream, offset, bytes_max)
    if not batches:
        raise unknown_stream(stream.name)
    return batches
