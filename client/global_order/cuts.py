"""A cut through a topic's order of commits, expressed as an offset in each partition.

Timestamps need not ascend. So each partition's own first record of that time would be no cut: a
reader could get a key's old value from one partition, without the newer value from another.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from ...common.partitions import is_global_order, public_name, topic_of
from ..aio.concurrency import for_each
from ..api.listings import list_streams
from ..older_nodes.small_transactions import CommitLimit
from ..protocol import wire
from ..transport.calls.call import Call
from ..transport.calls.freshness import Freshness
from .calls import PAGE_RECORDS
from .options import LogOptions
from .pages import LogPages
from .source import NodePages

if TYPE_CHECKING:
    from ..api.base import Calls
    from ..record import Record
    from ..tail.tail import OnGap
    from .pages import ReadPages

_SEARCHES_AT_ONCE = 4
"""Number of partitions that are read at a time; each response has a whole entry."""


async def offsets_at_time(
    log: Calls, topic: str, since: int, read: ReadPages | None = None, on_gap: OnGap = "skip"
) -> dict[str, int]:
    """Return the offsets, by partition, of everything from the first record at or after `since`.

    Without such a record, they are the ends of the partitions at one moment. `since` is in ms.
    `read` yields the pages of the global order, by default those of the nodes. `on_gap` applies to
    holes in history, and to records that are removed during the search.
    """
    read = read or NodePages(log._caller, log._timeout).log_pages
    probe = replace(_current(topic), timestamp=since, limit=1, max_bytes=1)
    after, began = await _position_of(read, probe)
    return await _offsets_at(
        log, topic, read, after, began, lambda record: record.timestamp >= since, on_gap
    )


async def offsets_of_last(log: Calls, topic: str, count: int) -> dict[str, int]:
    """Return the offsets, by partition, of the topic's last `count` records; `count` > 0."""
    read = NodePages(log._caller, log._timeout).log_pages
    options = replace(_current(topic), order="desc", limit=min(count, PAGE_RECORDS))
    after, began, firsts = None, 0, dict[str, int]()
    async with aclosing(LogPages(read, options, "skip").pages_to_end()) as pages:
        async for page in pages:
            if after is None:
                after, began = page.until, page.began
            for record in page.records[:count]:
                after, firsts[public_name(record.stream)] = record.index - 1, record.offset
            if (count := count - len(page.records)) <= 0:
                break
    assert after is not None

    def is_among_last(record: Record) -> bool:
        return not firsts or record.offset >= firsts.get(public_name(record.stream), inf)

    return await _offsets_at(log, topic, read, after, began, is_among_last, "skip")


def _current(topic: str) -> LogOptions:
    return LogOptions(topic, consistency="linearizable", splits_entries=True)


async def _offsets_at(
    log: Calls,
    topic: str,
    read: ReadPages,
    after: int,
    began: int,
    is_beyond: Callable[[Record], bool],
    on_gap: OnGap,
) -> dict[str, int]:
    """Return the offsets of a cut in the entry that follows the Raft index `after`.

    It lies before the entry's first record that `is_beyond` it, or else at the entry's end.
    """
    # The ends are listed in steps, and so are no cut. But an end is right for a partition in which
    # a later read finds no record beyond the cut.
    ends = await _high_watermarks(log, topic, after)
    reader = LogPages(read, replace(_current(topic), after=after, began=began), on_gap)
    offsets, read_to = await _first_offsets(reader, after + 1, is_beyond)
    if read_to is None:
        return ends | offsets

    async def search(partition: str) -> None:
        alone = LogOptions(partition, read_to, limit=1, max_bytes=1, splits_entries=True)
        reader = LogPages(read, replace(alone, began=began), on_gap)
        async with aclosing(reader.pages_to_end()) as pages:
            async for page in pages:
                if page.records:
                    offsets[partition] = page.records[0].offset
                    return

    await for_each([name for name in ends if name not in offsets], search, _SEARCHES_AT_ONCE)
    return ends | offsets


async def atomic_parts(log: Calls, offsets: dict[str, int]) -> list[dict[str, int]]:
    """Split offsets by stream into transactions, so that a group is never between two cuts."""
    topics: dict[str, dict[str, int]] = {}
    for name, offset in offsets.items():
        topics.setdefault(name if is_global_order(name) else topic_of(name), {})[name] = offset
    limit = CommitLimit(log._caller, log._new_attempts)
    await limit.refresh(max(map(len, topics.values()), default=0))
    return [part for own in topics.values() for part in limit.parts(own)]


async def _position_of(read: ReadPages, options: LogOptions) -> tuple[int, int]:
    """Return the `after` and `began` with which a read begins."""
    async with aclosing(read(options)) as pages:
        page = await anext(pages)
        return page.after, page.began


async def _high_watermarks(log: Calls, topic: str, min_index: int) -> dict[str, int]:
    path = wire.build_path("v1", "streams")
    call = Call.read(path, {"consistency": "linearizable"}, Freshness(min_index))
    listed = await list_streams(log._caller, call, topic, log._new_attempts(None))
    return {public_name(info.name): info.high_watermark for info in listed}


async def _first_offsets(
    reader: LogPages, entry: int, is_beyond: Callable[[Record], bool]
) -> tuple[dict[str, int], int | None]:
    """Read at least the `entry` in which the cut lies, and return the first offsets beyond the cut.

    Also return the Raft index up to which the partitions were read; None if to their ends.
    """
    offsets: dict[str, int] = {}
    async with aclosing(reader.pages_to_end()) as pages:
        async for page in pages:
            for record in page.records:
                if offsets or is_beyond(record) or record.index != entry:
                    offsets.setdefault(public_name(record.stream), record.offset)
            if page.more and page.within is None and page.next >= entry:
                return offsets, page.next
    return offsets, None
