"""A partition's trimmed records, and the holes between them. Every method blocks."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from cute_logger.client.models.log import stream_number
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.storage.errors import StorageError

from ..catalog import Catalog, Commit, DataFile
from ..source import content_of
from .chain import Chain
from .files import CommitFiles, Downloads
from .prefetch import COMMITS_MAX, Prefetcher
from .scratch import Scratch

_OPEN_COMMITS = 2


class Hole(NamedTuple):
    """Offsets that neither the nodes nor the location have."""

    offsets: range
    why: str
    """The cause, as in `LogGap`."""
    reason: str


@dataclass(frozen=True)
class LateCopy:
    """The first record that compaction removed before an overdue copy. It may be a tombstone."""

    offset: int
    index: int
    """Raft index of the last copied record before it."""
    times: range
    """The timestamps that it may have had."""

    def is_within(self, times: range) -> bool:
        return times.start < self.times.stop and self.times.start < times.stop

    def describe(self, name: str) -> str:
        return (
            f"deleted keys of {name} may reappear: compaction removed its offset {self.offset},"
            " and the copy to history came later than delete.retention.ms, so it may lack"
            " tombstones from there on"
        )


class Step(NamedTuple):
    """The result of a read, which has records, a hole, or neither."""

    records: list[Record]
    size: int
    rest: range
    hole: Hole | None = None


def time_range(since: int | None, before: int | None) -> range:
    return range(since or ALL_TIMES.start, ALL_TIMES.stop if before is None else before)


def _files_within(commit: Commit, times: range) -> list[DataFile]:
    return [
        each
        for each in commit.files
        if each.max_timestamp >= times.start and each.min_timestamp < times.stop
    ]


class Partition:
    """The copy of the stream with one id. It has no records until one of the `join` methods finds
    the commit that the stream continues.
    """

    def __init__(
        self,
        catalog: Catalog,
        stream_id: str | None,
        known: Partition | None,
        prefetcher: Prefetcher,
        scratch: Scratch,
    ) -> None:
        """Read the newest commit. `known` is the same partition before a trim, with its files."""
        self.catalog = catalog
        self.stream_id = stream_id
        self.newest_uncopied: int | None = None
        """Time in ms that the trimmed records beyond `end` are taken not to exceed."""
        self.has_holes = False
        """True once a hole was reported that a repair of the location might close."""
        self.proven_end = 0
        """The offset up to which the stream is known to have had every copied record.

        Beyond its log start offset, a restore may have lost some of the others.
        """
        self.late_copies: list[LateCopy] = []
        """The places from which the copy may lack tombstones, ascending."""
        self.checked_at = -inf
        """Monotonic time of the last check that the copy keeps up with compaction."""
        self._chain = Chain(catalog, prefetcher)
        self._prefetcher, self._downloads = prefetcher, Downloads(catalog, prefetcher, scratch)
        self._last_read, self._streak = -1, 0
        """The number of the commit that was read last, and how many were read in a row before."""
        self.former: tuple[int, int] | None = known.former if known else None
        """The result of `former_records`, once no trim can change it."""
        self._lock: threading.RLock = known._lock if known else threading.RLock()  # noqa: SLF001
        self._open: dict[tuple[DataFile, ...], CommitFiles] = known._open if known else {}  # noqa: SLF001

    @property
    def end(self) -> int:
        """The offset up to which the location is proven to have this stream."""
        return self._chain.end

    @property
    def last(self) -> Commit | None:
        return self._chain.last

    @property
    def predecessor(self) -> Commit | None:
        """The last commit of the generations that have none of this stream's records."""
        return self._chain.predecessor

    @property
    def was_compacted(self) -> bool:
        return self.last is not None and self.last.was_compacted

    @property
    def indexes(self) -> Mapping[str, str] | None:
        return self.last.indexes if self.last else None

    def join_newest(self) -> Commit | None:
        """Join the newest generation without any proof, and return its last commit."""
        self._chain.end_at(self._chain.head)
        return self.last

    def join_by_notes(self, tokens: Collection[str]) -> None:
        """Join by the tokens in groups (see `Source.record_progress`), else by the stream's id."""
        noted = self._chain.newest(lambda each: each.token in tokens) if tokens else None
        self._chain.end_at(noted or self._chain.newest(lambda c: c.stream_id == self.stream_id))
        self.proven_end = self.end

    def join_by_record(self, record: Record) -> bool:
        """Join the newest generation, and return whether it has this record of the nodes."""
        self.join_newest()
        copies = self.read(range(record.offset, record.offset + 1)).records
        return [*map(content_of, copies)] == [content_of(record)]

    def join_deleted(self, last_index: int) -> None:
        """Join a stream that was deleted after a trim had removed all its records."""
        self._chain.end_at(
            self._chain.newest(
                lambda c: self._has_same_indexes(c) and (c.last and c.last.index) == last_index
            )
        )

    def join_erased(self) -> None:
        """Join whatever was copied of a stream that was deleted with its records."""
        number = stream_number(self.stream_id)
        last = self._chain.newest(lambda each: stream_number(each.stream_id) <= number)
        self._chain.end_at(last if last and self._has_same_indexes(last) else None)

    def suspend_tombstones(self) -> None:
        """Supply no tombstones until the next join, so that not each page waits for a failure."""
        self.proven_end = 0

    def _has_same_indexes(self, commit: Commit) -> bool:
        return stream_number(commit.stream_id) == stream_number(self.stream_id)

    def first_own_offset(self) -> int:
        """Return the first offset whose copy has its Raft index from after any `restore-stream`."""
        with self._lock:
            first = next(self._chain.candidates(self._has_same_indexes), None)
        return first.start if first else self.end

    def former_records(self, log_start: int, trimmed_at: int) -> tuple[int, int]:
        """Describe the records whose copies have their Raft indexes from before `restore-stream`.

        A trim moves them back to that place in the global order. Return their last index there, and
        an upper bound of the index of the last such trim; zeros if there are none.
        """
        with self._lock:
            if self.former is not None:
                return self.former
            first = next(self._chain.candidates(self._has_same_indexes), None)
            end = first.start if first else self.end
            found = self.index_before(end), trimmed_at if end else 0
            self.former = found if first and end <= log_start else None
            return found

    def late_offsets(self) -> list[int]:
        """Return the first offset that each late copy lacks, ascending."""
        found: list[int] = []
        start, end = self.last.late_at if self.last else None, self.end
        with self._lock:
            while start is not None and start < end:
                commit = self._chain.commit_at(start)
                # Releases before 0.18.0 keep the offset in generations that replace its commit.
                offsets = range(start, commit.end) if commit.start == start else range(0)
                if (offset := self._first_compacted(offsets)) is not None:
                    found.insert(0, offset)
                end = start
                start = self._chain.commit_at(end - 1).late_at
        return found

    def _first_compacted(self, rest: range) -> int | None:
        """Return the first of these offsets that compaction had removed before its copy."""
        while rest:
            step = self.read(rest)
            if step.hole is None:
                copied = {each.offset for each in step.records}
                offsets = range(rest.start, step.rest.start)
                if (offset := next((n for n in offsets if n not in copied), None)) is not None:
                    return offset
            rest = step.rest
        return None

    def late_copy_at(self, offset: int) -> LateCopy:
        """Describe a removed record that the copy lacks; it can be beyond the copy's end."""
        end = min(offset, self.end)
        before = self.read(range(end), limit=1, is_down=True).records if end else []
        times = range(before[0].timestamp if before else ALL_TIMES.start, ALL_TIMES.stop)
        if offset < self.end:
            with self._lock:
                times = range(times.start, self._chain.commit_at(offset).copied_at + 1)
        return LateCopy(offset, self.index_before(end), times or ALL_TIMES)

    def index_before(self, offset: int) -> int:
        """Return the Raft index of the record before `offset`, or a lower one in a hole."""
        if not offset:
            return 0
        with self._lock:
            commit = self._chain.commit_at(offset - 1)
            if commit.last and commit.last.offset < offset:
                return commit.last.index
            found = self.read(range(offset), limit=1, is_down=True, name=self.catalog.name).records
            return found[0].index if found else self._chain.last_index(commit.number - 1)

    def offset_after(self, index: int) -> int:
        """Return the first offset whose record may have a Raft index above `index`."""
        with self._lock:
            chain = self._chain
            for commit in chain.candidates(lambda each: chain.last_index(each.number) > index):
                offset = self._files(commit, commit.files).offset_after(index)
                if commit.start >= offset:
                    return self._before_unknown(commit.start)
                if offset < commit.end:
                    return offset
            return self._before_unknown(self.end)

    def _before_unknown(self, offset: int) -> int:
        """Move back over holes at the ends of commits, of which no Raft index is known."""
        while offset:
            commit = self._chain.commit_at(offset - 1)
            known = commit.last.offset + 1 if commit.files and commit.last else commit.start
            if known >= offset:
                break
            offset = known
        return offset

    def read(
        self,
        offsets: range,
        times: range = ALL_TIMES,
        limit: int = 2**63,
        bytes_max: int = 4 << 20,
        *,
        is_down: bool = False,
        name: str | None = None,
    ) -> Step:
        """Read from the start of `offsets`, or down from their end, within one commit.

        Files and holes outside `times` are skipped; the records are not filtered. With `name`,
        they have it as their stream, and their Raft index.
        """

        def rest_after(done: range) -> range:
            return range(offsets.start, done.start) if is_down else range(done.stop, offsets.stop)

        first = offsets[-1 if is_down else 0]
        if first >= self.end:
            part = range(max(offsets.start, self.end), offsets.stop)
            return Step([], 0, rest_after(part), self._beyond_end(part, times))
        with self._lock:
            commit = self._chain.commit_at(first)
            if older := self._chain.older_than(commit, times.start):
                part = range(max(offsets.start, older.start), min(offsets.stop, older.stop))
                return Step([], 0, rest_after(part))
            self._fetch_ahead(commit, offsets, times, -1 if is_down else 1)
            part = range(max(offsets.start, commit.start), min(offsets.stop, commit.end))
            gaps = commit.gaps if commit.token else [(commit.start, commit.end)]
            for gap in (range(max(low, part.start), min(high, part.stop)) for low, high in gaps):
                if first in gap:
                    return Step([], 0, rest_after(gap), self._uncopied(commit, gap, times))
                if gap:
                    part = range(gap.stop, part.stop) if is_down else range(part.start, gap.start)
            if not (wanted := _files_within(commit, times)):
                return Step([], 0, rest_after(part))
            files = self._files(commit, wanted)
            if lost := files.lost:  # its offsets are those that no other file has
                files = self._files(commit, commit.files)
            records, size = files.read(part, limit, bytes_max, name, is_down=is_down)
        if lost and not (records and records[0].offset == first):
            if records:
                at = records[0].offset
                part = range(at + 1, part.stop) if is_down else range(part.start, at)
            file, why = min(lost.items(), key=lambda each: each[1] == "expired")
            return Step([], 0, rest_after(part), Hole(part, why, f"{file.name} is {why}"))
        if lost:
            ends = range(len(records))
            del records[bisect_left(ends, True, key=lambda n: abs(records[n].offset - first) > n) :]
        done = range(records[-1].offset, records[-1].offset + 1) if records else part
        return Step(records, size, rest_after(done))

    def extend(
        self, step: Step, times: range, limit: int, bytes_max: int, *, is_down: bool
    ) -> Step:
        """Add the records of the following commits to a small step, up to a hole or an error."""
        records, size, rest, _ = step
        with suppress(StorageError, OSError):  # the next read raises it
            for _ in range(min(self._streak, COMMITS_MAX)):
                if not rest or len(records) >= limit or 2 * size > bytes_max:
                    break
                more = self.read(
                    rest, times, limit - len(records), bytes_max - size, is_down=is_down
                )
                if more.hole is not None:
                    break
                records, size, rest = records + more.records, size + more.size, more.rest
        return Step(records, size, rest)

    def fetch_start(self, times: range) -> None:
        """Request the first files, for a reader that is about to open many partitions."""
        with self._lock:
            if self.end and not self._open:
                self._downloads.fetch_ahead(_files_within(self._chain.commit_at(0), times))

    def _fetch_ahead(self, commit: Commit, offsets: range, times: range, step: int) -> None:
        """Request the next commits and their files; the more, the longer the reader has gone on."""
        if commit.number in (self._last_read, self._last_read - step):
            return
        self._streak = self._streak + 1 if commit.number == self._last_read + step else 0
        self._last_read, count = commit.number, 0
        files = _files_within(commit, times)
        if self._streak > 1:
            size = sum(each.size for each in files)
            count = min(8 * self._streak, self._prefetcher.window(self, size))
            if self._streak > 4 and self._streak % (1 + count // 4):
                return  # requests cost less CPU time in bursts
        self._chain.fetch_ahead(commit.number, step, 2 * count)
        if tuple(files) in self._open:
            files = []
        for distance in range(1, count + 1):
            later = self._chain.arrived(commit.number + step * distance)
            if later and later.start < offsets.stop and later.end > offsets.start:
                files += _files_within(later, times)
        self._downloads.fetch_ahead(files)

    def _beyond_end(self, offsets: range, times: range) -> Hole | None:
        if self.newest_uncopied is not None and times.start > self.newest_uncopied:
            return None
        reason = "it has no copy of them" if self._chain.head else "it has no such history"
        return Hole(offsets, "trim", reason)

    def _uncopied(self, commit: Commit, offsets: range, times: range) -> Hole | None:
        """Return a hole without files, unless the records around it put it outside `times`."""
        later = commit
        while not later.files and later.end < self.end:
            later = self._chain.commit_at(later.end)
        after = min([commit.copied_at, *(each.max_timestamp for each in later.files)])
        before = self._chain.commit_at(commit.start - 1).files if commit.start else ()
        if times.start > after or (before and all(f.max_timestamp >= times.stop for f in before)):
            return None
        if not commit.token:
            return Hole(offsets, "missing", f"commit {commit.number} is missing or damaged")
        return Hole(offsets, "trim", "they were removed before they were copied")

    def _files(self, commit: Commit, files: Sequence[DataFile]) -> CommitFiles:
        kept, key = self._open, tuple(files)
        found = kept.pop(key, None)
        if len(kept) >= _OPEN_COMMITS:
            del kept[next(iter(kept))]
        memory_bytes = self._prefetcher.share(self) // COMMITS_MAX if self._streak else 0
        kept[key] = found or CommitFiles(self._downloads, commit, files, memory_bytes)
        return kept[key]

    def describe(self, hole: Hole) -> str:
        """Return the message for a hole that is about to be reported."""
        self.has_holes |= hole.why != "expired"
        return (
            f"offsets {hole.offsets[0]} to {hole.offsets[-1]} of {self.catalog.name} were trimmed,"
            f" and {self.catalog.location.url} lacks them: {hole.reason}"
        )
