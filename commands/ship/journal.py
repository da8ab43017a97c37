"""Reading of systemd's journal with `journalctl`, and conversion of its entries to records.

`journalctl --follow` leaves out earlier boots, and in older versions `--after-cursor` skips an
entry if the cursor's own is gone or filtered out. So each read is a new run with `--cursor`.

systemd 252 merges boots by time. 257 lists them one after another, but still seeks by time. So the
cursor's entry need not come first, and the last entry need not be the latest.
"""

from __future__ import annotations

import glob
import os
import re
import subprocess
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import IO, Final, NamedTuple

import msgspec

from cute_logger.client.record import Record
from cute_logger.common.units import KiB, MiB
from cute_logger.node.log_lines.fields import IGNORED, StandardFields
from cute_logger.node.log_lines.parsing import Entry, LineParser
from cute_logger.node.log_lines.times import Clock
from cute_logger.node.log_lines.unicode import as_utf_8

from .entries import Batch, Flush, Source
from .joining import Joiner, entries_of
from .reader import recode
from .records import RecordBuilder
from .sender import TRACEBACK_S

ENTRY_BYTES_MAX: Final = 4 * MiB
_PORTION_ENTRIES: Final = 2000
_NO_UNIT: Final = "Failed to add filter for units: No data available"
"""The error for a pattern of units that matches none so far."""
_BOOT_ID: Final = re.compile("[0-9a-f]{32}")
_CURSOR_FIELD: Final = re.compile(rb'"__CURSOR" ?: ?"([\w=;]+)"')
_WRITER: Final = (
    "_BOOT_ID",
    "_TRANSPORT",
    "_STREAM_ID",
    "_PID",
    "CONTAINER_ID",
    "PRIORITY",
    "SYSLOG_IDENTIFIER",
)
"""Fields that are equal in the lines of one output."""


class JournalError(Exception):
    """The journal cannot be read."""


class _Address(msgspec.Struct):
    cursor: str = msgspec.field(name="__CURSOR")
    us: int = msgspec.field(name="__REALTIME_TIMESTAMP")


_decode_address: Final = msgspec.json.Decoder(_Address, strict=False).decode


class JournalEntry(NamedTuple):
    json: bytes
    cursor: str
    us: int


class _LongLine(NamedTuple):
    """An entry that exceeds ENTRY_BYTES_MAX, of which only the cursor is kept."""

    cursor: str


class Journal:
    """The system's journal, or the one in a folder. Methods raise JournalError."""

    def __init__(self, folder: str | None, warn: Callable[[str], None]) -> None:
        self._options = [f"--directory={folder}"] if folder else []
        self._warn = warn

    def entries(
        self, units: Sequence[str], after: str = "", boot: str = ""
    ) -> Generator[JournalEntry]:
        """Yield the entries that follow the cursor `after`; `units` and `boot` select some."""
        selection = [f"--unit={each}" for each in units] + ([f"_BOOT_ID={boot}"] if boot else [])
        with closing(self._lines("--all", *selection, cursor=after)) as lines:
            for line in lines:
                entry = line if isinstance(line, _LongLine) else _parse(line)
                if _is_same(entry.cursor, after):
                    continue
                if isinstance(entry, _LongLine):
                    entry = self._without_large_fields(selection, entry.cursor)
                yield entry

    def has(self, cursor: str) -> bool:
        in_boot = [f"_BOOT_ID={boot_of(cursor)}"]  # another host's entry may have the same time
        return self._begins_at(cursor, []) or self._begins_at(cursor, in_boot)

    def boots(self, files: Sequence[str] = ()) -> list[str]:
        """Return the ids of the boots in the journal, or in these files."""
        source = [f"--file={glob.escape(each)}" for each in files] or None
        return [each for each in self._values("_BOOT_ID", source) if _BOOT_ID.fullmatch(each)]

    def has_one_host(self) -> bool:
        """Return whether all entries have one machine id and name. Clones share the id."""
        return all(len(self._values(name)) <= 1 for name in ("_MACHINE_ID", "_HOSTNAME"))

    def first_of(self, boot: str) -> str:
        """Return the cursor of a boot's first entry; empty if it has none."""
        return "".join(each.cursor for each in self._first(1, f"_BOOT_ID={boot}"))

    def last_of(self, boot: str, until: str) -> str:
        """Return the cursor of a boot's last entry up to the cursor `until`; empty if none."""
        found = self._first(1, "--reverse", f"_BOOT_ID={boot}", cursor=until)
        return "".join(each.cursor for each in found)

    def is_newer_than(self, cursor: str) -> bool:
        """Return whether all entries are from one boot, other than the cursor's.

        That is a journal in memory after a reboot, whose clock may be behind the cursor.
        """
        ends = [*self._first(1), *self._first(1, "--reverse")]
        boots = {boot_of(each.cursor) for each in ends}
        return len(boots) == 1 and boot_of(cursor) not in boots

    def _values(self, field: str, source: list[str] | None = None) -> list[str]:
        lines = self._lines(f"--field={field}", cursor="", source=source)
        return sorted(
            {each.decode(errors="replace").strip() for each in lines if isinstance(each, bytes)}
        )

    def _begins_at(self, cursor: str, selection: list[str]) -> bool:
        return any(_is_same(e.cursor, cursor) for e in self._first(1, *selection, cursor=cursor))

    def _without_large_fields(self, selection: list[str], cursor: str) -> JournalEntry:
        with closing(self._lines(*selection, cursor=cursor)) as lines:
            for entry in map(_parse, lines):
                if _is_same(entry.cursor, cursor):
                    self._warn(
                        f"an entry exceeds 4 MiB, and loses its fields above 4 KiB: {cursor}"
                    )
                    return entry
        raise JournalError("an entry was removed while it was being read")

    def _first(self, count: int, *options: str, cursor: str = "") -> list[JournalEntry]:
        with closing(self._lines(*options, cursor=cursor)) as lines:
            return [_parse(each) for each in islice(lines, count)]

    def _lines(
        self, *options: str, cursor: str, source: list[str] | None = None
    ) -> Generator[bytes | _LongLine]:
        """Yield the lines that `journalctl` prints."""
        from tempfile import TemporaryFile  # every command would pay for it

        command = [
            "journalctl",
            "--output=json",
            "--no-pager",
            *(source or self._options),
            *options,
        ]
        command += [f"--cursor={cursor}"] if cursor else []
        variables = os.environ | {"LC_ALL": "C", "SYSTEMD_COLORS": "0"}
        with TemporaryFile() as stderr:
            try:
                process = subprocess.Popen(  # noqa: S603  # no shell
                    command, stdout=subprocess.PIPE, stderr=stderr, env=variables, process_group=0
                )
            except OSError as error:
                raise JournalError(f"cannot run journalctl: {error.strerror}") from error
            with process:
                assert process.stdout is not None
                try:
                    yield from _bounded_lines(process.stdout)
                    process.wait()
                finally:
                    process.kill()
            stderr.seek(0)
            text = " ".join(stderr.read(4 * KiB).decode(errors="replace").split())
        if process.returncode and _NO_UNIT not in text:
            raise JournalError(f"journalctl exited with {process.returncode}: {text}")
        if text and text != _NO_UNIT:
            self._warn(f"journalctl: {text}")


def _bounded_lines(output: IO[bytes]) -> Iterator[bytes | _LongLine]:
    cursor = b""
    overlap = b""  # the end of a long line's previous piece, in which the cursor may begin
    while piece := output.readline(ENTRY_BYTES_MAX):
        is_end = piece.endswith(b"\n")
        if is_end and not overlap:
            if not piece.startswith(b"-- "):  # a remark, such as "-- No entries --"
                yield piece
            continue
        if found := _CURSOR_FIELD.search(overlap + piece):
            cursor = found[1]
        overlap = b"" if is_end else piece[-KiB:]
        if is_end:
            yield _LongLine(cursor.decode())


def _parse(line: bytes | _LongLine) -> JournalEntry:
    if isinstance(line, _LongLine):
        raise JournalError(f"an entry exceeds 4 MiB even without its large fields: {line.cursor}")
    try:
        address = _decode_address(line)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise JournalError(f"expected an entry from journalctl, got {line[:100]!r}") from error
    return JournalEntry(line, address.cursor, address.us)


def _parts(cursor: str) -> dict[str, str]:
    return dict(each.partition("=")[::2] for each in cursor.split(";"))


def boot_of(cursor: str) -> str:
    return cursor.partition(";b=")[2].partition(";")[0]


def time_of(cursor: str) -> int:
    """Return an entry's time by the wall clock, in µs; 0 for an empty cursor."""
    return int(_parts(cursor).get("t", "0"), 16)


def uptime_of(cursor: str) -> int:
    """Return an entry's time since its boot, in µs; -1 for an empty cursor."""
    return int(_parts(cursor).get("m", "-1"), 16)


def _is_same(cursor: str, other: str) -> bool:
    """Compare boot, times and hash. An entry is renumbered when it moves from memory to disk."""
    return cursor.partition(";b=")[2] == other.partition(";b=")[2]


def is_later(cursor: str, other: str) -> bool:
    """Return whether an entry that is listed after `other` also follows it when `journalctl` seeks.

    Only entries of different boots and different sequences of files are sought by time.
    """
    is_same_sequence = cursor.partition(";")[0] == other.partition(";")[0]
    if is_same_sequence or boot_of(cursor) == boot_of(other):
        return True
    return time_of(cursor) >= time_of(other)


class JournalReader:
    """A converter of entries. Lines that a process prints in a row join as they do in a file."""

    def __init__(self, batch: Batch, source: Source) -> None:
        clock = Clock(source.zone)
        self._batch = batch
        self._joiner = Joiner(LineParser(StandardFields(), clock), source.patterns)
        self._builder = RecordBuilder(batch, source, None, clock)
        self._encoding = source.encoding
        self._writer: object = None
        self._written_us = self._burst = 0

    def convert(self, entries: Iterable[JournalEntry], *, may_wait: bool) -> Iterator[str]:
        """Add entries to the batch, and yield the cursor after each portion.

        With `may_wait`, a last entry is left out while a traceback may still continue it.
        """
        began_s, size = time.time(), 0
        pending: list[JournalEntry] = []
        for entry in entries:
            pending.append(entry)
            size += len(entry.json)
            while size >= self._batch.window or len(pending) >= _PORTION_ENTRIES:
                lines = [each.json for each in pending]
                count = self._join(lines, Flush.ENTRIES) or self._join(lines, Flush.ALL)
                yield pending[count - 1].cursor
                del pending[:count]
                size = sum(map(len, lines[count:]))
        if pending:
            is_recent = began_s - TRACEBACK_S < pending[-1].us / 1e6 <= time.time()
            flush = Flush.ENTRIES if may_wait and is_recent else Flush.ALL
            if count := self._join([each.json for each in pending], flush):
                yield pending[count - 1].cursor

    def _join(self, lines: list[bytes], flush: Flush) -> int:
        """Add the complete records, and return the number of their lines."""
        groups, count = self._joiner.group([*map(self._unwrap, lines)], flush)
        for message in entries_of(groups):
            self._builder.add(_with_journal_fields(message), message.fields or {})
        return count

    def _unwrap(self, raw: bytes) -> Entry:
        """Return an entry's message. Its wrapper only tells which messages may be joined."""
        fields = msgspec.json.decode(raw)
        us = int(fields["__REALTIME_TIMESTAMP"])
        writer, message = [*map(fields.get, _WRITER)], _message(fields.get("MESSAGE"))
        if is_container := "CONTAINER_ID" in fields:
            message = message.removesuffix(b"\n").removesuffix(b"\r")  # Podman keeps a line's end
        is_output = is_container or fields.get("_TRANSPORT") == "stdout"
        is_soon = abs(us - self._written_us) <= TRACEBACK_S * 1e6
        if not (is_output and is_soon and writer == self._writer):
            self._burst += 1
        self._writer, self._written_us = writer, us
        text, is_valid = as_utf_8(message)
        if self._encoding and not is_valid:  # other writers, such as systemd, use UTF-8
            text, is_valid = as_utf_8(recode(message, self._encoding))
        return Entry(text, not is_valid, {"burst": self._burst, "time": str(us)}, origin=fields)


def _with_journal_fields(message: Entry) -> Entry:
    """Return the journal's entry for a message, which may have been joined from several."""
    fields = dict(message.origin or {})
    if has_text := bool(message.raw.strip(IGNORED)):
        fields["MESSAGE"] = message.raw.decode()
    raw = message.raw if has_text else msgspec.json.encode(fields)
    return Entry(raw, message.is_recoded, fields=fields, is_crash=message.is_crash)


def _message(value: object) -> bytes:
    """Return a field that journalctl prints as text, an array of bytes, or several of these."""
    if isinstance(value, list):
        is_bytes = all(isinstance(each, int) for each in value)
        return bytes(value) if is_bytes else b"\n".join(map(_message, value))
    return value.encode() if isinstance(value, str) else b""


def preview_journal(
    journal: Journal, units: Sequence[str], source: Source, count: int
) -> list[Record]:
    """Return the first records of the journal. Raises JournalError."""
    batch = Batch()
    reader = JournalReader(batch, replace(source, has_arrival_times=False))
    with closing(journal.entries(units)) as entries:
        for _ in reader.convert(entries, may_wait=False):
            if len(batch.records) >= count:
                break
    return batch.records[:count]
