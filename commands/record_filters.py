"""The nodes' filters, applied to records that a command or a replay has read."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TypeAlias

from msgspec import UNSET

from cute_logger.client.api.record_filter import RecordFilter
from cute_logger.client.global_order.options import Headers
from cute_logger.client.record import Record
from cute_logger.common.contains import contains_filter, excluded_texts
from cute_logger.common.headers import to_stored
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.common.where import field_names, source_named
from cute_logger.node.requests.queries import field_filter
from cute_logger.replication.streams.search.filter import Filter
from cute_logger.replication.streams.search.query import Query
from cute_logger.replication.streams.search.where import build_items
from cute_logger.storage.batches.record import StoredRecord

Predicate: TypeAlias = Callable[[Record], bool]


def field_names_of(wanted: RecordFilter | None) -> Collection[str]:
    """Return the names in a filter by fields; each may be that of a secondary index."""
    where = wanted and field_filter(wanted.where or UNSET, wanted.level or UNSET)
    return field_names(where) if where else ()


def predicate(
    wanted: RecordFilter | None,
    key: bytes | str | None,
    headers: Headers | None,
    times: range,
    indexes: Mapping[str, str],
    report: Callable[[Collection[TypeMismatch]], None],
) -> Predicate | None:
    """Return the test for options that a node has accepted. `indexes` has sources by name.

    `report` gets the terms that miss values because of their type.
    """
    if (wanted, key, headers, times) == (None, None, None, ALL_TIMES):
        return None
    wanted = wanted or RecordFilter(None, False)
    where = field_filter(wanted.where or UNSET, wanted.level or UNSET) or ((),)
    items = build_items(where, {name: source_named(name, indexes) for name in field_names(where)})
    query, text = Query(items), wanted.contains
    contains = None if text is None else contains_filter(text, wanted.ignore_case)
    excludes = excluded_texts(wanted.excludes or (), wanted.ignore_case)
    key = key.encode(errors="surrogateescape") if isinstance(key, str) else key
    named = ((n, frozenset([v] if isinstance(v, str) else v)) for n, v in (headers or {}).items())
    rest = Filter(None, contains, key, times, frozenset(named), excludes)
    mismatches: set[TypeMismatch] = set()
    query.report_mismatches(mismatches)

    def accepts(each: Record) -> bool:
        stored = to_stored(each.headers)
        record = StoredRecord(each.offset, each.timestamp, each.key, each.value, stored)
        reported = len(mismatches)
        is_match = rest.accepts(record) and query.accepts(record)
        if len(mismatches) > reported:
            report(tuple(mismatches))
        return is_match

    return accepts
