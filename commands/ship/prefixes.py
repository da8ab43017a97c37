"""The prefixes that the log commands of container tools give each line.

Compose writes `web-1  | `, and `kubectl logs --prefix` writes `[pod/web-0/shop] `. With
`--timestamps`, these commands and `docker logs` add the runtime's time.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import islice
from typing import Final

from cute_logger.common.units import KiB
from cute_logger.node.log_lines.formats import CRASH, read_header
from cute_logger.node.log_lines.parsing import Entry, LineParser, decode_entry
from cute_logger.node.log_lines.times import Clock

from .entries import Source

_COLOR_RESET: Final = b"\x1b[0m"
_CONTROLS: Final = rb"(?>\x1b\[[\d;]*+[mK]|\r|\xef\xbb\xbf)*+"
"""Colours, the erasure of a terminal's line, and a byte-order mark."""
_CONTAINER: Final = rb"(?P<container>\w[\w.-]{0,254}+)"
_COMPOSE: Final = re.compile(
    _CONTROLS + _CONTAINER + rb" ++\|(?: \x1b\[0m|(?:\x1b\[0m)?(?: |$))"
    rb"(?:(?P<time>\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}(?:Z|[+-]\d\d:\d\d))(?: |$))?"
)
_STATUS: Final = re.compile(
    _CONTROLS + rb"(?P<text>" + _CONTAINER + rb" exited with code \d++(?: \(\w++\))?)" + _CONTROLS
)
"""Compose's own line about a container."""
_REPLICA: Final = re.compile(r"(?=.*[a-zA-Z])(.+)[_-]\d{1,3}")

_TIME: Final = rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.(?P<decimals>\d{1,9}+))?(?:Z|[+-]\d\d:\d\d)"
_RUNTIME: Final = re.compile(
    rb"(?:\xef\xbb\xbf)?(?:\[pod/(?P<pod>[\w.-]{1,253}+/[\w.-]{1,253}+)\](?: |$))?"
    rb"(?P<after_pod>)(?:(?P<time>" + _TIME + rb")(?! std(?:out|err) [FP]\b)(?: |$))?"
    rb"(?(pod)|(?(time)|(?!)))"  # at least one of them
)
"""The prefix of `kubectl logs`, `docker logs` and `podman logs`, but not that of CRI's files."""
CERTAIN_PREFIX: Final = re.compile(
    rb"\[pod/[\w./-]++\] (?:[\d-]{10}T[\d:]{8}\.\d{8}\S++ )?|[\d-]{10}T[\d:]{8}\.\d{8}\S++ "
)
"""A pod's name or a time in nanoseconds, behind which a level is read without an option."""
_PART_BYTES: Final = 16 * KiB
"""Size of the parts in which Docker stores a long line."""
_PART_TIME: Final = re.compile(rb"(?s:.{0,8}?)(" + _TIME + rb" )")
"""The time of a further part. It is a few bytes late if the split has broken a character."""
_WITHOUT_LEVEL: Final = re.compile(
    rb"\n([^ \n]++ ++(?!\[?(?:TRACE|DEBUG|INFO|WARN|WARNING|ERROR)[ :\]]).*+)"
)
"""A line whose second word is not one of the usual levels."""
_BAR: Final = ord("|")
_SAMPLE_LINES: Final = 50


class PrefixRemover:
    """The stage that unwraps the lines of `--compose` and `--container-logs`."""

    def __init__(self, source: Source, parser: LineParser) -> None:
        self._source = source
        self._parser = parser
        self._clock = Clock()
        """A clock for trial readings, which must not affect the times of the lines."""

    def unwrap(self, lines: list[bytes]) -> list[Entry]:
        has_prefixes = self._source.is_compose or self._source.is_container_logs
        return [*map(self._unwrap_line if has_prefixes else self._parser.unwrap, lines)]

    def names_containers(self, lines: list[bytes]) -> bool:
        """Return whether the lines may be from several containers."""
        if self._source.is_compose and any(map(_COMPOSE.match, lines)):
            return True
        return self._source.is_container_logs and any(line[:5] == b"[pod/" for line in lines)

    def report_other_prefixes(self, data: bytes, lines: list[bytes]) -> None:
        """Call the source's functions if the `lines` of `data` seem to need an option."""
        source = self._source
        if source.on_compose_lines and _BAR in data:
            candidates = (line for line in lines if _BAR in line)
            if any(map(is_compose_line, islice(candidates, _SAMPLE_LINES))):
                source.on_compose_lines()
        if source.on_container_lines and self._has_runtime_prefix(lines):
            source.on_container_lines()

    def _has_runtime_prefix(self, lines: list[bytes]) -> bool:
        """Return whether a prefix hides the form of a line. A logger may write such a time too."""
        ends = lines[:_SAMPLE_LINES] + lines[-1:]
        prefixes = [*filter(None, map(_RUNTIME.match, ends))]
        if any(found["pod"] for found in prefixes):
            return True
        if not prefixes:
            return False
        searched = lines if any(map(_has_nanoseconds, prefixes)) else ends
        candidates = _WITHOUT_LEVEL.finditer(b"\n".join([b"", *searched]))
        matches = (_RUNTIME.match(each[1]) for each in candidates)
        return any(map(self._hides_form, islice(filter(None, matches), _SAMPLE_LINES // 2)))

    def _hides_form(self, prefix: re.Match[bytes]) -> bool:
        rest = prefix.string[prefix.end() :]
        if self._is_loggers(prefix.string):
            return _has_nanoseconds(prefix) and rest.startswith(b"level=")
        if _has_nanoseconds(prefix) or rest.startswith((b'{"', b"time=", b"ts=")):
            return True
        return bool(CRASH.match(rest)) or self._is_loggers(rest)

    def _is_loggers(self, raw: bytes) -> bool:
        header = read_header(raw.decode(errors="replace"), self._clock)
        return header is not None and bool(header.level or header.service)

    def _unwrap_line(self, raw: bytes) -> Entry:
        if self._source.is_compose:
            if found := _COMPOSE.match(raw):
                return self._entry_after(found, _compose_fields(found["container"]))
            if found := _STATUS.fullmatch(raw):
                return Entry(found["text"], origin=_compose_fields(found["container"]))
            raw = raw.removeprefix(_COLOR_RESET)  # left over from a status line
        if self._source.is_container_logs and (found := _RUNTIME.match(raw)):
            origin = _pod_fields(found["pod"]) if found["pod"] else None
            if found["time"] and not _has_nanoseconds(found):
                with_time = raw[found.end("after_pod") :]
                if self._is_loggers(with_time):
                    return _entry(with_time, None, origin)
            return self._entry_after(found, origin)
        return self._parser.unwrap(raw)

    def _entry_after(self, prefix: re.Match[bytes], origin: dict[str, str] | None) -> Entry:
        text = prefix.string[prefix.end() :]
        if len(text) > _PART_BYTES and prefix["time"] and self._source.is_container_logs:
            text = _without_part_times(text)
        return _entry(text, prefix["time"], origin)


def _has_nanoseconds(prefix: re.Match[bytes]) -> bool:
    return len(prefix["decimals"] or b"") >= 8  # an old kubelet drops trailing zeros


def _entry(text: bytes, time: bytes | None, origin: dict[str, str] | None) -> Entry:
    """Return the entry for the text after a prefix."""
    entry = Entry(text.removesuffix(b"\r"), origin=origin)
    if time:
        entry.wrapper = {"time": time.decode()}
        entry.is_from_runtime = True
    else:
        decode_entry(entry)  # `recognize` decodes only the text within a wrapper
    return entry


def _without_part_times(text: bytes) -> bytes:
    """Remove the times that Docker prints before each further part of a long line."""
    parts = []
    start = 0
    while (found := _PART_TIME.match(text, start + _PART_BYTES)) and _has_nanoseconds(found):
        parts.append(text[start : found.start(1)])
        start = found.end()
    return b"".join([*parts, text[start:]])


@lru_cache(maxsize=1024)
def _pod_fields(name: bytes) -> dict[str, str]:
    pod, container = name.decode().split("/")
    return {"service": container, "container.name": container, "k8s.pod.name": pod}


@lru_cache(maxsize=1024)
def _compose_fields(container: bytes) -> dict[str, str]:
    name = container.decode()
    return {"service": service_of(name), "container.name": name}


def service_of(container: str) -> str:
    """Return a container's name without the number of its replica."""
    return found[1] if (found := _REPLICA.fullmatch(container)) else container


def is_compose_line(raw: bytes) -> bool:
    """Return whether a line is likely to be Compose's, and not a table's or a logger's."""
    if not (found := _COMPOSE.match(raw)):
        return False
    container = found["container"].decode()
    if found["time"] or service_of(container) != container:
        return True
    if not container.islower() or b"  |" not in found[0]:
        return False
    text = raw[found.end() :].decode(errors="replace")
    return text.startswith('{"') or read_header(text, Clock()) is not None
