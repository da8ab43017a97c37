"""The check for type mismatches among the records that a page did not have to parse.

Indexes and Bloom filters skip the records with a *twin*, such as 503 for "503", and remembered
matches are not parsed again. Some of them are checked once the page is complete, so that a report
changes neither its plan nor its charge.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.storage.batches.record import StoredRecord

from ...state.stream import Stream
from .parts import Budget, Page
from .query import Query
from .record_loader import FETCH_BYTES
from .scan import Scan, SearchContext

SAMPLE_HITS: Final = 64
"""Index entries of twins in one look-up; compaction may have removed most of their records."""
_UNDECIDED_MAX: Final = 16
"""Number of twins that fail the rest of the filter after which a later one is assumed to pass."""
_LOADED_BYTES: Final = 4 << 20
_SCANNED_BYTES: Final = 256 << 10


class _CausesReport:
    """The predicate of a sample: a record matches if it makes the query report another term."""

    def __init__(self, query: Query) -> None:
        self.sources = query.sources
        self.sieve = query.sieve
        self.values_seen = query.values_seen
        self._query = query
        self._undecided = Counter[TypeMismatch]()

    def may_be_in(self, body: bytes) -> bool:
        return self._query.may_be_in(body)

    def accepts(self, record: StoredRecord) -> bool:
        query = self._query
        if query.filter.times is not None and record.timestamp not in query.filter.times:
            return False
        unreported = len(query.checks)
        if not query.accepts(record):
            self._count_undecided(record)
        self.values_seen = query.values_seen
        return len(query.checks) < unreported

    def _count_undecided(self, record: StoredRecord) -> None:
        terms = [term for term in self._query.checks if term.tree is not None]
        values = {source: source.values(record) for source in {term.source for term in terms}}
        for report in {report for term in terms for report in term.mismatches(values[term.source])}:
            self._undecided[report] += 1
            if self._undecided[report] == _UNDECIDED_MAX:
                self._query.add_mismatches([report])


class TypeSample(Scan):
    """The sample of one page. All its checks share one limit on bytes."""

    def __init__(
        self, stream: Stream, query: Query, shared: SearchContext, pacer: Budget | None
    ) -> None:
        self._pacer = pacer
        super().__init__(stream, _CausesReport(query), self._new_page(), shared, None)
        self.left_bytes = _SCANNED_BYTES
        self._fetched.charge(FETCH_BYTES - _LOADED_BYTES)
        self._query = query

    async def check_hits(self, offsets: Sequence[int]) -> bool:
        """Check the records at `offsets` until one causes a report; return whether one did."""
        unreported = len(self._query.checks)
        self.page = self._new_page()
        await self._add_hits([offset for offset in offsets if offset not in self._verdicts])
        return len(self._query.checks) < unreported

    async def check_range(self, offsets: range) -> None:
        """Check the first records of a range that has no match."""
        while offsets and self._query.checks and self.left_bytes > 0:
            offsets = await self._step(offsets, self._new_page())

    def _new_page(self) -> Page:
        return Page(1, 1, looks_ahead=False, budget=self._pacer, is_sample=True)
