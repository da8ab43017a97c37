"""The arguments and options that select records, shared by `read`, `tail`, `search` and `count`."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from ....client.async_client import AsyncClient
from ....client.errors import CuteError
from ....client.internal import caller_of, partial_results
from ....common.contains import excluded_texts
from ....common.filter_hints import SAMPLE_BYTES, SAMPLE_RECORDS, filter_hints
from ....common.platforms import descriptor_path
from ....common.where import (
    Groups,
    field_names,
    is_number,
    level_term,
    parse_where,
    parse_words,
    where_text,
)
from ...reading.pages import Filters
from ...reading.position import Position
from ..shared.output import escape_controls

terms_argument = click.argument("terms", nargs=-1, metavar="[[or] NAME=VALUE]...")


def _checked_level(_: click.Context, __: click.Parameter, level: str | None) -> str | None:
    try:
        if level is not None:
            level_term(level)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    return level


def _checked_excludes(
    _: click.Context, __: click.Parameter, texts: tuple[str, ...]
) -> tuple[str, ...] | None:
    if not texts:
        return None
    try:
        excluded_texts(texts, False)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    for hint in filter_hints(None, excludes=texts, is_shell=True):
        click.echo(f"cute: {hint.text}", err=True)
    return texts


_OPTIONS = (
    click.option(
        "--level",
        metavar="LEVEL",
        callback=_checked_level,
        help="Only lines of this level or above: debug, info, warning, error, critical.",
    ),
    click.option(
        "is_text",
        "--text",
        is_flag=True,
        help="Treat terms as literal text, even numbers and quotes.",
    ),
    click.option(
        "--contains",
        metavar="TEXT",
        help="Only records whose value contains this text.",
    ),
    click.option(
        "--excludes",
        metavar="TEXT",
        multiple=True,
        callback=_checked_excludes,
        help="Only records whose value does not contain this text. Can be repeated.",
    ),
    click.option(
        "-i", "--ignore-case", is_flag=True, help="Make --contains and --excludes ignore case."
    ),
)


def filter_options[F: Callable[..., Any]](command: F) -> F:
    """Add `--level`, `--text`, `--contains`, `--excludes` and `-i` to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def parse_terms(words: Sequence[str], *, is_text: bool) -> Groups | None:
    """Parse a command's terms, and warn of odd syntax; None if it has none. Raises UsageError."""
    groups = parse_groups(words, is_text=is_text)
    warn_of_syntax(groups)
    return groups


def parse_groups(words: Sequence[str], *, is_text: bool) -> Groups | None:
    """Parse a command's terms; None if it has none. Raises UsageError."""
    if not words:
        return None
    try:
        groups = parse_words(words, is_text=is_text)
    except ValueError as error:
        message = str(error).replace("`contains`", "--contains")
        raise click.UsageError(redirection_message(words) or message) from error
    if not all(groups):
        raise click.UsageError("expected a term such as NAME=VALUE")
    return groups


def warn_of_syntax(groups: Groups | None) -> None:
    """Name on stderr the terms that seem to be written in another query language."""
    for hint in filter_hints(groups, is_shell=True):
        if hint.always:
            click.echo(escape_controls(f"cute: {hint.text}"), err=True)


def redirection_message(words: Sequence[str]) -> str | None:
    """Return the error for a comparison without quotes, if the words seem to be what it leaves.

    Of `ms>2000`, a shell passes on the word `ms`, and sends stdout to a file named `2000`.
    """
    names = [w for w in words if not ({*"=<>"} & {*w} or w.lower() in ("and", "or"))]
    try:
        file = Path(descriptor_path(1)).name
    except OSError:
        return None
    if not (names and is_number(file.removeprefix("="))):
        return None
    return escape_controls(
        f"the shell took >{file} for a redirection, and made {file} an empty file."
        f" Quote a comparison: {shlex.quote(f'{names[-1]}>{file}')}"
    )


def build_filters(
    groups: Groups | None,
    level: str | None,
    contains: str | None,
    excludes: tuple[str, ...] | None,
    *,
    ignore_case: bool,
    key: str | None = None,
) -> Filters:
    """Return the client's options for a command's filters. Raises UsageError."""
    has_text = contains is not None or excludes is not None
    if ignore_case and not has_text:
        raise click.UsageError("-i (--ignore-case) requires --contains or --excludes")
    where = None if groups is None else where_text(groups)
    try:
        parse_where(where or "")
    except ValueError as error:
        raise click.UsageError(f"the filter: {error}") from error
    named = {"key": key, "where": where, "level": level, "contains": contains, "excludes": excludes}
    given: dict[str, Any] = {name: text for name, text in named.items() if text is not None}
    return given | ({"ignore_case": ignore_case} if has_text else {})


def warn_of_scanned(groups: Groups | None, indexed: Iterable[str] = ()) -> None:
    """Name on stderr the fields that are scanned for: a misspelt one would just match nothing."""
    names = [name for name in field_names(groups or ()) if name not in indexed]
    if names:
        listed = ", ".join([json.dumps(name, ensure_ascii=False) for name in names])
        click.echo(
            escape_controls(f"cute: scanning for the field{'s' * (len(names) > 1)} {listed}"),
            err=True,
        )


async def read_sample(client: AsyncClient, streams: str) -> list[tuple[Any, Mapping[str, str]]]:
    """Return the values and headers of the newest records, for hints."""
    with suppress(CuteError, TimeoutError):  # a hint must not fail or hold up the command
        page = await client.read_log_page(
            streams, order="desc", limit=SAMPLE_RECORDS, max_bytes=SAMPLE_BYTES, timeout=2
        )
        return [(each.value, each.headers) for each in page.records[:SAMPLE_RECORDS]]
    return []


async def explain_no_match(
    client: AsyncClient, streams: str, groups: Groups | None, filters: Filters, **options: Any
) -> None:
    """After no record matched, name on stderr what may not mean what it seems to."""
    if caller_of(client).type_notes.has_remedy:  # a node has named the cause
        return
    level = filters.get("level")
    sample = await read_sample(client, streams) if groups or level else []
    if 0 < (filters.get("to_time") or 0) <= (filters.get("from_time") or 0):
        click.echo("cute: the range is empty: --from is not before --to", err=True)
    text = filters.get("contains")
    if partial_results(client).has_warned:  # the removed records explain it better than a guess
        options |= {"of_levels": False}
    for hint in filter_hints(groups, level, text, sample, is_shell=True, **options):
        if not hint.always:
            click.echo(escape_controls(f"cute: {hint.text}"), err=True)


def option_time_ms(option: str, position: Position | None, hint: str = "") -> int | None:
    """Return the time in an option that takes no offset, in ms. Raises UsageError."""
    if position is not None and position.timestamp is None:
        raise click.UsageError(f"{option} takes a time, such as -10m{hint}")
    return None if position is None else position.timestamp
