"""The execution of a planned search: its requests, its output and its notes."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any

import click

from cute_logger.client.api.terms import TypedTerm
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import no_record_has_field
from cute_logger.client.models.indexes import SearchPage
from cute_logger.client.older_nodes.searches import merged_pages
from cute_logger.common.partitions import topic_of
from cute_logger.common.where import Comparison, FieldTerm, Groups, TermLiteral, source_named

from ....reading.pages import Filters, Found
from ....reading.position import Position
from ...shared.connect import is_pattern
from ...shared.output import escape_controls
from ..filters import build_filters, explain_no_match, warn_of_scanned
from ..global_order import read_global_order
from ..read import Output
from .plan import FieldQuery, IndexQuery, IndexRange, Plan, SearchOptions
from .query_text import describe_query, keeps_spelling, term_values

_PAGE_RECORDS = 1000


@dataclass(frozen=True, slots=True)
class SearchRunner:
    """One run of `cute search`."""

    client: AsyncClient
    stream: str
    options: SearchOptions
    output: Output

    async def run(self, plan: Plan) -> None:
        """Print the records that the plan finds."""
        match plan:
            case IndexRange(index):
                await self._search_index(index)
            case IndexQuery(index, value):
                info = await self.client.index(self.stream, index)
                term = FieldTerm(info.name, (TermLiteral(value, self.options.is_text),))
                await self._query(((term,),))
            case FieldQuery(groups):
                may_scan = self.options.after is None
                if may_scan and await _is_scanned(self.client, self.stream, groups):
                    await self._scan_pattern(groups)
                else:
                    await self._query(groups)

    def _page_options(self) -> dict[str, Any]:
        return {
            "order": "desc" if self.output.is_reverse else "asc",
            "limit": min(_PAGE_RECORDS, self.output.count_max or _PAGE_RECORDS),
            **self.options.filters,
        }

    async def _scan_pattern(self, groups: Groups | None) -> None:
        warn_of_scanned(groups)
        where = build_filters(groups, None, None, None, ignore_case=False)
        filters = {**where, **self.options.filters}
        found = read_global_order(
            self.client,
            self.stream,
            self.options.start or Position(),
            self.options.stop,
            is_reverse=self.output.is_reverse,
            **filters,
        )
        if not await self.output.print(self.client, self.stream, found):
            await explain_no_match(self.client, self.stream, groups, filters)

    async def _query(self, groups: Groups | None) -> None:
        options = self._page_options() | self.options.bounds()
        await _search_by_query(self.client, self.stream, groups, self.output, options)

    async def _search_index(self, index: str) -> None:
        options = self.options
        is_quoted = options.is_text and (await self._source_of(index)).startswith("value:")
        term = _quote_term if is_quoted else TypedTerm
        pages = partial(
            self.client.search_pages,
            self.stream,
            index,
            eq=None if options.eq is None else term(options.eq),
            ge=None if options.ge is None else term(options.ge),
            lt=None if options.lt is None else term(options.lt),
            prefix=options.prefix,
            **self._page_options(),
        )
        is_reverse = self.output.is_reverse
        is_by_value = options.eq is None
        found = _records_of(pages() if is_by_value else merged_pages(pages, is_reverse=is_reverse))
        count = await self.output.print(self.client, self.stream, found)
        if self.output.count_max != 0 and not count:
            await self._explain_index_terms(index)

    async def _explain_index_terms(self, index: str) -> None:
        """Note how the terms were interpreted, after nothing has matched."""
        options = self.options
        terms = {"": options.eq, "at least ": options.ge, "less than ": options.lt}
        source = await self._source_of(index)
        is_json = source.startswith("value:") and not options.is_text
        described = _describe_terms(terms, options.prefix, is_json)
        _print_note(f"no record has {described} in {source}{_filter_suffix(options.filters)}")

    async def _source_of(self, index: str) -> str:
        return (await self.client.index(self.stream, index)).on


async def _is_scanned(client: AsyncClient, stream: str, groups: Groups | None) -> bool:
    """Return whether `stream` is a pattern, and the query needs a scan anyway.

    A query of indexes alone is meant to be fast, and only one stream's can serve it: it is refused.
    """
    if not is_pattern(stream):
        return False
    first = next((each.name for each in await client.streams(stream)), None)
    indexes = (
        {}
        if first is None
        else {each.name: each.on for each in await client.indexes(topic_of(first))}
    )
    return not _uses_indexes(groups, indexes)


def _uses_indexes(groups: Groups | None, indexes: Mapping[str, str]) -> bool:
    terms = [term for group in groups or () for term in group]
    return bool(terms) and all(
        isinstance(term, FieldTerm)
        and term.name in indexes
        and not term.is_negated
        and keeps_spelling(term, indexes[term.name])
        for term in terms
    )


async def _records_of(pages: AsyncGenerator[SearchPage]) -> Found:
    async with aclosing(pages):
        async for page in pages:
            yield page.records


def _print_note(text: str) -> None:
    print(escape_controls(text), file=sys.stderr)


def _filter_suffix(options: Filters) -> str:
    """Return the end of a note about a search, which names its texts and `--level`."""
    text, level = options.get("contains"), options.get("level")
    end = "" if text is None else f", and the text {json.dumps(text, ensure_ascii=False)}"
    for excluded in options.get("excludes", ()):
        end += f", without the text {json.dumps(excluded, ensure_ascii=False)}"
    return end if level is None else f"{end}, and the level {level} or above"


async def _search_by_query(
    client: AsyncClient,
    stream: str,
    groups: Groups | None,
    output: Output,
    options: dict[str, Any],
) -> None:
    """Print the records that match a query.

    If there are none, note on stderr how the values were interpreted.
    """
    indexes = {each.name: each.on for each in await client.indexes(stream)}
    terms = [term for group in groups or () for term in group]
    sources = {term.name: source_named(term.name, indexes) for term in terms}
    if groups and _uses_indexes(groups, indexes):
        # In this form, nodes of every version take the query, and it can hold any bytes.
        items = [[(t.name, term_values(t, sources[t.name])) for t in group] for group in groups]
        pages = partial(client.query_pages, stream, items, **options)
    else:
        warn_of_scanned(groups, [name for name, on in sources.items() if on in indexes.values()])
        where = build_filters(groups, None, None, None, ignore_case=False)
        pages = partial(client.query_pages, stream, [], **options, **where)
    found = _records_of(merged_pages(pages, is_reverse=output.is_reverse))
    count = await output.print(client, stream, found)
    if output.count_max != 0 and not count:
        is_bounded = any(options[name] is not None for name in ("after", "from_time", "to_time"))
        wanted = (
            f"has {describe_query(groups, sources)}{_filter_suffix(options)}"
            if groups
            else "matches"
        )
        _print_note(f"no record{' in that range' * is_bounded} {wanted}")
        await explain_no_match(client, stream, groups, options, indexes=indexes)
        required = [t.name for t in terms if isinstance(t, Comparison) or not t.is_negated]
        for name in dict.fromkeys(each for each in required if each not in indexes):
            await _check_field(client, stream, name, options)


async def _check_field(client: AsyncClient, stream: str, name: str, options: Filters) -> None:
    """Refuse a name that no record in the range has as a field: it is probably a misspelt index."""
    times = {"from_time": options["from_time"], "to_time": options["to_time"]}
    if await no_record_has_field(client, stream, name, **times):
        raise click.ClickException(
            f"stream {stream} has no index {name}, and none of these records has such a field"
        )


def _quote_term(text: str) -> TypedTerm:
    """Return `text` as a search term that a `value:` index matches as exactly that string, on nodes
    of every version.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return TypedTerm(text)  # invalid UTF-8 is never parsed as JSON
    return TypedTerm(json.dumps(text, ensure_ascii=False))


def _describe_terms(asked: dict[str, str | None], prefix: str | None, is_json: bool) -> str:
    """Return the search terms in words."""
    if prefix is not None:
        return f"a text that begins with {json.dumps(prefix, ensure_ascii=False)}"
    terms = (
        word + _describe_term(each, is_json) for word, each in asked.items() if each is not None
    )
    return " and ".join(terms)


def _describe_term(term: str, is_json: bool) -> str:
    """Describe how a term was interpreted."""
    try:
        parsed = json.loads(term) if is_json else term
    except ValueError, RecursionError:
        parsed = term
    if parsed is None or isinstance(parsed, int | float):
        return term
    text = parsed if isinstance(parsed, str) else term
    return f"the text {json.dumps(text, ensure_ascii=False)}"
