"""A `where` filter on one stream: the sources that its names mean there, and its query."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from cute_logger.common.contains import Contains
from cute_logger.common.where import Groups, source_named
from cute_logger.storage.indexes.values import Value, text_value

from ...model.partitions import base_stream_name
from ...state.stream import Stream
from ..indexes.tree_content import value_extractor
from .query import Query, Term


def sources_in(
    streams: Mapping[str, Stream], stream: Stream, names: Iterable[str]
) -> dict[str, str]:
    """Return the source of each name. A partition also knows the index names of the first one."""
    first = streams.get(base_stream_name(stream.name), stream)
    indexes = {name: each.on for name, each in (first.indexes | stream.indexes).items()}
    return {name: source_named(name, indexes) for name in names}


def _unindexed_term(on: str, values: list[Value]) -> Term:
    return Term(value_extractor(on), values)


def build_items(
    where: Groups,
    sources: Mapping[str, str],
    term_of: Callable[[str, list[Value]], Term] = _unindexed_term,
) -> list[list[Term]]:
    """Return the items of a query. `term_of` makes those terms that an index may serve."""
    items: list[list[Term]] = [[] for _ in where]
    for item, group in zip(items, where, strict=True):
        for name, spelled, is_negated in group:
            source = value_extractor(on := sources[name])
            values = [
                (text_value if is_text else source.parse)(each.encode())
                for each, is_text in spelled
            ]
            item.append(
                Term(source, values, is_negated=True) if is_negated else term_of(on, values)
            )
    return items


@lru_cache(maxsize=128)
def scan_filter(
    where: Groups | None, sources: tuple[tuple[str, str], ...], contains: Contains | None
) -> Query:
    """Return the filter of a read, which uses no index. Reads share it, and must not change it."""
    query = (
        Query([[]]) if where is None else Query(build_items(where, dict(sources))).with_prefilter()
    )
    query.contains = contains
    return query
