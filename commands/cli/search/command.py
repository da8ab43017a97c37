"""`cute search` and `cute get`: records by value or by query, and the newest one of a key."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

import click

from cute_logger.client import AsyncClient, SearchPage
from cute_logger.client.api.terms import TypedTerm, is_ambiguous
from cute_logger.client.arguments import checked_patterns
from cute_logger.common.patterns import Patterns
from cute_logger.common.where import Comparison, FieldTerm, Groups, TermLiteral, source_named

from ..connect import (
    async_command,
    connected_client,
    is_pattern,
    server_option,
    stream_argument,
    strict_option,
)
from ..filters import (
    Filters,
    build_filters,
    explain_no_match,
    filter_options,
    option_time_ms,
    parse_terms,
    redirection_message,
    terms_argument,
    warn_of_scanned,
)
from ..global_order.log import read_global_order
from ..global_order.partitions import merge_by_time
from ..option_types import Position, PositionType
from ..output import escape_controls
from ..read_command import (
    FORMATS,
    Format,
    Found,
    Output,
    consistency_option,
    format_option,
    json_option,
    newest_of_key,
    partitions_of,
)
from ..surrounding import context_counts, surrounding_options
from .query_text import describe_query, term_values


@click.command(
    epilog="Examples: cute search orders by-user --eq alice --desc --max 10        "
    "cute search logs level=ERROR,CRITICAL service=mail --from -10m"
)
@stream_argument
@click.argument("index", metavar="[INDEX|NAME=VALUE]", required=False)
@terms_argument
@click.option("--eq", help="Records with this value, in offset order.")
@click.option("--ge", help="Records with this value or a larger one, in value order.")
@click.option("--lt", help="Records with a smaller value, in value order.")
@click.option("--prefix", help="Records with this text prefix, in value order.")
@click.option(
    "start",
    "--from",
    "--since",
    type=PositionType(),
    metavar="TIME",
    help="Only records at or after a time: -10m, 09:00.",
)
@click.option(
    "stop",
    "--to",
    "--until",
    type=PositionType(),
    metavar="TIME",
    help="Only records older than a time.",
)
@click.option(
    "--after", metavar="OFFSET", type=click.IntRange(min=-1), help="Only after this offset."
)
@filter_options
@click.option(
    "--all-partitions",
    is_flag=True,
    help="Search all partitions of a topic, not only the first; matches are merged by timestamp.",
)
@click.option(
    "is_descending", "--desc", "--reverse", is_flag=True, help="Newest first, or largest first."
)
@click.option("count_max", "--max", type=click.IntRange(min=0), help="At most this many records.")
@surrounding_options
@strict_option
@consistency_option
@format_option
@json_option
@server_option
@async_command
async def search(
    stream: str,
    index: str | None,
    terms: tuple[str, ...],
    eq: str | None,
    ge: str | None,
    lt: str | None,
    prefix: str | None,
    start: Position | None,
    stop: Position | None,
    after: int | None,
    level: str | None,
    is_text: bool,
    contains: str | None,
    excludes: str | None,
    ignore_case: bool,
    all_partitions: bool,
    is_descending: bool,
    count_max: int | None,
    consistency: str,
    form: Format,
    as_json: bool,
    server: str | None,
    **surrounding: Any,
) -> None:
    """Print the records of STREAM that match a search of INDEX, or a query.

    A query is a group of NAME=VALUE terms that must all match; `or` starts another group.
    NAME=A,B matches either value; NAME='"A,B"' matches the text including its comma. NAME!=A
    matches all other records, also those without the field. 'NAME>5' compares numbers, as do >=, <
    and <=; without the quotes, a shell takes it for a redirection.

    NAME is an index of the stream, else a member of the records' JSON values, which is scanned
    for. /request/status names a nested member, and header:type a header. A query that scans
    also takes a pattern such as 'logs-*' as STREAM; for one of indexes alone, use `cute read`.

    In a JSON value, a term that is a JSON number, true, false or null is matched as such. To
    match the text 5, write '"5"', or 5 with --text. With --text, quotes and commas are part of the
    text.

    With --all-partitions, --ge, --lt and --prefix print one partition after another.
    """
    output = Output(
        "json" if as_json else form, count_max, context_counts(**surrounding), is_descending
    )
    hint = "; --after takes an offset"
    bounds = {
        "after": after,
        "from_time": option_time_ms("--from", start, hint),
        "to_time": option_time_ms("--to", stop, hint),
    }
    filters = build_filters(None, level, contains, excludes, ignore_case=ignore_case)
    options: dict[str, Any] = {
        "order": "desc" if is_descending else "asc",
        "limit": min(1000, count_max or 1000),
        "consistency": consistency,
        **filters,
    }
    if all_partitions and after is not None:
        raise click.UsageError("--after is an offset in one partition: not with --all-partitions")
    words = [] if index is None else [index, *terms]
    is_query = index is None or bool(terms) or bool({*"=<>"} & {*index})  # no index has these
    if is_query or any(bound is not None for bound in bounds.values()):
        if not ge is lt is prefix is None:
            raise click.UsageError("--ge, --lt and --prefix require one INDEX and no other bound")
        if eq is not None and is_query:
            raise click.UsageError("--eq requires a single INDEX; in a query write INDEX=VALUE")
        if not (words or filters):
            raise click.UsageError("specify NAME=VALUE, --level, --contains, or an INDEX and --eq")
        groups = parse_terms(words if eq is None else (), is_text=is_text)
        async with connected_client(server) as client:
            if eq is None and after is None and await _is_scanned(client, stream, groups):
                warn_of_scanned(groups)
                filters = build_filters(groups, level, contains, excludes, ignore_case=ignore_case)
                order = {"is_reverse": is_descending, "consistency": consistency, **filters}
                some = read_global_order(client, stream, start or Position(), stop, **order)
                if not await output.print(client, stream, some):
                    await explain_no_match(client, stream, groups, filters)
                return
            if eq is not None:
                name = (await client.index(stream, words[0])).name
                groups = ((FieldTerm(name, (TermLiteral(eq, is_text),)),),)
            labels = await _partition_labels(client, stream, all_partitions=all_partitions)
            await _search_by_query(client, stream, labels, groups, output, options | bounds)
        return
    assert index is not None
    if eq is ge is lt is prefix is None:
        raise click.UsageError(
            redirection_message(words)
            or "specify --eq, --ge, --lt, --prefix, or INDEX=VALUE; --contains searches for text"
        )
    async with connected_client(server) as client:
        labels = await _partition_labels(client, stream, all_partitions=all_partitions)
        is_quoted = is_text and (await client.index(stream, index)).on.startswith("value:")
        term = _quote_term if is_quoted else TypedTerm
        pages = partial(
            client.search_pages,
            stream,
            index,
            eq=None if eq is None else term(eq),
            ge=None if ge is None else term(ge),
            lt=None if lt is None else term(lt),
            prefix=prefix,
            **options,
        )
        found = _find_matches(pages, labels, is_by_time=eq is not None, is_reverse=is_descending)
        count = await output.print(client, stream, found)
        is_either = not is_text and any(map(is_ambiguous, (eq, ge, lt)))
        if count_max != 0 and (is_either or not count):
            on = (await client.index(stream, index)).on
            is_json = on.startswith("value:") and not is_text
            if is_json or not count:
                asked = _describe_terms(
                    {"": eq, "at least ": ge, "less than ": lt}, prefix, is_json
                )
                have = "these records have" if count else "no record has"
                _print_note(f"{have} {asked} in {on}{_filter_suffix(options)}")


async def _is_scanned(client: AsyncClient, stream: str, groups: Groups | None) -> bool:
    """Return whether `stream` is a pattern, and the query needs a scan anyway.

    A query of indexes alone is meant to be fast, and only one stream's can serve it: it is refused.
    """
    if not is_pattern(stream):
        return False
    match = Patterns(checked_patterns(stream)).match
    first = next((each.name for each in await client.streams() if match(each.name)), None)
    indexes = {} if first is None else {each.name: each.on for each in await client.indexes(first)}
    return not _uses_indexes(groups, indexes)


def _uses_indexes(groups: Groups | None, indexes: Mapping[str, str]) -> bool:
    terms = [term for group in groups or () for term in group]
    return bool(terms) and all(
        isinstance(term, FieldTerm) and term.name in indexes and not term.is_negated
        for term in terms
    )


async def _partition_labels(
    client: AsyncClient, stream: str, *, all_partitions: bool
) -> list[str | None]:
    """Return the names of the partitions to search; [None] to search only the stream itself."""
    if all_partitions:
        return [label for _, label in await partitions_of(client, stream)]
    return [None]


async def _find_matches(
    pages_of: Callable[..., AsyncGenerator[SearchPage, None]],
    labels: list[str | None],
    *,
    is_by_time: bool,
    is_reverse: bool,
) -> Found:
    """Yield the matches in the partitions `labels`, merged by timestamp if `is_by_time`."""
    if labels != [None] and is_by_time:
        partitions = {label: pages_of(partition=number) for number, label in enumerate(labels)}
        async for part in merge_by_time(partitions, is_reverse=is_reverse):
            yield part
        return
    needs_hint = labels == [None]
    async with aclosing(pages_of(partition=None if needs_hint else "all")) as pages:
        async for page in pages:
            if needs_hint and page.partitions:
                needs_hint = False
                click.echo("cute: to search every partition, add --all-partitions", err=True)
            yield None, page.records


def _print_note(text: str) -> None:
    print(escape_controls(text), file=sys.stderr)


def _filter_suffix(options: dict[str, Any]) -> str:
    """Return the end of a note about a search, which names its texts and `--level`."""
    text, level = options.get("contains"), options.get("level")
    end = "" if text is None else f", and the text {json.dumps(text, ensure_ascii=False)}"
    if (excluded := options.get("excludes")) is not None:
        end += f", without the text {json.dumps(excluded, ensure_ascii=False)}"
    return end if level is None else f"{end}, and the level {level} or above"


async def _search_by_query(
    client: AsyncClient,
    stream: str,
    labels: list[str | None],
    groups: Groups | None,
    output: Output,
    options: dict[str, Any],
) -> None:
    """Print the records that match a query.

    If there are none, or a value was parsed as something other than text, note on stderr how the
    values were interpreted.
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
    found = _find_matches(pages, labels, is_by_time=True, is_reverse=output.is_reverse)
    count = await output.print(client, stream, found)
    values = [value for term in terms for value in term_values(term, sources[term.name])]
    if groups and count and not all(isinstance(value, str | bytes) for value in values):
        _print_note(f"these records have {describe_query(groups, sources)}")
    elif output.count_max != 0 and not count:
        is_bounded = any(options[name] is not None for name in ("after", "from_time", "to_time"))
        wanted = (
            f"has {describe_query(groups, sources)}{_filter_suffix(options)}"
            if groups
            else "matches"
        )
        _print_note(f"no record{' in that range' * is_bounded} {wanted}")
        await explain_no_match(client, stream, groups, options, indexes=indexes, of_types=False)
        required = [t.name for t in terms if isinstance(t, Comparison) or not t.is_negated]
        for name in dict.fromkeys(each for each in required if each not in indexes):
            await _check_field(client, stream, name, options)


async def _check_field(client: AsyncClient, stream: str, name: str, options: Filters) -> None:
    """Refuse a name that no record in the range has as a field: it is probably a misspelt index."""
    times = {"from_time": options["from_time"], "to_time": options["to_time"]}
    if await client._no_record_has_field(stream, name, **times):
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
        said = json.loads(term) if is_json else term
    except (ValueError, RecursionError):
        said = term
    if said is None or isinstance(said, int | float):
        return f"{'the number ' if type(said) in (int, float) else ''}{term} (for text, use --text)"
    text = said if isinstance(said, str) else term
    return f"the text {json.dumps(text, ensure_ascii=False)}"


@click.command(epilog="Example: cute get users alice --as-of 1000")
@stream_argument
@click.argument("key")
@click.option(
    "--as-of",
    metavar="OFFSET",
    type=click.IntRange(min=0),
    help="The newest record at or below this offset.",
)
@consistency_option
@format_option
@json_option
@server_option
@async_command
async def get(
    stream: str,
    key: str,
    as_of: int | None,
    consistency: str,
    form: Format,
    as_json: bool,
    server: str | None,
) -> None:
    """Print the newest record of KEY in STREAM. Fails if there is none or it is a tombstone.

    With several partitions, the newest is chosen by timestamp. --as-of is an offset in the first
    partition, unless STREAM names another, such as clicks@1.
    """
    async with connected_client(server) as client:
        names = [] if as_of is not None else await partitions_of(client, stream)
        if len(names) > 1:
            told_as, record = await newest_of_key(client, names, key, consistency)
        else:
            told_as = None
            record = await client.get(stream, key, as_of=as_of, consistency=consistency)
    sys.stdout.buffer.write(FORMATS["json" if as_json else form]([record], told_as))
    sys.stdout.buffer.flush()
