"""Logs from shippers: text, JSON lines or a JSON array, in which no line causes a refusal.

The form is recognized by the body, since shippers and people often send another `Content-Type`.
"""

from __future__ import annotations

import asyncio
import codecs
import re
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from cute_logger.common.plain_text import GZIP, PIECE_BYTES, NotPlainText, to_plain_text
from cute_logger.common.units import KiB, MiB

from ...log_lines.fields import IGNORED, LineConverter, close_truncated, parse_fields
from ...log_lines.recognition import RecognizingConverter
from ...log_lines.times import Clock, parse_zone
from ...log_lines.unicode import BEGINNINGS, ESCAPE_BYTES, readable_size
from ...requests.admission.log_tally import LINES_PATH
from ...requests.problems import invalid
from ...requests.queries import WriteQuery
from ..bodies import JSON
from ..encodings import SLICE_BYTES, decompress_slices
from ..request import Request
from ..responses import respond
from .batches import Packer, limit_problem
from .json_scanner import TEXT, JsonScanner, MalformedJson
from .log_requests import store_logs
from .plain import parse_small_array
from .spool import Bytes, slices

PATH: Final = LINES_PATH
LINES_MAX: Final = 2_000_000
_PARSED_BYTES_MAX: Final = 4 * MiB
"""Size above which only the beginning of a line is read, unless the stream takes such records.

An invalid byte counts with the size of its escape.
"""
_MAGIC: Final = {GZIP: "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_NARROW_LINE: Final = re.compile(rb"\n(?=[^\n\0]*?[a-z]{4}|\{\")[\t -~]++(?:\r?\n(?!\0)|\Z)")
"""A line of ASCII, which has no place in UTF-16."""
_CHARSET: Final = re.compile(
    r'charset="?(iso-8859-1?\d|(?:windows-|cp)125\d|latin-?1|koi8-[ru]|shift[-_]jis|euc-jp|euc-kr'
    r"|gbk|gb2312|gb18030|big5|utf-16[lb]e)\b",
    re.ASCII,
)
"""A list, because Python's registry of codecs remembers every name that it is asked for."""
_ARRAY_OF_OBJECTS: Final = re.compile(rb"\s*\[\s*\{")
_ARRAY: Final = re.compile(rb'\s*\[\s*[]{"]')
_OBJECT: Final = re.compile(rb'\s*\{\s*"')
_ARRAY_END: Final = re.compile(rb"\}\s*\]\s*\Z")
_NEXT_ELEMENT: Final = re.compile(rb',(?=\s*+\{\s*+"[\w@])|(\n\{)')
_NEXT_OBJECT: Final = re.compile(rb'\}(?= *+\{\s*+"[\w@])|(\n\{)')
"""Places where an object seems to begin. The group is a sign of JSON lines instead."""
_WRONG_END: Final = re.compile(rb". *+(?:[^\s,\]{]|\]\s*+[,\]}])|\]\s*+\Z")
"""A value's last byte and what follows, if it was closed too early or took the array's end."""
_STRAY_QUOTE: Final = re.compile(rb'(?>[^"]++|"%b"(?![\w@]))*+"%b"' % (TEXT, TEXT), re.DOTALL)
_SEARCH_BYTES: Final = 1024


class LinesQuery(WriteQuery, frozen=True, kw_only=True):
    stream: str | UnsetType = UNSET
    """The stream that gets the lines; by default the header `Cute-Stream`, or else `logs`."""
    time_field: str | UnsetType = UNSET
    """The field that holds each line's time, instead of the usual names."""
    parse: Literal["auto"] | UnsetType = UNSET
    """With `auto`, recognize time and level in text, and unwrap the lines of containers."""
    time_zone: str | UnsetType = UNSET
    """With `parse`, the zone of times that have none, such as `UTC`; by default the node's."""


class StoredLines(msgspec.Struct):
    stream: str
    stored: int = 0
    """Number of lines that were stored, including those that the next four fields count."""
    cut: int = 0
    """Lines that were shortened to the stream's `max.message.bytes`."""
    redated: int = 0
    """Lines that got their arrival time because theirs is invalid, or `time_field` is missing."""
    undated: int = 0
    """Lines that got their arrival time because they have none."""
    recoded: int = 0
    """Lines that were not valid UTF-8."""
    rejected: int = 0
    """Lines that were not stored, because `max.message.bytes` is too small even for a cut line."""


async def append_lines(request: Request, query: LinesQuery) -> web.StreamResponse:
    """Append log lines: text, JSON lines or a JSON array.

    Each line becomes one record, with the same JSON object as from OTLP. No line causes a refusal:
    odd lines are repaired, and counted in the response. A missing stream is created, with zstd. A
    200 means that the records are durable on a majority of nodes.
    """
    time_field = None if query.time_field is UNSET else query.time_field
    is_json, has_key = request.content_type == JSON, "Idempotency-Key" in request.headers

    def make_response(stream: str, packer: Packer) -> web.Response:
        return respond(request, StoredLines(stream, **packer.counts))

    steps = (_decompress_file, partial(_as_utf_8, request.headers.get("Content-Type", "")))
    zone = None if query.time_zone is UNSET else query.time_zone
    if zone is not None and query.parse is UNSET:
        raise invalid("time_zone", "requires parse=auto")
    clock = None if query.parse is UNSET else await load_clock("time_zone", zone)
    add = partial(
        convert, is_json=is_json, time_field=time_field, is_repeatable=has_key, clock=clock
    )
    return await store_logs(request, query, add, make_response, steps)


async def load_clock(field: str, zone: str | None) -> Clock:
    """Return a clock in the zone that `field` names, or else in the node's. Raises Problem."""
    if zone is None:
        return Clock()
    try:  # loading a zone reads a file, and may import the package `tzdata`
        return Clock(await asyncio.to_thread(parse_zone, zone))
    except ValueError as error:
        raise invalid(field, str(error)) from error


def convert(
    body: Bytes,
    packer: Packer,
    *,
    is_json: bool = False,
    time_field: str | None = None,
    is_repeatable: bool = False,
    clock: Clock | None = None,
) -> None:
    """Add the lines of a body in UTF-8 to `packer`. Raises Problem if they are too many.

    With a `clock`, their formats are recognized.
    """
    converter: LineConverter | RecognizingConverter
    add_common_line = None
    if clock is None:
        converter = LineConverter(packer, time_field, is_repeatable=is_repeatable)
        add_common_line = converter.add_common_line
    else:
        converter = RecognizingConverter(
            packer, time_field, is_repeatable=is_repeatable, clock=clock
        )
    bytes_max = max(_PARSED_BYTES_MAX, packer.record_bytes_max)
    short_bytes = bytes_max // ESCAPE_BYTES
    for count, line in enumerate(_split(body, bytes_max, is_json=is_json)):
        if count == LINES_MAX:
            raise limit_problem("lines", LINES_MAX)
        if len(line) > short_bytes and (size := readable_size(line, bytes_max)) < len(line):
            converter.add(close_truncated(line[:size]), is_cut=True)
        elif not (add_common_line and line[:1] == b"{" and add_common_line(line)):
            converter.add(line)


def _decompress_file(body: Bytes) -> Iterable[bytes] | None:
    """Decompress a file that is sent without a `Content-Encoding`."""
    head = body[:16]
    for magic, encoding in _MAGIC.items():
        if head.startswith(magic):
            return decompress_slices(encoding, slices(body, SLICE_BYTES))
    try:
        to_plain_text([head])
    except NotPlainText as error:
        raise invalid("body", f"{error}: unpack it with {error.program}") from error
    return None


def _as_utf_8(content_type: str, body: Bytes) -> Iterator[bytes] | None:
    head, declared = body[:8], _CHARSET.search(content_type.lower())
    names = [name for name, pattern in BEGINNINGS.items() if pattern.match(head)]
    if names == ["utf-8-sig"]:
        return slices(body, PIECE_BYTES, len(codecs.BOM_UTF8))
    start = body[: 16 * KiB] if names else b""
    if len(_NARROW_LINE.findall(start)) > start.count(b"\n\0"):
        names = []  # a shipper has passed on a line of such a file among others
    for name in [*names, declared[1]] if declared else names:
        with suppress(LookupError):
            codecs.lookup(name)
            # Bytes that are invalid in a narrow charset pass, to be escaped with their line.
            errors = "replace" if name.startswith("utf") else "surrogateescape"
            pieces = codecs.iterdecode(slices(body, PIECE_BYTES), name, errors)
            return (piece.encode(errors=errors) for piece in pieces)
    return None


def _split(body: Bytes, bytes_max: int, *, is_json: bool) -> Iterator[bytes]:
    """Yield the lines or elements of a body; of one above `bytes_max`, at least the beginning."""
    head, at = body[:1024], 0
    may_be_array = is_json or _ARRAY_END.search(body[max(0, len(body) - 64) : len(body)])
    if (may_be_array and _ARRAY_OF_OBJECTS.match(head)) or _is_array(body, is_json=is_json):
        at = yield from _split_array(body, bytes_max)
    elif _OBJECT.match(head):
        at = yield from _split_objects(body, bytes_max)
    yield from _split_lines(body, at, bytes_max)


def _is_array(body: Bytes, *, is_json: bool) -> bool:
    """Return whether all of a body is one array; many lines of text begin with a bracket too."""
    if not (is_json or _ARRAY.match(body[:1024])):
        return False
    scanner = JsonScanner(body)
    with suppress(MalformedJson):
        if scanner.peek() == b"[":
            scanner.value()
            return not scanner.peek()
    return False


class _Splitter(JsonScanner):
    """A scanner that finds the next object after one whose quotes or brackets do not match."""

    def __init__(self, body: Bytes, bytes_max: int, boundary: re.Pattern[bytes]) -> None:
        super().__init__(body)
        self._bytes_max, self._boundary = bytes_max, boundary
        self._wasted_bytes_left = 4 * len(body) + MiB
        """A bound on scanning twice: each broken value may seem to last to the end of the body."""

    def item(self) -> bytes:
        """Skip a value; return it, or its beginning if it is above `bytes_max`."""
        self.peek()
        body, start, text = self._data, self.at, b""
        with suppress(MalformedJson):
            text = self._bytes_since(self.value()[0])
            has_others = self._boundary.search(text) and _STRAY_QUOTE.match(text)
            if not (has_others or _WRONG_END.match(body[self.at - 1 : self.at + 64])):
                return text
        if self._wasted_bytes_left > 0:
            self._wasted_bytes_left -= self.at - start
            for at in range(start, len(body), _SEARCH_BYTES // 2):
                if found := self._boundary.search(body[at : at + _SEARCH_BYTES]):
                    if found[1]:
                        break
                    self.seek(at + found.start() + (found[0] == b"}"))
                    return self._bytes_since(start)
        self._wasted_bytes_left = 0
        if not text:
            raise self._syntax_error("the end of a value")
        return text

    def _bytes_since(self, start: int) -> bytes:
        return self._data[start : min(self.at, start + self._bytes_max + 1)]


def _split_array(body: Bytes, bytes_max: int) -> Generator[bytes, None, int]:
    """Yield the elements of an array. Return its end, or the position at which it is broken."""
    if isinstance(body, bytes) and (elements := parse_small_array(body)) is not None:
        yield from map(bytes, elements)
        return len(body)
    scanner, end = _Splitter(body, bytes_max, _NEXT_ELEMENT), 0
    try:
        while scanner.peek() == b"[":  # a shipper may join several
            for _ in scanner.elements():
                end = scanner.at
                if scanner.peek() not in (b",", b"]"):  # a comma too many
                    yield scanner.item()
                    end = scanner.at
            end = scanner.at
            if not _ARRAY_OF_OBJECTS.match(body[end : end + 1024]):
                break
    except MalformedJson:
        pass
    return end


def _split_objects(body: Bytes, bytes_max: int) -> Generator[bytes, None, int]:
    """Yield objects that are indented, or not on lines of their own; return where they end."""
    scanner, end = _Splitter(body, bytes_max, _NEXT_OBJECT), 0
    with suppress(MalformedJson):
        while scanner.peek() == b"{":
            value, stop = scanner.item(), scanner.at
            is_alone = scanner.peek() != b"{" or b"\n" in body[stop : min(scanner.at, stop + 99)]
            if not end and is_alone and b"\n" not in value:
                break  # ordinary JSON lines
            if b"\n" in value and parse_fields(value.decode(errors="replace").encode()) is None:
                break  # a broken line, and those after it
            end = stop
            yield value
    return end


def _split_lines(body: Bytes, at: int, bytes_max: int) -> Iterator[bytes]:
    count = sum(window.count(b"\n") for window in slices(body, PIECE_BYTES, at))
    if count > LINES_MAX:
        raise limit_problem("lines", LINES_MAX)
    separator, begun, size = b"\n" if count else b"\r", list[bytes](), 0
    for window in slices(body, PIECE_BYTES, at):
        *lines, rest = window.split(separator)
        if lines:
            lines[0], begun, size = b"".join([*begun, lines[0]]), [], 0
            yield from filter(None, lines)
        if size <= bytes_max:
            begun.append(rest)
            size += len(rest)
        if size > PIECE_BYTES and not any(piece.strip(IGNORED) for piece in begun):
            begun, size = [], 0  # or it would take the place of the text that follows
    yield b"".join(begun)
