"""The newest record of a key by one seek in a btree index, without the plan of a search."""

from __future__ import annotations

from functools import partial
from typing import Final

from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.leapfrog import TreeView, last_in_runs, last_in_tree
from cute_logger.storage.indexes.value_tree import BadIndex, ValueIndex
from cute_logger.storage.indexes.values import encode, text_value

from ...state.stream import Stream
from ..indexes.tree_content import TreeContent
from .parts import index_cached_records
from .record_loader import RecordLoader, Sized
from .scan import SearchContext

SEEKS_MAX: Final = 5_000
"""Number of seeks that a node remembers, for all streams."""


class Inconclusive(Exception):
    """A search is needed: the index lags or is unusable, or its hit is not a record of the key."""


class KnownSeeks:
    """The results of recent seeks for a key's last entry, which spare a follower its thread.

    A tree's entries below `through` never change.
    """

    def __init__(self) -> None:
        self._offsets: dict[tuple[ValueIndex, int, bytes], int] = {}

    def get(self, view: TreeView, value: bytes, end: int) -> int | None:
        return self._offsets.get((view.tree, min(end, view.through), value))

    def store(self, view: TreeView, value: bytes, end: int, offset: int) -> None:
        if len(self._offsets) >= SEEKS_MAX:
            self._offsets.clear()
        self._offsets[view.tree, min(end, view.through), value] = offset


async def seek_last(
    stream: Stream,
    tree: TreeContent,
    key: bytes,
    end: int,
    shared: SearchContext,
    known: KnownSeeks,
) -> StoredRecord | None:
    """Return the key's last record below offset `end`; None if it has none. Raises Inconclusive."""
    reader = shared.reader
    index_cached_records([tree], reader, end)
    view = tree.view()
    if view is None or view.end < end:
        raise Inconclusive
    value = encode(text_value(key))
    offset = last_in_runs(view, value, end)
    if offset is None and view.through <= stream.log_start_offset:
        return None
    found = None
    if offset is None and (offset := known.get(view, value, end)) is None:
        if (offset := _seek_on_loop(view, value, end, shared)) is None:
            offset, found = await _seek_on_thread(stream, view, value, end, shared)
        known.store(view, value, end, offset)
    if offset < stream.log_start_offset:
        return None
    found = found or shared.cache.get(stream.id, [offset], reader.swaps).get(offset)
    if found is None:
        loader = RecordLoader(stream, reader, shared.cache)
        await loader.load([offset])
        found = loader.records[offset]
    if found is None or found[0].key != key:  # it was removed, or long keys share their entries
        raise Inconclusive
    return found[0]


def _seek_on_loop(view: TreeView, value: bytes, end: int, shared: SearchContext) -> int | None:
    """Return the result of `last_in_tree`; None if a worker thread has to read the tree."""
    if shared.mapped is None:
        return None
    try:
        return shared.mapped.attempt(partial(last_in_tree, view, value, end, waits=False))
    except BadIndex:
        return None


async def _seek_on_thread(
    stream: Stream, view: TreeView, value: bytes, end: int, shared: SearchContext
) -> tuple[int, Sized | None]:
    """Return the result of `last_in_tree`, and its record unless that is cached or in no file."""
    reader, cache = shared.reader, shared.cache
    loader = RecordLoader(stream, reader, cache)
    swaps = reader.swaps

    def job() -> int:
        offset = last_in_tree(view, value, end)
        if offset >= stream.log_start_offset and not cache.may_have(stream.id, offset):
            loader.load_from_file(offset)  # a second thread switch would cost more than the read
        return offset

    try:
        offset = await reader.run_together(job)
    except BadIndex:
        raise Inconclusive from None
    cache.store(stream.id, loader.records, swaps)
    return offset, loader.records.get(offset)
