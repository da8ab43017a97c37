"""`--csv`: records as a table, for a spreadsheet or a program."""

from __future__ import annotations

import asyncio
import codecs
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ..shared.output import escape_controls

if TYPE_CHECKING:
    from ....client import Record


def _parse_fields(_: click.Context, __: click.Parameter, lists: tuple[str, ...]) -> tuple[str, ...]:
    if not lists:
        return ()
    import csv

    names: list[str] = []
    for text in lists:
        try:
            text.encode()
            (row,) = csv.reader([text], skipinitialspace=True, strict=True)
        except csv.Error, UnicodeEncodeError:
            row = []
        if not (row and all(row)):
            raise click.BadParameter(f'expected names such as id,total,"a,b"; got {text!r:.80}')
        names += row
    return tuple(names)


_OPTIONS = (
    click.option(
        "as_csv",
        "--csv",
        is_flag=True,
        help="Print CSV for a spreadsheet: offset, time, key, and each top-level field of JSON"
        " values. An apostrophe precedes formulas, and ids that would be rounded.",
    ),
    click.option(
        "--fields",
        metavar="NAME[,NAME…]",
        multiple=True,
        callback=_parse_fields,
        help="With --csv: only these top-level fields, in this order.",
    ),
    click.option(
        "is_raw",
        "--raw",
        is_flag=True,
        help="With --csv: write values unchanged, for DuckDB or pandas. Not safe in a spreadsheet.",
    ),
)


def csv_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options whose values `checked_csv_options` takes to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


class CsvOptions(NamedTuple):
    fields: tuple[str, ...]
    """The fields to print; empty for all."""
    is_raw: bool


def checked_csv_options(
    as_csv: bool, fields: tuple[str, ...], *, is_raw: bool, has_format: bool = False
) -> CsvOptions | None:
    """Return None without `--csv`. Raises UsageError."""
    if as_csv and has_format:
        raise click.UsageError("--csv cannot be used with --json or --format")
    if not as_csv and (fields or is_raw):
        raise click.UsageError(f"{'--fields' if fields else '--raw'} needs --csv")
    return CsvOptions(fields, is_raw) if as_csv else None


@asynccontextmanager
async def printing_csv(
    options: CsvOptions, *, has_streams: bool
) -> AsyncIterator[Callable[..., bytes]]:
    """Yield a formatter that keeps its records, and print their table unless the block fails."""
    from ....storage.errors import StorageError
    from ...formats.csv_table import CsvTable, TooManyFields

    def add_rows(records: Iterable[Record]) -> bytes:
        table.add(records)
        return b""

    try:
        with CsvTable(options.fields, is_raw=options.is_raw, has_streams=has_streams) as table:
            yield add_rows
            # Without the mark, Excel reads a file in the system's code page.
            mark = b"" if options.is_raw or sys.stdout.isatty() else codecs.BOM_UTF8
            for piece in table.pieces():
                sys.stdout.buffer.write(mark + piece)
                mark = b""
                await asyncio.sleep(0)  # lets Ctrl-C end the command
            sys.stdout.buffer.flush()
    except TooManyFields as error:
        raise click.ClickException(f"{error}: choose some with --fields") from error
    except StorageError as error:
        raise click.ClickException(str(error)) from error
    for note in table.notes():
        click.echo(escape_controls(f"cute: {note}"), err=True)
