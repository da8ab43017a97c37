"""Finding where JSON values begin and end, without decoding them.

Only strings and brackets are recognized, so an element that is malformed inside does not hide the
others. The input is read in windows: it may be a file, and no match holds the GIL for long.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from cute_logger.common.units import KiB

from .spool import Bytes

_WINDOW_BYTES: Final = 128 * KiB
_DEPTH_MAX: Final = 10_000
TEXT: Final = rb'[^"\\]*+(?>\\.[^"\\]*+)*+'


def _balanced_pattern(depth: int) -> bytes:
    """Return a pattern for whole strings and pairs of brackets, nested up to `depth` times."""
    nested = rb"|[\[{]%b[\]}]" % _balanced_pattern(depth - 1) if depth else b""
    return rb'(?>[^"\[\]{}]++|"%b"%b)*+' % (TEXT, nested)


_IN_STRING: Final = re.compile(TEXT, re.DOTALL)
_IN_BRACKETS: Final = re.compile(_balanced_pattern(4), re.DOTALL)
_SCALAR: Final = re.compile(rb"[^\s,\]}]*+")
_SPACE: Final = re.compile(rb"\s*+")


class MalformedJson(ValueError):
    """The brackets, quotes or commas of a JSON text do not fit together."""


class JsonScanner:
    """A cursor in a JSON text. Its methods raise MalformedJson."""

    def __init__(self, data: Bytes) -> None:
        self.at = 0
        """Position of the next byte."""
        self._data = data
        self._window, self._start = data[:_WINDOW_BYTES], 0

    def peek(self) -> bytes:
        """Skip white space, and return the next byte; empty at the end."""
        return self._skip(_SPACE)

    def value(self) -> tuple[int, int]:
        """Skip a value, and return its start and end."""
        byte, start, depth = self.peek(), self.at, 0
        if byte not in (b'"', b"[", b"{"):
            self._skip(_SCALAR)
            if self.at == start:
                raise self._syntax_error("a value")
            return start, self.at
        while byte and depth < _DEPTH_MAX:
            self.at += 1
            if byte != b'"':
                depth += 1 if byte in b"[{" else -1
            elif self._skip(_IN_STRING) == b'"':
                self.at += 1
            else:
                break
            if not depth:
                return start, self.at
            byte = self._skip(_IN_BRACKETS)
        raise self._syntax_error("the end of a value")

    def elements(self, brackets: bytes = b"[]") -> Iterator[None]:
        """Stop before each element of an array; the caller must skip it."""
        self._consume(brackets[:1])
        if self.peek() != brackets[1:]:
            yield
            while self.peek() == b",":
                self.at += 1
                yield
        self._consume(brackets[1:])

    def members(self) -> Iterator[bytes]:
        """Yield each name of an object, in its quotes; the caller must skip the value."""
        for _ in self.elements(b"{}"):
            start, end = self.value()
            self._consume(b":")
            yield self._data[start : min(end, start + 100)]

    def seek(self, at: int) -> None:
        self.at = at
        if not self._start <= at < self._start + len(self._window):
            self._window, self._start = self._data[at : at + _WINDOW_BYTES], at

    def end(self) -> None:
        """Check that only white space is left."""
        if self.peek():
            raise self._syntax_error("the end")

    def _consume(self, byte: bytes) -> None:
        if self.peek() != byte:
            raise self._syntax_error(repr(byte.decode()))
        self.at += 1

    def _syntax_error(self, expected: str) -> MalformedJson:
        return MalformedJson(f"expected {expected} at byte {self.at}")

    def _skip(self, pattern: re.Pattern[bytes]) -> bytes:
        """Skip what `pattern` matches, which may be nothing; return the next byte."""
        while True:
            window, start = self._window, self._start
            found = pattern.match(window, self.at - start)
            assert found is not None
            end = found.end()
            self.at = start + end
            # The last byte may be the first half of an escape.
            if end < len(window) - 1 or start + len(window) == len(self._data):
                return window[end : end + 1]
            self._window, self._start = self._data[self.at : self.at + _WINDOW_BYTES], self.at
