"""Pages of a search or count that are each from one partition.

A request gets them if it gives a partition's number, and in a count, whose pages are added up.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, Literal

from msgspec import UNSET, UnsetType

from cute_logger.replication.api.indexes import SearchResult

from ...requests.problems import invalid
from ...requests.queries import Count, StreamQuery
from ...requests.reads.freshness import catch_up_before_refusing
from ..request import Request

_PARTITIONS_A_PAGE: Final = 8
"""Most partitions that one request searches while it finds nothing."""
_TOPIC_CURSOR: Final = re.compile(r"([0-9]{1,4})\.(.+)?", re.ASCII)
"""The cursor of such pages of a whole topic: a partition's number, and its own cursor if any."""


class TopicQuery(StreamQuery, frozen=True, kw_only=True):
    partition: Count | Literal["all"] | UnsetType = UNSET
    """Cover only the topic's partition with this number, instead of `all`. Index names are those of
    the first partition; a partition without an equivalent index is scanned."""


def own_cursor(cursor: str | None) -> str | None:
    """Return a cursor without the number of its partition, if it has one."""
    found = _TOPIC_CURSOR.fullmatch(cursor or "")
    return found[2] if found else cursor


def position_of(
    request: Request, query: TopicQuery, cursor: str | None
) -> tuple[int | None, str | None]:
    """Return the number of the partition in which a page begins, and that partition's cursor.

    The number is None if the request does not say: the search began, or begins, in the first.
    """
    if isinstance(query.partition, int):
        return query.partition, cursor
    found = _TOPIC_CURSOR.fullmatch(cursor or "")
    if found and (query.partition == "all" or request.target.is_bare):
        return int(found[1]), found[2]
    if query.partition == "all" and cursor is not None:
        raise invalid("cursor", "expected the cursor of a search with partition=all")
    return None, cursor


async def find_page(
    request: Request,
    query: TopicQuery,
    search: Callable[..., Awaitable[SearchResult]],
    first: int | None,
    cursor: str | None,
) -> SearchResult:
    """Return a page of the partition `first`; in a search of all, of the next one with records."""
    context, topic = request.context, request.match_info["stream"]
    if query.partition is UNSET and first is None and not request.covers_topic:
        return await search(topic, cursor=cursor)
    first, is_one = first or 0, isinstance(query.partition, int)
    if first >= context.live_replica().reads.partition_count(topic):
        await catch_up_before_refusing(context)
    names = request.target.reaches_topic and context.live_replica().reads.partitions(topic)
    names = names or [topic]
    if first >= len(names):
        field = "partition" if is_one else "cursor"
        raise invalid(field, f"expected a partition of {topic} below {len(names)}, got {first}")
    for number in range(first, min(first + _PARTITIONS_A_PAGE, len(names))):
        result = await search(names[number], cursor=cursor, topic=topic)
        result, cursor = replace(result, partition=names[number]), None
        if is_one:
            break
        if result.cursor is not None:
            return replace(result, cursor=f"{number}.{result.cursor}")
        result = replace(result, cursor=f"{number + 1}." if number + 1 < len(names) else None)
        if result.records or result.counts:
            break
    return result
