"""The output of `docker compose logs`, in which the lines of several containers are interleaved."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from cute_logger.node.log_lines.recognition import Entry, decode_entry

from .compose_prefix import PREFIX, STATUS, service_of
from .entries import EntryReader, Flush, Source

_COLOR_RESET: Final = b"\x1b[0m"


class _Span(NamedTuple):
    """The lines of one record, and the indexes of the first and the last among all lines."""

    first: int
    last: int
    entries: list[Entry]


class ComposeReader(EntryReader):
    """A converter that joins each container's lines separately.

    The last line of any container may still be continued. So a line is added only once it has
    settled: enough further input has arrived, or enough time has passed.
    """

    _settled_lines = 0

    def read_settled(self, data: bytes, size: int) -> int:
        self._settled_lines = len(self._split(data[:size], -1)) - 1
        try:
            return self.read(data, Flush.ENTRIES)
        finally:
            self._settled_lines = 0

    def unwrap(self, raw: bytes) -> Entry:
        if found := PREFIX.match(raw):
            entry = Entry(raw[found.end() :].removesuffix(b"\r"))
            if found["time"]:
                entry.wrapper = {"time": found["time"].decode()}
            else:
                decode_entry(entry)  # `recognize` decodes only the text within a wrapper
        elif found := STATUS.fullmatch(raw):
            entry = Entry(found["text"])
        else:
            return super().unwrap(raw.removeprefix(_COLOR_RESET))  # left over from a status line
        entry.container = found["container"].decode()
        return entry

    def _join(self, lines: list[bytes], flush: Flush) -> int:
        if not any(map(PREFIX.match, lines)):
            return super()._join(lines, flush)
        settled = self._settled_lines if flush is Flush.ENTRIES else len(lines)
        return self._add_settled(lines, settled, must_advance=False) if settled else 0

    def _join_full_window(self, lines: list[bytes]) -> int:
        if not any(map(PREFIX.match, lines)):
            return super()._join_full_window(lines)
        return self._add_settled(lines, len(lines) * 3 // 4, must_advance=True)

    def _add_settled(self, lines: list[bytes], settled: int, *, must_advance: bool) -> int:
        """Add the records before the last boundary in `settled` lines; return their line count.

        A boundary lies within no container's record. `must_advance` also accepts a later one.
        """
        spans = self._spans(lines)
        count = 0
        for boundary in _boundaries(spans):
            if boundary > settled and (count or not must_advance):
                break
            count = boundary
        self._add_groups([span.entries for span in spans if span.first < count])
        return count

    def _spans(self, lines: list[bytes]) -> list[_Span]:
        """Return the records of all containers, in the order of their first lines."""
        entries = [*map(self.unwrap, lines)]
        by_container: defaultdict[str | None, list[int]] = defaultdict(list)
        for index, entry in enumerate(entries):
            entry.is_partial = False  # each entry must remain one line
            by_container[entry.container].append(index)
        spans = []
        for indexes in by_container.values():
            groups, _ = self._group([entries[index] for index in indexes], Flush.ALL)
            start = 0
            for group in groups:
                end = start + len(group)
                spans.append(_Span(indexes[start], indexes[end - 1], group))
                start = end
        return sorted(spans)

    def _merge_wrapper(
        self,
        wrapper: dict[str, Any],
        ms: int | None,
        line: dict[str, Any],
        headers: dict[str, str],
        fields: dict[str, Any],
    ) -> tuple[int | None, dict[str, Any]]:
        """Take a shortcut for the wrapper of `--timestamps`, which has only a time."""
        is_timestamp = len(wrapper) == 1 and "time" in wrapper
        if is_timestamp and (ms := ms or self._extract_time(wrapper, ["time"], line)):
            return ms, fields
        return super()._merge_wrapper(wrapper, ms, line, headers, fields)

    def _complete(
        self,
        entry: Entry,
        line: dict[str, Any],
        headers: dict[str, str],
        ms: int | None,
        marks: list[str],
    ) -> int | None:
        ms = super()._complete(entry, line, headers, ms, marks)
        if entry.container:
            line.setdefault("service", service_of(entry.container))
            line.setdefault("container.name", entry.container)
        return ms


def _boundaries(spans: list[_Span]) -> Iterator[int]:
    """Yield each number of lines after which no record is unfinished."""
    end = 0
    for first, last, _ in spans:
        if first == end:
            yield end
        if last >= end:
            end = last + 1
    yield end


def reader_class(source: Source) -> type[EntryReader]:
    """Return the converter for a source's files or pipe."""
    return ComposeReader if source.is_compose else EntryReader
