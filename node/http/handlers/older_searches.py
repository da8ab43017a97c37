"""The searches of a topic that still get one partition after another, as in 0.17.0."""

from __future__ import annotations

from cute_logger.common.merged_searches import MERGED_HEADER
from cute_logger.replication import levels

from ..request import Request
from .partition_pages import own_cursor


def needs_older_pages(request: Request, cursor: str | None) -> bool:
    """Return whether a search must not merge the partitions.

    Below the level, a node of 0.17.0 may get the next cursor. A search that began in that order has
    to end in it. And the client of 0.17.0 would give all records the `stream` of their page. Only
    its use of msgpack tells it apart behind any proxy, so merged pages in msgpack need a request.
    """
    if request.context.live_replica().status.feature_level < levels.ONE_LOG:
        return True
    if own_cursor(cursor) != cursor:
        return True
    return request.wants_msgpack and MERGED_HEADER not in request.headers
