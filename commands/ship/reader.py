"""Reading of a log's bytes: they are split into lines, unwrapped, joined and converted."""

from __future__ import annotations

import codecs
import re
from typing import Final

from cute_logger.common.plain_text import NotPlainText, to_plain_text
from cute_logger.common.units import KiB
from cute_logger.node.log_lines.fields import StandardFields
from cute_logger.node.log_lines.parsing import Entry, LineParser
from cute_logger.node.log_lines.times import Clock
from cute_logger.node.log_lines.unicode import BEGINNINGS

from .entries import Batch, Flush, Source
from .interleaving import group_interleaved
from .joining import Joiner, entries_of
from .prefixes import PrefixRemover
from .records import RecordBuilder

_CONTROL: Final = re.compile(rb"\0++|[\x01-\x06\x0e-\x19\x1c\x1d]")


def wide_encoding(head: bytes) -> str | None:
    """Return the codec of text that begins in UTF-16 or UTF-32, with its byte order."""
    name = next((name for name, pattern in BEGINNINGS.items() if pattern.match(head)), None)
    if name in ("utf-16", "utf-32"):
        return f"{name}-le" if head[0] == 0xFF else f"{name}-be"
    return None if name == "utf-8-sig" else name


def recode(line: bytes, encoding: str) -> bytes:
    """Convert a line to UTF-8. Its invalid bytes stay, for the parser to escape."""
    try:
        return line.decode(encoding, "surrogateescape").encode(errors="surrogateescape")
    except UnicodeError:  # that handler takes no ASCII, of which ISO-2022-JP consists
        return line


def check_text(head: bytes) -> None:
    """Raise NotPlainText if a file begins like binary data. A crash may leave runs of NUL."""
    to_plain_text([head])  # refuses other compressions by name
    if wide := wide_encoding(head):
        head = head.decode(wide, "replace").encode()
    text, count = _CONTROL.subn(b"", head[: 8 * KiB])
    if count > 2 + len(text) // 20:
        raise NotPlainText("it is binary, not text")


class EntryReader:
    """A reader of one file's bytes. It keeps no text: the caller offers the rest again."""

    def __init__(
        self, batch: Batch, source: Source, file: str | None, head: bytes, clock: Clock
    ) -> None:
        """`head` is the beginning of the file."""
        self._batch = batch
        self._wide = wide_encoding(head)
        self._has_newlines = b"\n" in head
        self._encoding = self._wide or (
            None if head.startswith(codecs.BOM_UTF8) else source.encoding
        )
        self._parser = LineParser(StandardFields(), clock)
        self._prefixes = PrefixRemover(source, self._parser)
        self._joiner = Joiner(self._parser, source.patterns)
        self._builder = RecordBuilder(batch, source, file, clock)

    def read(self, data: bytes, flush: Flush, settled: int = 0) -> int:
        """Add the first complete entries of `data` to the batch; return their size in bytes.

        The first `settled` lines have waited long enough for a continuation.
        """
        if not self._wide and data[:1] == b"\0" and (text := data.lstrip(b"\0")):
            return len(data) - len(text)  # the hole that copytruncate leaves
        is_full, lines_max = len(data) >= self._batch.window, max(1, self._batch.window // 256)
        *lines, rest = self._split(data, lines_max)
        is_capped = len(lines) == lines_max
        if flush is Flush.ALL and rest and not is_capped:
            lines.append(rest)
        texts = self._recode(lines)
        if b"\r" in data:
            texts = [text.removesuffix(b"\r") for text in texts]
        self._prefixes.report_other_prefixes(data, texts)
        groups, count = self._group(texts, Flush.ENTRIES if is_capped else flush, settled)
        if not count and (is_full or is_capped):
            if not lines:
                return self._add_beginning(data)
            groups, count = self._group_full_window(texts)
        for entry in entries_of(groups):
            self._builder.add(entry)
        newline = len("\n".encode(self._wide or "ascii"))
        return min(len(data), sum(map(len, lines[:count])) + count * newline)

    def read_settled(self, data: bytes, size: int) -> int:
        """Add the entries that have waited long enough, in the first `size` bytes of `data`.

        Return their size in bytes.
        """
        return self.read(data, Flush.ENTRIES, settled=len(self._split(data[:size], -1)) - 1)

    def _split(self, data: bytes, count: int) -> list[bytes]:
        if not self._wide:
            has_only_returns = not self._has_newlines and b"\n" not in data and b"\r" in data[:-1]
            return data.split(b"\r" if has_only_returns else b"\n", count)
        text = data.decode(self._wide, "replace")
        return [line.encode(self._wide) for line in text.split("\n", count)]

    def _recode(self, lines: list[bytes]) -> list[bytes]:
        if self._wide:
            return [line.decode(self._wide, "backslashreplace").encode() for line in lines]
        return [recode(line, self._encoding) for line in lines] if self._encoding else lines

    def _add_beginning(self, data: bytes) -> int:
        """Add the whole characters of a line that exceeds the window; return their size."""
        decoder = codecs.getincrementaldecoder(self._encoding or "utf-8")("replace")
        decoder.decode(data)
        size = len(data) - len(decoder.getstate()[0])
        (entry,) = self._prefixes.unwrap(self._recode([data[:size]]))
        self._parser.recognize(entry)
        self._builder.add(entry, is_cut=True)
        return size

    def _group(
        self, lines: list[bytes], flush: Flush, settled: int
    ) -> tuple[list[list[Entry]], int]:
        """Return the lines of each complete entry, and the number of lines that they take."""
        if not self._prefixes.names_containers(lines):
            return self._joiner.group(self._prefixes.unwrap(lines), flush, settled)
        if flush is not Flush.ENTRIES:
            settled = len(lines)
        if not settled:
            return [], 0
        return group_interleaved(
            self._joiner, self._prefixes.unwrap(lines), settled, must_advance=False
        )

    def _group_full_window(self, lines: list[bytes]) -> tuple[list[list[Entry]], int]:
        """Like `_group`, but return entries although none is known to be complete."""
        entries = self._prefixes.unwrap(lines)
        if not self._prefixes.names_containers(lines):
            return self._joiner.group(entries, Flush.ALL)
        return group_interleaved(self._joiner, entries, len(lines) * 3 // 4, must_advance=True)
