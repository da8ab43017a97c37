"""Deliberate bugs in conditions and searches by query."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.streams.indexes.uncommitted_entries import UncommittedEntries
from cute_logger.replication.streams.search.query import Query
from cute_logger.replication.streams.search.record_loader import RecordCache
from cute_logger.replication.streams.search.search import Search
from cute_logger.storage.indexes import leapfrog, values
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

DECISIONS = Mode(
    "decisions",
    {"kill_leader": 2, "transfer": 2, "restart": 1, "slow_disk": 1},
    fault_every_s=2.0,
    appenders=1,
    readers=0,
    consumers=0,
    workers=0,
    claimers=0,
    deciders=6,
    duration_s=8.0,
    has_operator=False,
    varies=False,
)


@mutation("only the first item of a query counts", "Query.__init__", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Query.__init__
    patch.setattr(Query, "__init__", lambda self, items, *rest: original(self, items[:1], *rest))


@mutation("one term of an item is enough", "Query.accepts", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Query.accepts

    def accepts(self: Query, record: Any) -> bool:
        items = [[term] for item in self._items for term in item]
        return original(self, record) or original(Query(items), record)

    patch.setattr(Query, "accepts", accepts)


@mutation("only the first element of an array is indexed", "values._elements", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = values._elements
    patch.setattr(values, "_elements", lambda header: original(header)[:1])


@mutation("a text is spelled in one way only", "Source.escapes", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(values.Source, "escapes", ())


@mutation("the first entry above the tree is passed over", "_Term.seek", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = leapfrog._Term.seek

    def seek(self: Any, first: int) -> int:
        found = original(self, first)
        is_edge = found == self._view.through and found < self._search.end
        return original(self, found + 1) if is_edge else found

    patch.setattr(leapfrog._Term, "seek", seek)


@mutation("a commit drops entries that the tree does not have", "Newest.committed", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = UncommittedEntries.drop_committed
    patch.setattr(
        UncommittedEntries, "drop_committed", lambda self, through: original(self, self.end)
    )


@mutation("the indexer loses what a search has decoded", "Newest.take_added", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = UncommittedEntries.take_added

    def take_added(self: UncommittedEntries, start: int) -> Any:
        self._added = []
        return original(self, start)

    patch.setattr(UncommittedEntries, "take_added", take_added)


@mutation("later pages of a query show a later moment", "Search.fill_ascending", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Search.fill_ascending

    async def up(self: Search, start: int, end: int) -> int | None:
        is_condition = self.page.limit == 1
        return await original(self, start, end if is_condition else self.stream.next_offset)

    patch.setattr(Search, "fill_ascending", up)


@mutation("a record that was found is taken for another stream's", "RecordCache", DECISIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    get, keep = RecordCache.get, RecordCache.store
    patch.setattr(RecordCache, "get", lambda self, _, *rest: get(self, 0, *rest))
    patch.setattr(RecordCache, "store", lambda self, _, *rest: keep(self, 0, *rest))
