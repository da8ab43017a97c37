"""Output formatting: tables and colour on a terminal, plain lines otherwise.

Names, keys, values and errors come from clients and must not be able to control a terminal, so all
terminal output passes through `escape_terminal_output`. Values written to a pipe are unchanged.

rich is imported only for a terminal.
"""

from __future__ import annotations

import io
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol, TextIO, TypeAlias

from ....common.moments import moment_text
from ....common.platforms import descriptor_path
from ....common.units import approx_duration, approx_size
from ...platforms.console import terminal_has_colors

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

TABLE_ROWS_MAX = 2_000
"""Rows after which a terminal gets a new table: rich needs kilobytes for each row of one."""

_CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""Characters that move the cursor, end a line, or change the text direction."""


def escape_controls(text: str, *, kept: str = "") -> str:
    """Return `text` with its control characters JSON-escaped, except those in `kept`."""
    return _CONTROLS.sub(lambda it: it[0] if it[0] in kept else json.dumps(it[0])[1:-1], text)


class ColoredText(bytes):
    """Text in UTF-8 that is escaped already, and whose colors must reach the terminal."""


Paint: TypeAlias = Callable[[str, str | None], str]
"""A function that escapes a text, and gives it a color: SGR parameters such as `1;31`."""
DIM = "2"


def colorizer() -> Paint:
    """Return the function that paints text for stdout: without colors, unless it is a terminal."""
    is_unwanted = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    if is_unwanted or not sys.stdout.isatty() or not terminal_has_colors():
        return lambda text, _: escape_controls(text)
    return lambda text, color: (
        f"\x1b[{color}m{escape_controls(text)}\x1b[0m" if color and text else escape_controls(text)
    )


class _EscapingStream(io.BufferedIOBase):
    """A terminal's byte stream that escapes all control characters but newline and tab."""

    def __init__(self, terminal: TextIO) -> None:
        self.terminal = terminal

    def write(self, data: Any) -> int:
        encoding = self.terminal.encoding
        if isinstance(data, ColoredText):
            self.terminal.write(data.decode().encode(encoding, "replace").decode(encoding))
        else:
            self.terminal.write(
                escape_controls(str(data, encoding, "backslashreplace"), kept="\n\t")
            )
        return len(data)

    def flush(self) -> None:
        self.terminal.flush()

    def fileno(self) -> int:
        return self.terminal.fileno()

    def isatty(self) -> bool:
        return True

    def writable(self) -> bool:
        return True


@contextmanager
def escape_terminal_output() -> Iterator[None]:
    """Escape control characters on stdout and stderr if they are terminals."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = map(_escaping_stream, before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before


def _escaping_stream(stream: TextIO) -> TextIO:
    if not stream.isatty():
        return stream
    bytes_of: Any = _EscapingStream(stream)
    return io.TextIOWrapper(bytes_of, stream.encoding, "backslashreplace", write_through=True)


def _console(stream: TextIO) -> Console:
    """Return rich's console, which bypasses the escaping: its input is escaped already."""
    from rich.console import Console

    within = getattr(stream, "buffer", None)
    return Console(file=within.terminal if isinstance(within, _EscapingStream) else stream)


class Counter(Protocol):
    def __call__(self, count: int, size: int) -> None:
        """Add `count` records and `size` bytes to the progress display."""


class Size(int):
    """A number of bytes, printed with a unit on a terminal and as a plain number otherwise."""


class Span(int):
    """A duration in ms, printed with a unit on a terminal and as a plain number otherwise."""


class Timestamp(int):
    """A time in ms since the epoch, printed as a date on a terminal and as a number otherwise."""


def can_prompt() -> bool:
    """Return whether the user can be prompted: both stdin and stderr are terminals."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def stderr_columns() -> int:
    """Return the width of the terminal on stderr."""
    return _console(sys.stderr).width


def print_json(value: object) -> None:
    print(json.dumps(value, ensure_ascii=False), flush=True)


def print_json_list(name: str, items: Iterable[object]) -> None:
    """Print an object whose only member is a list, holding one item at a time."""
    print(f"{{{json.dumps(name)}: [", end="")
    separator = ""
    for item in items:
        print(separator + json.dumps(item, ensure_ascii=False), end="")
        separator = ", "
    print("]}", flush=True)


def print_result(value: object, text: str, *, as_json: bool) -> None:
    """Print `value` as JSON for programs, or `text` for people."""
    print(json.dumps(value, ensure_ascii=False) if as_json else text, flush=True)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, or to a pipe one line per row with tabs and no heading."""
    if not sys.stdout.isatty():
        for row in rows:
            print("\t".join(map(_format_cell, row)))
        return
    remaining = iter(rows)
    _draw_table(columns, islice(remaining, TABLE_ROWS_MAX))
    while further := list(islice(remaining, TABLE_ROWS_MAX)):
        _draw_table(columns, further)


def _draw_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, header_style="bold")
    for name in columns:
        table.add_column(name, overflow="fold")
    for row in rows:
        table.add_row(*(Text(human_readable(cell)) for cell in row))
    _console(sys.stdout).print(table)


def print_fields(facts: Mapping[str, object]) -> None:
    """Print one name and value per line; tab-separated in a pipe."""
    if sys.stdout.isatty():
        print_table(("", ""), list(facts.items()))
        return
    for name, value in facts.items():
        print(f"{name}\t{_format_cell(value)}")


def human_readable(value: object) -> str:
    """Return a human-readable form of the value, with its unit if it has one."""
    if isinstance(value, Size):
        return approx_size(value)
    if isinstance(value, Span):
        return approx_duration(value)
    if isinstance(value, Timestamp):
        return moment_text(value)
    return _format_cell(value)


def _format_cell(value: object) -> str:
    if value is None:
        return "-"
    return json.dumps(value) if isinstance(value, bool) else escape_controls(str(value))


@contextmanager
def progress(title: str, *, is_wanted: bool = True) -> Iterator[Counter]:
    """Show on stderr how many records and bytes have passed, if stderr is a terminal."""
    if not (is_wanted and sys.stderr.isatty()):
        yield lambda count, size: None
        return
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    template = (
        "{task.description} {task.fields[records]:,} records, {task.fields[megabytes]:.1f} MB"
    )
    with Progress(
        SpinnerColumn(), TextColumn(template), TimeElapsedColumn(), console=_console(sys.stderr)
    ) as shown:
        task = shown.add_task(title, total=None, records=0, megabytes=0.0)
        totals = [0, 0]

        def advance(count: int, size: int) -> None:
            totals[0] += count
            totals[1] += size
            shown.update(task, records=totals[0], megabytes=totals[1] / 1e6)

        yield advance


_BAR_STEP_BYTES = 1 << 20
"""Bytes between two updates of the progress bar, since an update costs more than verifying a batch.
"""


class ByteBar:
    """A progress bar of bytes, shown on stderr if that is a terminal."""

    def __init__(self, shown: Progress | None, title: str) -> None:
        self._shown = shown
        self._task = shown.add_task(title, total=None) if shown is not None else None
        self._waiting = 0

    def begin(self, total: int) -> None:
        if self._shown is not None and self._task is not None:
            self._shown.update(self._task, total=total)

    def restart(self, title: str, total: int) -> None:
        """Begin the next phase of the work, at zero bytes."""
        self._waiting = 0
        if self._shown is not None and self._task is not None:
            self._shown.reset(self._task, total=total, description=title)

    def advance(self, size: int) -> None:
        self._waiting += size
        if self._shown is None or self._task is None or self._waiting < _BAR_STEP_BYTES:
            return
        self._shown.advance(self._task, self._waiting)
        self._waiting = 0

    def print(self, line: str) -> None:
        """Print a line on stdout; if stdout is a terminal, above the progress bar."""
        if self._shown is not None and sys.stdout.isatty():
            self._shown.console.print(
                escape_controls(line, kept="\t"), markup=False, highlight=False, soft_wrap=True
            )
        else:
            print(line, flush=True)


@contextmanager
def byte_progress(title: str) -> Iterator[ByteBar]:
    """Yield a progress bar that shows bytes, speed and remaining time if stderr is a terminal."""
    if not sys.stderr.isatty():
        yield ByteBar(None, title)
        return
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    with Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
        console=_console(sys.stderr),
        transient=True,
    ) as shown:
        yield ByteBar(shown, title)


def report_file(count: int) -> None:
    """If stdout is a regular file, report its path and the record count on stderr."""
    with suppress(OSError):
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            path = descriptor_path(sys.stdout.fileno())
            print(f"{count} records written to {path}", file=sys.stderr)
