"""`cute search` and `cute get`: records by value, and the newest one of a key."""

from __future__ import annotations

import json
import sys
from contextlib import aclosing

import click

from ...client.calls.indexes import IndexCalls
from ...client.calls.terms import TypedTerm, is_mistakable
from .connect import connected, on_loop, reaching, server_option, stream_argument
from .read_command import (
    FORMATS,
    Format,
    consistency_option,
    format_option,
    json_option,
    newest_of_key,
    partitions_of,
    print_all,
)


@click.command(epilog="Example: cute search orders by-user --eq alice --desc --max 10")
@stream_argument
@click.argument("index")
@click.option("--eq", help="Records with this value, by offset.")
@click.option("--ge", help="Records with this value or a larger one, by value.")
@click.option("--lt", help="Records with a smaller value, by value.")
@click.option("--prefix", help="Records with a text that begins like this, by value.")
@click.option("is_text", "--text", is_flag=True, help="Terms are literal, also 4711 and quotes.")
@click.option("is_descending", "--desc", is_flag=True, help="Newest first, or largest first.")
@click.option("count_max", "--max", type=click.IntRange(min=0), help="At most this many records.")
@consistency_option
@format_option
@json_option
@server_option
@on_loop
async def search(
    stream: str,
    index: str,
    eq: str | None,
    ge: str | None,
    lt: str | None,
    prefix: str | None,
    is_text: bool,
    is_descending: bool,
    count_max: int | None,
    consistency: str,
    form: Format,
    as_json: bool,
    server: str | None,
) -> None:
    """Print the records of STREAM that INDEX finds.

    On a value: index a term is a number, true, false or null if it says so in JSON; '"5"' is the
    text 5, as 5 is with --text. With --text, quotes are part of the text.
    """
    if eq is ge is lt is prefix is None:
        raise click.UsageError("--eq is wanted, or --ge, --lt or --prefix")
    render = FORMATS["json" if as_json else form]
    async with reaching(IndexCalls, server) as client:
        is_quoted = is_text and (await client.index(stream, index)).on.startswith("value:")
        term = _quoted if is_quoted else TypedTerm
        pages = client.search_pages(
            stream,
            index,
            eq=None if eq is None else term(eq),
            ge=None if ge is None else term(ge),
            lt=None if lt is None else term(lt),
            prefix=prefix,
            order="desc" if is_descending else "asc",
            limit=min(1000, count_max or 1000),
            consistency=consistency,
        )
        async with aclosing(pages):
            found = ((None, page.records) async for page in pages)
            count = await print_all(render, found, count_max)
        is_either = not is_text and any(map(is_mistakable, (eq, ge, lt)))
        if count_max != 0 and (is_either or not count):
            on = (await client.index(stream, index)).on
            is_json = on.startswith("value:") and not is_text
            if is_json or not count:
                terms = _described({"": eq, "from ": ge, "below ": lt}, prefix, is_json)
                have = "these have" if count else "no record has"
                print(f"{have} {terms} in {on}", file=sys.stderr)


def _quoted(text: str) -> TypedTerm:
    """Return the term that a `value:` index reads as exactly `text`, on nodes of every build."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return TypedTerm(text)  # bytes that are no UTF-8 never pass for JSON
    return TypedTerm(json.dumps(text, ensure_ascii=False))


def _described(asked: dict[str, str | None], prefix: str | None, is_json: bool) -> str:
    """Return the search terms in words."""
    if prefix is not None:
        return f"a text that begins with {json.dumps(prefix, ensure_ascii=False)}"
    terms = (word + _named(each, is_json) for word, each in asked.items() if each is not None)
    return " and ".join(terms)


def _named(term: str, is_json: bool) -> str:
    """Return in words what a term was taken for."""
    try:
        said = json.loads(term) if is_json else term
    except ValueError:
        said = term
    if said is None or isinstance(said, int | float):
        return f"{'the number ' if type(said) in (int, float) else ''}{term} (--text: the text)"
    text = said if isinstance(said, str) else term
    return f"the text {json.dumps(text, ensure_ascii=False)}"


@click.command(epilog="Example: cute get users alice --as-of 1000")
@stream_argument
@click.argument("key")
@click.option(
    "--as-of", metavar="OFFSET", type=click.IntRange(min=0), help="The newest at or below it."
)
@consistency_option
@format_option
@json_option
@server_option
@on_loop
async def get(
    stream: str,
    key: str,
    as_of: int | None,
    consistency: str,
    form: Format,
    as_json: bool,
    server: str | None,
) -> None:
    """Print the newest record of KEY in STREAM; fails if there is none, or it is a tombstone.

    Of several partitions that is the newest by time. --as-of is an offset of the first one, unless
    STREAM names another: clicks@1.
    """
    async with connected(server) as client:
        names = [] if as_of is not None else await partitions_of(client, stream)
        if len(names) > 1:
            told_as, record = await newest_of_key(client, names, key, consistency)
        else:
            told_as = None
            record = await client.get(stream, key, as_of=as_of, consistency=consistency)
    sys.stdout.buffer.write(FORMATS["json" if as_json else form]([record], told_as))
    sys.stdout.buffer.flush()
