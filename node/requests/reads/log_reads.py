"""A page of the global order, with all that a reader must learn besides its records.

That is its gaps, and the ids of the streams that it names exactly. A restored or recreated stream
has a new id, by which a reader tells it from its predecessor.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from cute_logger.common.partitions import stored_name
from cute_logger.replication.errors import UnknownStream

from ..admission.access import Caller
from ..context import Context
from .log_pages import LogPage, Range, find_gaps, read_log_page
from .log_query import LogQuery
from .log_tombstones import tombstone_gaps, wait_for_compaction, was_compacted_between


class LogRead(NamedTuple):
    page: LogPage
    ids: dict[str, str]
    """The `named_ids`. No record of the page is from another stream of one of these names."""


async def read_with_gaps(
    context: Context,
    caller: Caller,
    query: LogQuery,
    wanted: Range,
    *,
    is_new: bool = False,
    as_bodies: bool = False,
) -> LogRead:
    """Like `read_log_page`, but also find the page's `gaps` and the ids of the named streams.

    A reader that `is_new` has no position. It reads what is retained, so its only gaps are the
    tombstones that it has missed during this read.
    """
    ids = named_ids(context, query)
    while True:
        clean_at = (
            await wait_for_compaction(context, caller, query, wanted) if query.tombstones else 0
        )
        page = await read_log_page(context, caller, query, wanted, as_bodies=as_bodies)
        try:
            page.gaps = [] if is_new else await find_gaps(context, caller, query, wanted)
            is_stale = False
            if query.tombstones:
                began = page.applied_index if is_new else 0
                page.gaps += await tombstone_gaps(context, caller, query, wanted, began)
                is_stale = await was_compacted_between(context, caller, query, clean_at, began)
            before, ids = ids, named_ids(context, query)
        except BaseException:
            page.budget.release()
            raise
        if not is_stale and all(ids.get(name, known) == known for name, known in before.items()):
            return LogRead(page, before | ids)
        page.budget.release()


def named_ids(context: Context, query: LogQuery) -> dict[str, str]:
    """Return the ids of the named streams that exist; a topic's is that of its first partition.

    The caller has checked that the token may read each name. Raises NotReady.
    """
    reads, ids = context.live_replica().reads, {}
    for name in query.patterns.names:
        with suppress(UnknownStream):
            ids[name] = reads.find(stored_name(name)).identity
    return ids
