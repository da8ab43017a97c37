"""A `where` filter on one stream: the sources that its names mean there, and its query."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from cute_logger.common.where import Comparison, Groups, WhereTerm, source_named

from ....common.partitions import topic_of
from ...state.stream import Stream
from ..indexes.tree_content import value_extractor
from .comparison import ComparisonTerm
from .mismatches import equality_check
from .query import Term
from .terms import equal_values


def sources_in(
    streams: Mapping[str, Stream], stream: Stream, names: Iterable[str]
) -> dict[str, str]:
    """Return the source of each name. A partition also knows the index names of the first one."""
    first = streams.get(topic_of(stream.name), stream)
    indexes = {name: each.on for name, each in (first.indexes | stream.indexes).items()}
    return {name: source_named(name, indexes) for name in names}


def build_items(
    where: Groups | None,
    sources: Mapping[str, str],
    with_index: Callable[[str, Term], Term] = lambda _, term: term,
) -> list[list[Term]]:
    """Return the items of a query. `with_index` gives a term the index on a source, if any."""
    return [
        [with_index(on := sources[each.name], _parse_term(each, on)) for each in group]
        for group in where or ((),)
    ]


@lru_cache(maxsize=128)
def _parse_term(term: WhereTerm, on: str) -> Term:
    """Return a term without an index. Queries share it, and must not change it."""
    source = value_extractor(on)
    if isinstance(term, Comparison):
        return ComparisonTerm(source, term)
    values = [
        value
        for text, is_text in term.values
        for value in equal_values(text.encode(), "text" if is_text else "auto", source)
    ]
    parsed = Term(source, values, is_negated=term.is_negated)
    if source.is_json:
        parsed.type_check = equality_check(term, values)
    return parsed
