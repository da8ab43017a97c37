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

from cute_logger.common.plain_text import checked_encoding, to_plain_text

from ...formats import CHUNK_BYTES
from ...formats.rows import InvalidRows, columns_in, first_value, parse_rows
from ...platforms.console import read_input

__all__ = ["columns_in", "encoding_option", "first_value", "open_rows", "rows_option"]

_ENCODING_ADVICE = "name another encoding with --encoding"

rows_option = click.option(
    "is_rows",
    "--rows",
    is_flag=True,
    help="Convert each CSV row (the header names the columns) or each JSON value (including"
    " array elements and multi-line JSON) to one line of JSON.",
)
encoding_option = click.option(
    "--encoding",
    type=checked_encoding,
    metavar="NAME",
    help="With --rows: the encoding of input without a byte-order mark, such as windows-1250."
    " Default: UTF-8, or else Windows-1252.",
)


@contextmanager
def open_rows(
    source: int,
    check: Callable[[bytes, int], object] | None = None,
    *,
    binary: re.Pattern[bytes] | None = None,
    as_records: bool = False,
    encoding: str | None = None,
) -> Iterator[int]:
    """Yield the descriptor of a file with a line of JSON for each row or value in `source`.

    All input is read first, so that an error near the end fails the command before anything is
    sent. `check` is called with each line and its 1-based number, for further validation.
    Input that is not UTF-8 keeps its bytes if its beginning matches `binary`.
    With `as_records`, the columns of CSV are the fields and headers of records.
    `encoding` applies unless the input's first bytes show that it is Unicode.

    Raises OSError, NoPlainText, and click.ClickException.
    """
    from tempfile import TemporaryFile  # every command would pay for it

    with TemporaryFile() as saved, TemporaryFile() as lines:
        forms: list[str] = []
        codec = _copy_input(source, saved, forms)
        errors = "strict"
        is_marked = any(form != "gzip" for form in forms)
        if encoding is not None and not is_marked:
            codec = encoding
        elif binary is not None and binary.match(saved.read(CHUNK_BYTES)):
            codec, errors = "utf-8", "surrogateescape"
        elif codec != "utf-8":
            _print_note(f"the input is not UTF-8; reading it as windows-1252; {_ENCODING_ADVICE}")
        saved.seek(0)
        text = TextIOWrapper(saved, codec, errors, newline="")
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
            reason = f"not valid {encoding}" if encoding else "neither UTF-8 nor windows-1252"
            raise click.ClickException(f"the input is {reason}; {_ENCODING_ADVICE}") from error
        lines.seek(0)
        yield lines.fileno()


def _copy_input(source: int, saved: IO[bytes], forms: list[str]) -> str:
    """Copy the input from the descriptor `source` to `saved`; return "utf-8" or "cp1252"."""
    encoding, decoder = "utf-8", codecs.getincrementaldecoder("utf-8")()
    chunks = to_plain_text(iter(lambda: read_input(source, CHUNK_BYTES), b""), forms)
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
