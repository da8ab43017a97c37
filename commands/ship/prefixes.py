"""The prefix that `docker compose logs` gives each line, such as `web-1  | `."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from cute_logger.node.log_lines.formats import read_header
from cute_logger.node.log_lines.parsing import Entry, LineParser, decode_entry
from cute_logger.node.log_lines.times import Clock

_COLOR_RESET: Final = b"\x1b[0m"
_CONTROLS: Final = rb"(?>\x1b\[[\d;]*+[mK]|\r|\xef\xbb\xbf)*+"
"""Colours, the erasure of a terminal's line, and a byte-order mark."""
_CONTAINER: Final = rb"(?P<container>\w[\w.-]{0,254}+)"
PREFIX: Final = re.compile(
    _CONTROLS + _CONTAINER + rb" ++\|(?: \x1b\[0m|(?:\x1b\[0m)?(?: |$))"
    rb"(?:(?P<time>\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}(?:Z|[+-]\d\d:\d\d))(?: |$))?"
)
STATUS: Final = re.compile(
    _CONTROLS + rb"(?P<text>" + _CONTAINER + rb" exited with code \d++(?: \(\w++\))?)" + _CONTROLS
)
"""Compose's own line about a container."""
_REPLICA: Final = re.compile(r"(?=.*[a-zA-Z])(.+)[_-]\d{1,3}")


def unwrap_compose(raw: bytes, parser: LineParser) -> Entry:
    """Return a line without Compose's prefix."""
    if found := PREFIX.match(raw):
        entry = Entry(raw[found.end() :].removesuffix(b"\r"))
        if found["time"]:
            entry.wrapper = {"time": found["time"].decode()}
            entry.is_from_runtime = True
        else:
            decode_entry(entry)  # `recognize` decodes only the text within a wrapper
    elif found := STATUS.fullmatch(raw):
        entry = Entry(found["text"])
    else:
        return parser.unwrap(raw.removeprefix(_COLOR_RESET))  # left over from a status line
    entry.origin = _compose_fields(found["container"])
    return entry


@lru_cache(maxsize=1024)
def _compose_fields(container: bytes) -> dict[str, str]:
    name = container.decode()
    return {"service": service_of(name), "container.name": name}


def service_of(container: str) -> str:
    """Return a container's name without the number of its replica."""
    return found[1] if (found := _REPLICA.fullmatch(container)) else container


def is_compose_line(raw: bytes) -> bool:
    """Return whether a line is likely to be Compose's, and not a table's or a logger's."""
    if not (found := PREFIX.match(raw)):
        return False
    container = found["container"].decode()
    if found["time"] or service_of(container) != container:
        return True
    if not container.islower() or b"  |" not in found[0]:
        return False
    text = raw[found.end() :].decode(errors="replace")
    return text.startswith('{"') or read_header(text, Clock()) is not None
