"""The first stages of recognition: removing a line's wrapper, and parsing the text within."""

from __future__ import annotations

import codecs
import re
from typing import Any, Final

import msgspec

from .fields import IGNORED, StandardFields, parse_fields
from .formats import Header, read_header, read_logfmt
from .times import Clock
from .unicode import as_utf_8, quote_byte_escapes

_CRI: Final = re.compile(rb"(\d{4}-[\d-]{5}T[\d:.Z+-]{9,30}) (stdout|stderr) ([FP])(?: |\r?\Z)")
_DOCKER: Final = (["log", "stream", "time"], ["log", "stream", "attrs", "time"])


class Entry(msgspec.Struct, gc=False):
    """A line, and later the lines that continue it."""

    raw: bytes
    """The application's text in UTF-8."""
    is_recoded: bool = False
    wrapper: dict[str, Any] | None = None
    """The fields that a container runtime or a shipper has put around the text."""
    is_partial: bool = False
    """True if the container runtime has split the line, and more of it follows."""
    fields: dict[str, Any] | None = None
    header: Header | None = None
    is_crash: bool = False
    """True for joined lines that show an exception which no logger has reported."""
    is_from_runtime: bool = False
    """True if the wrapper is a container runtime's. A container's zone is rarely its host's, so the
    wrapper's time then wins over one without a zone."""
    origin: dict[str, Any] | None = None
    """Fields that the input has about the line's writer. Parsing and conversion ignore them."""


class LineParser:
    """A parser in two steps, between which the parts of a split line may be joined."""

    def __init__(self, standard: StandardFields, clock: Clock) -> None:
        self._standard = standard
        self._clock = clock

    def parse(self, raw: bytes) -> Entry:
        """Unwrap and recognize a line that stands alone."""
        entry = self.unwrap(raw)
        self.recognize(entry)
        return entry

    def unwrap(self, raw: bytes) -> Entry:
        """Return a line without the wrapper of Docker, CRI or a shipper."""
        entry = Entry(raw)
        if raw[10:11] == b"T" and (found := _CRI.match(raw)):
            entry.wrapper = {"time": found[1].decode(), "stream": found[2].decode()}
            entry.raw, entry.is_partial = raw[found.end() :], found[3] == b"P"
            entry.is_from_runtime = True
            return entry  # not recoded yet: it may end within a character
        decode_entry(entry)
        if (fields := entry.fields) and (name := self._wrapped_field(fields, len(raw))):
            entry.is_partial = [*fields] in _DOCKER and not fields[name].endswith("\n")
            entry.raw = fields.pop(name).rstrip("\r\n").encode()
            entry.wrapper, entry.fields = fields, None
            entry.is_from_runtime = "stream" in fields
        return entry

    def _wrapped_field(self, fields: dict[str, Any], size: int) -> str | None:
        """Return the name of the field that holds another program's line, if there is one."""
        layout = self._standard.layout(fields, size)
        if layout.level or not layout.message or type(fields[name := layout.message[0]]) is not str:
            return None
        if name == "log" and (fields.get("stream") in ("stdout", "stderr") or fields[name].strip()):
            return name
        if name != "message" or "error_severity" in fields or not fields[name].strip():
            return None
        if "source_type" in fields or not layout.time:  # Vector's, or bare
            return name
        header = read_header(fields[name], self._clock)
        return name if header and header.level else None

    def recognize(self, entry: Entry) -> None:
        """Set the entry's `fields` or `header`, if its format is known."""
        if entry.wrapper is not None:
            decode_entry(entry)
        if entry.fields is None:
            text = entry.raw.lstrip(b"\0").decode()
            entry.header = read_header(text, self._clock)
            if entry.header is None and "=" in text:
                entry.fields = read_logfmt(text.rstrip())


def decode_entry(entry: Entry) -> None:
    """Make the entry's text UTF-8, and parse it if it is a JSON object."""
    if not entry.raw.isascii():
        entry.raw, is_valid = as_utf_8(entry.raw.removeprefix(codecs.BOM_UTF8))
        entry.is_recoded |= not is_valid
    if (bare := entry.raw.strip(IGNORED))[:1] == b"{":
        entry.fields = parse_fields(quote_byte_escapes(bare) if entry.is_recoded else bare)
