"""`--rows`: conversion of CSV rows, and of JSON values in any layout, to JSON Lines."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import TextIOWrapper
from itertools import chain
from typing import IO

import click

from cute_logger.common.plain_text import to_plain_text

from ...formats import CHUNK_BYTES
from ...formats.rows import InvalidRows, columns_in, first_value, parse_rows
from ...platforms.console import read_input

__all__ = ["columns_in", "first_value", "open_rows", "rows_option"]

rows_option = click.option(
    "is_rows",
    "--rows",
    is_flag=True,
    help="Convert each CSV row (the header names the columns) or each JSON value (including"
    " array elements and multi-line JSON) to one line of JSON.",
)


@contextmanager
def open_rows(
    source: int,
    check: Callable[[bytes, int], object] | None = None,
    *,
    binary: re.Pattern[bytes] | None = None,
    as_records: bool = False,
) -> Iterator[int]:
    """Yield the descriptor of a file with a line of JSON for each row or value in `source`.

    All input is read first, so that an error near the end fails the command before anything is
    sent. `check` is called with each line and its 1-based number, for further validation.
    Input that is not UTF-8 keeps its bytes if its beginning matches `binary`.
    With `as_records`, the columns of CSV are the fields and headers of records.

    Raises OSError, NoPlainText, and click.ClickException.
    """
    from tempfile import TemporaryFile  # every command would pay for it

    with TemporaryFile() as saved, TemporaryFile() as lines:
        encoding, errors = _copy_input(source, saved), "strict"
        if binary is not None and binary.match(saved.read(CHUNK_BYTES)):
            encoding, errors = "utf-8", "surrogateescape"
        elif encoding != "utf-8":
            click.echo("cute: the input is not UTF-8; reading it as windows-1252", err=True)
        saved.seek(0)
        text = TextIOWrapper(saved, encoding, errors, newline="")
        try:
            for number, parsed in enumerate(
                parse_rows(text, _print_note, as_records=as_records), 1
            ):
                row = parsed.encode(errors=errors)
                if check is not None:
                    check(row, number)
                lines.write(row + b"\n")
        except InvalidRows as error:
            raise click.ClickException(str(error)) from error
        except UnicodeError as error:
            raise click.ClickException("the input is neither UTF-8 nor windows-1252") from error
        lines.seek(0)
        yield lines.fileno()


def _copy_input(source: int, saved: IO[bytes]) -> str:
    """Copy the input from the descriptor `source` to `saved`; return "utf-8" or "cp1252"."""
    encoding, decoder = "utf-8", codecs.getincrementaldecoder("utf-8")()
    chunks = to_plain_text(iter(lambda: read_input(source, CHUNK_BYTES), b""))
    for chunk in chain(filter(None, chunks), [b""]):
        saved.write(chunk)
        if encoding == "utf-8":
            try:
                decoder.decode(chunk, final=not chunk)
            except UnicodeDecodeError:
                encoding = "cp1252"
    saved.seek(0)
    return encoding


def _print_note(text: str) -> None:
    click.echo(f"cute: {text}", err=True)
