"""`cute count`: numbers of records over time and by one field, with bars on a terminal."""

from __future__ import annotations

import json
import shutil
import sys
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby, pairwise
from operator import attrgetter
from typing import Any, Final, NamedTuple

import click

from ....client.async_client import AsyncClient
from ....client.models.counts import Count
from ....common.filter_hints import similar_field
from ....common.log_levels import LEVELS, normalized_level
from ....common.moments import moment_text
from ....common.units import parse_span_ms
from ....common.where import parse_literal
from ...reading.position import Position
from ..shared.connect import (
    async_command,
    connected_client,
    consistency_option,
    is_pattern,
    json_option,
    server_option,
    stream_argument,
    strict_option,
)
from ..shared.option_types import PositionType
from ..shared.output import DIM, ColoredText, Paint, colorizer, escape_controls, print_json
from .filters import (
    build_filters,
    explain_no_match,
    filter_options,
    option_time_ms,
    parse_terms,
    read_sample,
    terms_argument,
    warn_of_scanned,
)
from .global_order import check_patterns
from .line_format import LEVEL_COLORS, filter_literal

_MISSING: Final = "-"
_OTHER: Final = "(other)"
_COLUMNS_MAX: Final = 6
_HEADING_CHARS: Final = 14
_LABEL_CHARS: Final = 60
_EMPTY_ROWS_MAX: Final = 10
"""Longest run of empty buckets that gets a row for each."""
_COLORS: Final = ("34", "36", "35", "33", "32", "31")


def _parse_step_ms(_: click.Context, __: click.Parameter, text: str | None) -> int | None:
    try:
        return None if text is None else parse_span_ms(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command(
    epilog="Examples: cute count logs service=shop --from -1h --step 1m --by level        "
    "cute count logs 'status>=500' --by path"
)
@stream_argument
@terms_argument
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
@filter_options
@click.option(
    "step_ms",
    "--step",
    metavar="DURATION",
    callback=_parse_step_ms,
    help="Count in buckets of time: 30s, 1m, 1h.",
)
@click.option(
    "--by",
    metavar="NAME",
    help="Count each value of this field.",
)
@strict_option
@consistency_option
@json_option
@server_option
@async_command
async def count(
    stream: str,
    terms: tuple[str, ...],
    start: Position | None,
    stop: Position | None,
    level: str | None,
    is_text: bool,
    contains: str | None,
    excludes: tuple[str, ...] | None,
    ignore_case: bool,
    step_ms: int | None,
    by: str | None,
    as_json: bool,
    server: str | None,
) -> None:
    """Count the records of STREAM that match a filter, as in `cute read`.

    STREAM includes its partitions, and may be a pattern such as 'logs-*'. A terminal gets a table
    with bars. A pipe gets time, value and count, separated by tabs; the value is - for records
    without the field.
    """
    groups = parse_terms(terms, is_text=is_text)
    options: dict[str, Any] = {
        "from_time": option_time_ms("--from", start),
        "to_time": option_time_ms("--to", stop),
        **build_filters(groups, level, contains, excludes, ignore_case=ignore_case),
    }
    by = None if by is None else parse_literal(by).text
    hint = None
    async with connected_client(server) as client:
        warn_of_scanned(groups)
        if is_pattern(stream):
            await check_patterns(client, stream)
        counts = await client.count(stream, step=step_ms, by=by, **options)
        if not counts.entries:
            await explain_no_match(client, stream, groups, options)
        elif by is not None and all(each.is_missing for each in counts.entries):
            hint = await _missing_field_hint(client, stream, by)
    if as_json:
        print_json([_entry_json(each, has_value=by is not None) for each in counts.entries])
    elif step_ms is None and by is None:
        print(counts.total)
    elif not counts.entries:
        click.echo("cute: no record matches", err=True)
    elif sys.stdout.isatty():
        entries = counts.entries
        table = (
            _table_by_value(entries, by)
            if step_ms is None
            else _table_over_time(entries, step_ms, by)
        )
        sys.stdout.buffer.write(ColoredText("".join(_render_table(table, colorizer())).encode()))
        sys.stdout.buffer.flush()
    else:
        for each in counts.entries:
            time = [] if each.time is None else [_time_argument(each.time)]
            print(*time, *([] if by is None else [_entry_label(each)]), each.records, sep="\t")
    if hint:
        click.echo(escape_controls(f"cute: {hint}"), err=True)


async def _missing_field_hint(client: AsyncClient, stream: str, by: str) -> str:
    note = f"none of these records has the field {by} with a single value"
    if meant := similar_field(by, await read_sample(client, stream)):
        return f"{note}; for a similar field, write --by {meant}"
    return f"{note}; a nested member is written /request/status, the elements of an array /tags/*"


def _entry_json(entry: Count, *, has_value: bool) -> dict[str, object]:
    fields: dict[str, object] = {} if entry.time is None else {"time": entry.time}
    if isinstance(entry.value, bytes):
        fields["value_b64"] = b64encode(entry.value).decode()
    elif has_value and not entry.is_missing:
        fields["value"] = entry.value
    return fields | {"count": entry.records}


def _entry_label(entry: Count) -> str:
    """Return an entry's value, with quotes only where a text could be mistaken."""
    value = entry.value
    if entry.is_missing:
        return _MISSING
    if isinstance(value, bytes):
        value = value.decode(errors="backslashreplace")
    if isinstance(value, str) and not (
        filter_literal(value).is_text or value in (_MISSING, _OTHER)
    ):
        return escape_controls(json.dumps(value, ensure_ascii=False) if value[0] == '"' else value)
    return escape_controls(json.dumps(value, ensure_ascii=False))


class Row(NamedTuple):
    label: str
    numbers: Sequence[int]
    """The numbers in the table's columns; the first is the length of the bar."""
    parts: Sequence[tuple[int, str | None]]
    """The parts of the bar: a number of records and a color."""


class Table(NamedTuple):
    title: str
    columns: Sequence[tuple[str, str | None]]
    """The name and color of each column of numbers."""
    rows: Sequence[Row]


def _level_color(label: str, by: str | None) -> str | None:
    return LEVEL_COLORS.get(normalized_level(label) or "") if by == "level" else None


def _table_by_value(entries: list[Count], by: str | None) -> Table:
    labels = [*map(_entry_label, entries)]
    rows = [
        Row(label, [each.records], [(each.records, _level_color(label, by))])
        for label, each in zip(labels, entries, strict=True)
    ]
    return Table(by or "", [("count", None)], rows)


def _table_over_time(entries: list[Count], step_ms: int, by: str | None) -> Table:
    """Return a row for each bucket, with a column for each of the most frequent values."""
    colors = _column_colors(entries, by) if by is not None else {}
    rows, expected = [], entries[0].time or 0
    for bucket, some in groupby(entries, attrgetter("time")):
        if len(empty := range(expected, bucket, step_ms)) > _EMPTY_ROWS_MAX:
            rows.append(Row(f"({len(empty):,} empty)", [], []))
        else:
            rows += [Row(_time_text(each), [0] * (1 + len(colors)), []) for each in empty]
        numbers: Counter[str] = Counter()
        for each in some:
            numbers[label if (label := _entry_label(each)) in colors else _OTHER] += each.records
        parts = [(numbers[label], color) for label, color in colors.items()]
        shown = [numbers.total(), *[number for number, _ in parts]]
        rows.append(Row(_time_text(bucket), shown, parts or [(shown[0], None)]))
        expected = bucket + step_ms
    return Table("time", [("count", None), *colors.items()], rows)


def _column_colors(entries: list[Count], by: str) -> dict[str, str | None]:
    """Return the color of each value that gets a column; levels are ordered by severity."""
    totals: Counter[str] = Counter()
    for each in entries:
        totals[_entry_label(each)] += each.records
    labels = [label for label, _ in totals.most_common()]
    if by == "level":
        severity = {level: -number for number, level in enumerate(LEVELS)}
        labels.sort(key=lambda label: severity.get(normalized_level(label) or "", 1))
    shown = labels if len(labels) <= _COLUMNS_MAX else labels[: _COLUMNS_MAX - 1]
    colors: dict[str, str | None] = {
        label: _level_color(label, by) or color
        for label, color in zip(shown, _COLORS, strict=False)
    }
    return colors | ({_OTHER: DIM} if shown != labels else {})


def _time_text(ms: int) -> str:
    """Return a local time without its zone."""
    text = moment_text(ms, exact=True)
    return text if text.endswith(" ms") else text[: 23 if ms % 1000 else 19]


def _time_argument(ms: int) -> str:
    return moment_text(ms, exact=True).replace(" ms", "ms").replace(" ", "T")


def _truncate(text: str, width: int) -> str:
    return text if len(text) <= width else text[: width - 1] + "…"


def _render_table(table: Table, paint: Paint) -> Iterator[str]:
    """Yield the lines of a table, with bars that fill the rest of the terminal's width."""
    title, columns, rows = table
    most = max(row.numbers[0] for row in rows if row.numbers)
    names = [_truncate(name, _HEADING_CHARS) for name, _ in columns]
    widths = [max(len(name), len(f"{most:,}")) for name in names]
    left = min(_LABEL_CHARS, max(len(each) for each in (title, *[row.label for row in rows])))
    room = max(10, shutil.get_terminal_size().columns - left - sum(widths) - 2 * len(widths) - 3)
    headings = [
        paint(name.rjust(width), color or "1")
        for name, width, (_, color) in zip(names, widths, columns, strict=True)
    ]
    yield "  ".join([paint(_truncate(title, left).ljust(left), "1"), *headings]) + "\n"
    for label, numbers, parts in rows:
        cells = [f"{number:{width},}" for number, width in zip(numbers, widths, strict=False)]
        # Rounded up, so that a single error, which comes first, is visible.
        ends = [-(-room * end // most) for end in accumulate([n for n, _ in parts], initial=0)]
        bar = [
            paint("█" * (end - start), color)
            for (start, end), (_, color) in zip(pairwise(ends), parts, strict=True)
        ]
        yield "  ".join([_truncate(label, left).ljust(left), *cells, "".join(bar)]).rstrip() + "\n"
