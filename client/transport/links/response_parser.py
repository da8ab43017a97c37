"""Parsing of one HTTP response with httptools, without I/O."""

from __future__ import annotations

import re
from functools import lru_cache, partial
from io import BytesIO
from itertools import starmap
from types import SimpleNamespace
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from .failures import NoResponse
from .progress import Download

_HEAD_END: Final = re.compile(rb"\n\r?\n")
_FOLD: Final = re.compile(rb"\r?\n[ \t]+")
_LENGTH_LINE: Final = re.compile(rb"^content-length:(.*)\n", re.IGNORECASE | re.MULTILINE)
_CHUNK_HEADER: Final = re.compile(rb"([0-9A-Fa-f]+)[ \t]*(?:;.*|\r)?\n")
_LINE_END: Final = re.compile(rb"\n")
_WITHOUT_BODY: Final = (204, 304)


class InvalidResponse(NoResponse):
    def __init__(self, reason: object) -> None:
        super().__init__(f"invalid HTTP response: {reason}")


class _ReservedBody(BytesIO):
    """A body that is received through a view, and may be abandoned with that view."""

    def __del__(self) -> None:
        """Do not close: that fails while a view exists, and the memory is freed anyway."""


class ResponseParser:
    """A response that is being received.

    A body of known length, up to `reserved_bytes_max`, is received straight into its final buffer.
    `head_bytes_max` limits an incomplete head, chunk header or trailer.

    The callbacks of httptools run no Python code. It would turn the exception of a signal handler
    into a parser error, and methods would form a reference cycle that keeps the body in memory.
    """

    def __init__(self, head_bytes_max: int, reserved_bytes_max: int) -> None:
        self.status = 0
        """The final status; 0 until its head is complete."""
        self.headers: dict[str, str] = {}
        self.body = BytesIO()
        self.missing: memoryview | None = None
        """The part of `body` that has not arrived, if memory is reserved for it."""
        self.is_complete = False
        self.is_persistent = False
        """True if the connection outlasts this response."""
        self._head_bytes_max = head_bytes_max
        self._reserved_bytes_max = reserved_bytes_max
        self._head = bytearray()
        self._length: int | None = None
        self._parser: HttpResponseParser
        self._events: list[bytes | None] = []
        """The output of `_parser`: parts of the body, and None where a message begins or ends."""
        self._chunks: _ChunkFilter | None = None
        self._framing_bytes = 0
        """Bytes received since the latest part of the body."""

    def feed(self, buffer: memoryview, size: int) -> None:
        """Take `size` new bytes: from `missing` if that is set, and otherwise from `buffer`.

        Raises InvalidResponse.
        """
        try:
            if self.missing is not None:
                self.missing = self.missing[size:] or None
                self.is_complete = self.missing is None
            elif self.status:
                self._feed_body(buffer[:size])
            else:
                self._feed_head(buffer[:size])
        except HttpParserError as error:
            raise InvalidResponse(error) from None
        except HttpParserUpgrade:
            raise InvalidResponse("unexpected switch of protocols") from None

    def progress(self, received_at: float) -> Download | None:
        """Return the progress of the body, given the time of its latest bytes; None before it."""
        if not self.status:
            return None
        total = self._length
        if total is not None and self.is_complete:
            return Download(total, total, received_at)
        if total is not None and self.missing is not None:
            return Download(total - len(self.missing), total, received_at)
        return Download(self.body.tell(), total, received_at)

    def feed_eof(self) -> None:
        """End a body that lasts until the connection closes. Raises InvalidResponse for others."""
        if "Content-Length" in self.headers or "Transfer-Encoding" in self.headers:
            raise InvalidResponse("the body is incomplete")
        self.is_persistent = False
        self.is_complete = True

    def _feed_head(self, data: memoryview) -> None:
        received = self._head
        start = len(received) - 2  # the blank line may have begun already
        received += data
        while blank_line := _HEAD_END.search(received, start):
            head = received[: blank_line.end()]
            del received[: len(head)]
            try:
                self._parse_head(head)
            except HttpParserError:
                self._parse_head(_with_one_length(head))
            if self.status:
                self._begin_body(received)
                return
            start = 0
        if not b"HTTP/".startswith(received[:5]):
            raise InvalidResponse("expected a status line")
        if len(received) > self._head_bytes_max:
            raise InvalidResponse(f"the head exceeds {self._head_bytes_max} bytes")

    def _parse_head(self, head: bytes | bytearray) -> None:
        """Keep the status and the headers, unless they belong to an interim response."""
        fields: dict[bytes, bytes] = {}
        mark_boundary = partial(self._events.append, None)
        callbacks = SimpleNamespace(
            on_header=fields.__setitem__,
            on_body=self._events.append,
            on_message_begin=mark_boundary,
            on_message_complete=mark_boundary,
        )
        parser = self._parser = HttpResponseParser(callbacks)
        # Proxies send such responses. The danger is to servers, which pass requests on.
        parser.set_dangerous_leniencies(
            lenient_headers=True,
            lenient_chunked_length=True,
            lenient_optional_cr_before_lf=True,
        )
        parser.feed_data(head.replace(b"\t", b" "))  # it overlooks `chunked` before a tab
        self._events.clear()
        if (status := parser.get_status_code()) < 200:
            return
        self.status = status
        self.headers = dict(starmap(_decode_field, fields.items()))
        options = self.headers.get("Connection", "").lower()
        self.is_persistent = head.startswith(b"HTTP/1.1") and "close" not in options

    def _begin_body(self, arrived: bytearray) -> None:
        length = self._length = self._body_length()
        if length is None and "Transfer-Encoding" in self.headers:
            self._chunks = _ChunkFilter()
        if length is None or length > self._reserved_bytes_max:
            self._feed_body(arrived)
        elif len(arrived) < length:
            self.body = _ReservedBody(bytes(length))
            self.body.write(arrived)
            self.missing = self.body.getbuffer()[len(arrived) :]
        else:
            self.body.write(arrived[:length])
            self._finish(has_excess=len(arrived) > length)

    def _body_length(self) -> int | None:
        if self.status in _WITHOUT_BODY:
            return 0
        if (encoding := self.headers.get("Transfer-Encoding")) is not None:
            if encoding.lower() != "chunked":
                raise InvalidResponse(f"expected chunked transfer encoding, got {encoding!r:.50}")
            return None
        length = self.headers.get("Content-Length")
        if length is not None and not (length.isdecimal() and len(length) <= 20):
            raise InvalidResponse(f"expected a number as Content-Length, got {length!r:.50}")
        return None if length is None else int(length)

    def _feed_body(self, data: bytearray | memoryview) -> None:
        try:
            for piece in [data] if self._chunks is None else self._chunks.strip(memoryview(data)):
                self._parser.feed_data(piece)
        except HttpParserError, HttpParserUpgrade:
            if None not in self._events:
                raise
            self.is_persistent = False  # the invalid bytes follow a complete response
        for count, part in enumerate(self._events, 1):
            if part is None:
                self._finish(has_excess=count < len(self._events))
                break
            self.body.write(part)
        self._framing_bytes = 0 if self._events else self._framing_bytes + len(data)
        self._events.clear()
        if self._framing_bytes > self._head_bytes_max:
            raise InvalidResponse(f"a chunk header or trailer exceeds {self._head_bytes_max} bytes")

    def _finish(self, *, has_excess: bool) -> None:
        self.is_complete = True
        if has_excess:  # which would pass for the next response
            self.is_persistent = False


class _ChunkFilter:
    """Reduces each chunk header to its size. httptools refuses valid extensions, such as `; a`."""

    def __init__(self) -> None:
        self._line = bytearray()
        self._data_bytes = 0
        """Bytes that are left of the current chunk."""
        self._is_in_trailer = False

    def strip(self, data: memoryview) -> list[bytes | memoryview]:
        """Return the pieces to parse instead of `data`. Raises InvalidResponse."""
        pieces: list[bytes | memoryview] = []
        while data and not self._is_in_trailer:
            if self._data_bytes:
                size = min(self._data_bytes, len(data))
                self._data_bytes -= size
                pieces.append(data[:size])
            else:
                line_end = _LINE_END.search(data)
                size = line_end.end() if line_end else len(data)
                self._line += data[:size]
                if line_end:
                    pieces.append(self._take_line())
            data = data[size:]
        return [*pieces, data] if data else pieces

    def _take_line(self) -> bytes:
        line = bytes(self._line)
        self._line.clear()
        if line.isspace():  # it ends a chunk
            return line
        header = _CHUNK_HEADER.fullmatch(line)
        if header is None:
            raise InvalidResponse(f"expected the size of a chunk, got {line!r:.50}")
        self._data_bytes = int(header[1], 16)
        self._is_in_trailer = self._data_bytes == 0
        return header[1] + b"\r\n"


@lru_cache(maxsize=32)  # most fields repeat in every response
def _decode_field(name: bytes, value: bytes) -> tuple[str, str]:
    return name.title().decode("latin-1"), value.strip().decode("latin-1")


def _with_one_length(head: bytearray) -> bytes:
    """Merge repetitions of the same `Content-Length`, which HTTP allows and httptools refuses."""
    unfolded = _FOLD.sub(b" ", head)
    values = b",".join(_LENGTH_LINE.findall(unfolded)).split(b",")
    lengths = {value.strip() for value in values}
    if len(lengths) > 1 or lengths == {b""}:
        return unfolded
    status_line, _, fields = _LENGTH_LINE.sub(b"", unfolded).partition(b"\n")
    return b"%b\nContent-Length: %b\r\n%b" % (status_line, lengths.pop(), fields)
