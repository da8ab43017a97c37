"""Sending of files in rounds: list them, find their positions, and send the rest of each."""

from __future__ import annotations

import heapq
import os
import re
import resource
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn, Protocol
from zlib import crc32

from msgspec.structs import replace

from cute_logger.client.sync_client import Client
from cute_logger.common.plain_text import NotPlainText
from cute_logger.common.units import KiB, MiB
from cute_logger.node.log_lines.times import Clock

from ..platforms.log_files import Writers
from .copies import Copies
from .entries import Batch, Flush, Source
from .files import (
    CHECKED_BYTES,
    FileChanged,
    Listed,
    LogFile,
    family,
    head_checksums,
    hidden_by_errors,
    list_files,
    matches,
    origins,
)
from .identity import assign, is_being_rewritten, is_on_disk
from .neighbours import Neighbours, by_folder
from .positions import CHANGES_MAX, Position, Positions
from .reader import EntryReader, check_text
from .sender import CHECK_S, POLL_S, TRACEBACK_S, ResumingSender
from .watcher import Watcher

FORGET_S: Final = 30 * 86_400
SETTLE_S: Final = 2.0
"""Time without a write after which a rotated file, or any in a single run, may be complete."""
ABANDONED_S: Final = 3600.0
"""The same for a file that is followed."""
MOVED_S: Final = 60.0
"""Time for which a quiet file is read after a move or deletion; its writer may be invisible."""
COPY_S: Final = 8.0
"""Time for which a followed copy waits for its original to be truncated or deleted."""
SHARE_BYTES: Final = 2 * MiB
"""Bytes that a followed file may send in one round."""
_MOVED_POLLED_MAX: Final = 100
"""Most moved or deleted files that are polled. The others stay open, and are read in each round."""
_IDLE_CPU_SHARE: Final = 0.005
"""Share of a core for the rounds that no change has caused."""
_CLOCK_SAMPLES: Final = 64
_NUMBER: Final = re.compile(r"\.(\d{1,4})(?:\.gz)?$")


class Progress(Protocol):
    def begin(self, total: int) -> None:
        """Set the number of bytes to send, if it is known."""

    def advance(self, size: int) -> None:
        """Add bytes that were read."""


class FileSender(ResumingSender):
    """A sender of the files that match some patterns, and of their rotated siblings."""

    def __init__(
        self,
        log: Client,
        stream: str,
        source: Source,
        patterns: Sequence[str],
        *,
        create: bool,
        follow: bool,
        warn: Callable[[str], None],
        progress: Progress | None = None,
    ) -> None:
        super().__init__(log, stream, source, create=create, follow=follow, warn=warn)
        self._patterns = [*map(os.path.abspath, patterns)]
        self._progress = progress
        self._began_at = time.time()
        self._files: dict[tuple[int, int], LogFile] = {}
        self._copies = Copies(COPY_S if follow else SETTLE_S)
        self._watcher = Watcher(self._unopened, self._room)
        self._writers = Writers()
        self._names: frozenset[str] = frozenset()
        """Paths whose siblings are listed even if they are gone themselves."""
        self._present: set[str] = set()
        """Ids of the positions that had a file in the last round."""
        self._backlog: set[LogFile] = set()
        """Files that had more to send in the last round."""
        self._since: dict[str, float] = {}
        """Time at which each path was first sent."""
        self.errors: dict[str, str] = {}
        """Reasons why files could not be sent in the last round, by path."""
        self.unfinished: list[str] = []
        """Paths whose end was left for a later round."""

    def run(self) -> None:
        """Send what the files hold now, or follow them forever. Raises CuteError."""
        if self._follows:
            self._follow()
        self.send_round()
        if self.unfinished:
            time.sleep(SETTLE_S)
            self.send_round()

    def _follow(self) -> NoReturn:
        """Send a round after each change, and ever more rarely while all is quiet."""
        changed_at = time.monotonic()
        while True:
            used_s = time.thread_time()
            listing = self.send_round()
            pause_s = time.monotonic() - changed_at
            if not self.unfinished:
                pause_s = max(pause_s, (time.thread_time() - used_s) / _IDLE_CPU_SHARE)
            if self._backlog or self._await_change(listing, min(CHECK_S, pause_s)):
                changed_at = time.monotonic()

    def _await_change(self, listing: dict[tuple[int, int], Listed], timeout_s: float) -> bool:
        """Return True once a file differs from the last round's, or False after the timeout."""
        deadline = time.monotonic() + timeout_s
        moved = (each for each in self._files.values() if not each.is_listed)
        polled = heapq.nlargest(_MOVED_POLLED_MAX, moved, key=lambda each: each.written_at)
        while True:
            time.sleep(POLL_S)
            try:
                is_quiet = all(each.is_unchanged() for each in polled)
            except OSError, FileChanged:
                return True
            if self._copies.waiting or not is_quiet or self._list()[0] != listing:
                return True
            if time.monotonic() >= deadline:
                return False

    def close(self) -> None:
        self._take_watched()
        while self._files:
            self._files.popitem()[1].close()

    def send_round(self) -> dict[tuple[int, int], Listed]:
        """Send the new lines of every file, and return the files as they were listed."""
        if not self._follows:
            return self._retry(self._try_round)
        with self._watcher.watching():
            return self._retry(self._try_round)

    def _list(self) -> tuple[dict[tuple[int, int], Listed], dict[str, str]]:
        return list_files(self._patterns, self._names)

    def _unopened(self) -> list[tuple[tuple[int, int], Listed]]:
        return [(key, each) for key, each in self._list()[0].items() if key not in self._files]

    def _room(self) -> int:
        """Return the number of further files that may be kept open."""
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2 - len(self._files)

    def _take_watched(self) -> None:
        for file in self._watcher.take():
            if self._files.setdefault(file.key, file) is not file:
                file.close()

    def _load(self) -> None:
        self._positions = Positions(self._log, self._open_stream(), self._source.host)
        by_age = sorted(self._positions.by_id.values(), key=lambda each: -each.since)
        self._since = {os.fsdecode(each.name): each.since for each in by_age}
        self._names = frozenset(self._since)

    def _try_round(self, is_fresh: bool) -> dict[tuple[int, int], Listed]:
        if is_fresh or time.monotonic() >= self._checked_at + CHECK_S:
            self._checked_at = time.monotonic()
            if is_fresh:
                self._load()
            elif self._positions.is_replaced():
                raise FileChanged
            for warning in hidden_by_errors(self._patterns):
                self._warn_once(warning)
        self._writers = Writers()
        with self._watcher.lock:  # or both would open the new files
            self._take_watched()
            listing, errors = self._list()
            if is_fresh:
                self._resume(listing)
            files = self._open_files(listing, errors)
        self._names = frozenset(
            each.name for each in [*listing.values(), *(each.listed for each in files)]
        )
        rotated = _rotated(files)
        files.sort(key=lambda each: _age_rank(each) if each in rotated else (True, 1, 0))
        found = assign(files, self._positions, self._copies)
        files.sort(key=lambda each: not (each in rotated or _has_moved(each, found.get(each))))
        wanted = {
            each: found[each]
            for each in files
            if each in found and (found[each] or self._is_wanted(each.listed))
        }
        self._check_changes(wanted, listing, errors, is_fresh)
        self._send_files(wanted, rotated, errors)
        self._close_finished(wanted.keys() | self._copies.waiting.keys())
        for path, reason in sorted(errors.items() - self.errors.items()):
            self._warn(f"{path}: {reason}")
        self.errors = errors
        return listing

    def _check_changes(
        self,
        wanted: dict[LogFile, Position | None],
        listing: dict[tuple[int, int], Listed],
        errors: dict[str, str],
        is_fresh: bool,
    ) -> None:
        """Confirm which files are new or gone, and retire the latter. Raises FileChanged."""
        present = {each.id for each in wanted.values() if each}
        active = self._positions.active
        missing = (active.keys() if is_fresh else active.keys() & self._present) - present
        lost = [
            position
            for position in map(active.__getitem__, missing)
            if position.offset
            and self._is_own(position)
            and os.fsdecode(position.path) not in errors
        ]
        if lost or any(file.version[0] and not known for file, known in wanted.items()):
            if self._list()[0].keys() != listing.keys():
                raise FileChanged  # the listing may have missed a file that was being renamed
            if not (is_fresh or self._positions.is_current()):
                raise FileChanged
        successors = {
            known.id: file for file, known in wanted.items() if known and _has_replaced(file, known)
        }
        replaced = [self._positions.by_id[each] for each in successors]
        if self._open_neighbours([*lost, *replaced], listing, successors, by_content=True):
            raise FileChanged
        for position in lost:
            absent_since = position.absent_since or time.time()
            self._put(replace(position, is_retired=True, absent_since=absent_since))
        if is_fresh:
            self._forget_absent(present)
        self._present = present

    def _is_own(self, position: Position) -> bool:
        """Return False for a position of another command on this host."""
        name = os.fsdecode(position.name)
        return name in self._names or any(matches(name, each) for each in self._patterns)

    def _resume(self, listing: dict[tuple[int, int], Listed]) -> None:
        """Take over from earlier runs their start, and files that have since left the listing."""
        names = {*self._patterns, *(each.name for each in listing.values())}
        own = [each for each in self._positions.by_id.values() if os.fsdecode(each.name) in names]
        self._began_at = min([self._began_at, *(each.since for each in own)])
        sent = [each for each in own if each.offset]
        self._open_neighbours(sent, listing, {}, by_content=False)

    def _open_neighbours(
        self,
        positions: list[Position],
        listing: dict[tuple[int, int], Listed],
        successors: Mapping[str, LogFile],
        *,
        by_content: bool,
    ) -> bool:
        """Open the unlisted files that continue these positions, and those rotated after them.

        `successors` are the files that begin like the ones they have replaced, by position id.
        Return whether any file was opened.
        """
        count, sent = len(self._files), listing.keys() | self._files.keys()
        for folder, wanted in by_folder(positions).items():
            neighbours = Neighbours(folder, wanted, sent, self._positions)
            found: list[tuple[Position, LogFile]] = []
            for position in wanted:
                file = neighbours.renamed(position)
                if file is None and by_content:
                    file = neighbours.copy(position, self._writers, successors.get(position.id))
                if file is not None and file.key not in self._files:
                    found.append((position, file))
                    self._open_continuation(file, position)
            self._open_later_generations(neighbours, found)
        return len(self._files) > count

    def _open_continuation(self, file: LogFile, position: Position) -> None:
        """Open a renamed file if it may have more to send, and a copy so that its name is kept."""
        is_renamed = file.inode == position.inode
        may_grow = not file.is_gzip and file.idle_s < MOVED_S
        if not is_renamed or may_grow or not _is_sent(file, position):
            listed = Listed(file.listed.path, os.fsdecode(position.name), is_sibling=not is_renamed)
            with suppress(OSError):
                self._files[file.key] = file = LogFile(file.key, listed, keeps_open=True)
                if is_renamed:
                    file.listed = listed._replace(path=os.fsdecode(position.path))

    def _open_later_generations(
        self, neighbours: Neighbours, found: list[tuple[Position, LogFile]]
    ) -> None:
        """Open the unsent files that are named like one of those that were `found`."""
        by_age = sorted(found, key=lambda each: each[1].written_at)
        newest = {position.name: position for position, _ in by_age}
        for position, rotated in by_age:
            if position.is_retired and position is not newest[position.name]:
                continue
            if position.is_retired:  # an older file may have lost its position
                since = max(rotated.written_at, time.time() - FORGET_S)
            else:  # of files that begin alike, a later one may have been found
                since = min(rotated.written_at, position.written_at)
            for file in neighbours.named_like(rotated, position, max(since, position.since)):
                if self._files.setdefault(file.key, file) is not file:
                    file.close()

    def _is_wanted(self, listed: Listed) -> bool:
        """Return False for a sibling that was rotated before its path was first sent."""
        since = self._since.get(listed.name, self._began_at)
        return not listed.is_sibling or listed.version[1] / 1e9 >= since

    def _open_files(
        self, listing: dict[tuple[int, int], Listed], errors: dict[str, str]
    ) -> list[LogFile]:
        """Return the readable files: those listed, and open ones that were moved or deleted."""
        for key in [*listing, *self._files.keys() - listing.keys()]:
            file = self._files.pop(key, None)
            listed = listing.get(key) or (file.listed if file and file.descriptor else None)
            if listed is None:
                continue
            try:
                file = file or LogFile(key, listed)
                file.listed, file.is_listed = listed, key in listing
                if file.descriptor is None and self._room() > 0:
                    file.keep_open()
                file.refresh()
                file.heads()
                self._files[key] = file
            except (OSError, FileChanged) as error:
                if file:
                    file.close()
                if isinstance(error, FileChanged | FileNotFoundError):
                    raise FileChanged from error
                if self._is_wanted(listed):
                    errors[listed.path] = error_text(error)
        return [*self._files.values()]

    def _close_finished(self, wanted: Collection[LogFile]) -> None:
        """Close the files that were moved or deleted, once nothing more is written to them."""
        for file in [each for each in self._files.values() if not each.is_listed]:
            is_pending = file in self._backlog or file.listed.path in self.unfinished
            if (
                not is_pending
                and (file.watched_s >= MOVED_S or file not in wanted)
                and file.is_unchanged()
                and not file.has_writer(self._writers)
            ):
                self._files.pop(file.key).close()

    def _send_files(
        self, wanted: dict[LogFile, Position | None], rotated: set[LogFile], errors: dict[str, str]
    ) -> None:
        if self._progress and not self._follows and not any(each.is_gzip for each in wanted):
            sent = sum(each.offset for each in wanted.values() if each)
            self._progress.begin(sum(each.length() for each in wanted) - sent)
        self.unfinished = [
            each.listed.path for each in self._copies.waiting if self._is_wanted(each.listed)
        ]
        self._backlog = set()
        delayed: set[tuple[str, str]] = set()  # logs whose earlier file has a backlog
        for file, position in wanted.items():
            if delayed and delayed & _logs_of(file):
                self._backlog.add(file)
                continue
            try:
                self._send_file(file, position, file in rotated)
            except (OSError, NotPlainText) as error:
                errors[file.listed.path] = error_text(error)
            finally:
                file.drop_buffer()
            if file in self._backlog and (file in rotated or file.idle_s >= MOVED_S):
                delayed |= _logs_of(file)
        self._commit()

    def _send_file(self, file: LogFile, known: Position | None, is_rotated: bool) -> None:
        if not known and is_being_rewritten(file, self._positions):
            self.unfinished.append(file.listed.path)
            return
        name, path = os.fsencode(file.listed.name), os.fsencode(file.listed.path)
        is_first = file.listed.name not in self._since
        since = self._since.setdefault(file.listed.name, self._began_at)
        position = known or Position(name=name, since=since)
        position = replace(
            position, name=name, path=path, inode=file.inode, absent_since=None, is_retired=False
        )
        if known:
            self._put(position)
        if not _is_sent(file, position):
            # Each round decompresses a file from its beginning, so its share grows.
            limit = position.offset + max(SHARE_BYTES, position.offset // 4 if file.is_gzip else 0)
            for moved in self._read(file, position, is_rotated):
                self._put(moved)
                self._present.add(moved.id)
                if self._progress:
                    self._progress.advance(moved.offset - position.offset)
                position = moved
                if self._follows and position.offset >= limit:
                    self._backlog.add(file)
                    break
        if is_first and position.id not in self._positions.by_id:
            self._put(position)

    def _read(self, file: LogFile, position: Position, is_rotated: bool) -> Iterator[Position]:
        """Add the file's new entries to the batch, and yield the position after each portion."""
        head, window = file.read(0, 8 * KiB), self._batch.window
        if not position.offset:
            check_text(head)
        file.sync()
        clock = self._clock_at(file, position, head)
        reader = EntryReader(self._batch, self._source, file.listed.name, head, clock)
        size, end = window // 8, sys.maxsize if file.is_gzip else file.length()
        while (offset := position.offset) < end:
            # One read has both old and new bytes, so a truncation cannot come between them.
            old = min(offset, CHECKED_BYTES)
            data = file.read(offset - old, old + min(size, end - offset))
            if crc32(data[:old]) != position.checksum:
                raise FileChanged
            is_at_end = len(data) - old < size
            taken = reader.read(data[old:], Flush.ENTRIES)
            if is_at_end and not taken:
                taken = self._read_end(file, reader, data[old:], is_rotated)
                taken = taken or _read_settled(file, reader, data[old:], offset)
            if taken:
                data, size = data[: old + taken], window // 8
                heads = head_checksums(data) if old == offset else position.heads
                checksum = crc32(data[-CHECKED_BYTES:])
                position = replace(
                    position,
                    offset=offset + taken,
                    heads=heads,
                    checksum=checksum,
                    written_at=file.written_at,
                    minute_s=clock.previous,
                )
                yield position
            elif not is_at_end:
                size = window
            elif file.damage:
                raise file.damage
            else:
                if not file.is_gzip:
                    self.unfinished.append(file.listed.path)
                elif offset:
                    yield replace(position, finished=file.version[:2])
                return

    def _clock_at(self, file: LogFile, position: Position, head: bytes) -> Clock:
        """Return the clock for the lines after a position.

        Lines of an hour that has just been repeated continue the pass of the line before, unless
        the file would then end an hour before its last write.
        """
        zone = self._source.zone
        trial = Clock(zone, file.written_at, position.minute_s)
        if trial.was_just_set_back():
            reader = EntryReader(Batch(), self._source, None, head, trial)
            step = max(1, (file.length() - position.offset) // _CLOCK_SAMPLES // KiB // 4) * 4 * KiB
            for offset in range(position.offset, file.length(), step):
                reader.read(file.read(offset, 4 * KiB), Flush.LINES)
            if trial.previous <= file.written_at - 3599:
                return Clock(zone, file.written_at)
        return Clock(zone, file.written_at, position.minute_s)

    def _read_end(self, file: LogFile, reader: EntryReader, data: bytes, is_rotated: bool) -> int:
        """Read the last entry if nothing is likely to continue it; return the bytes taken."""
        if file.is_gzip:
            return reader.read(data, Flush.LINES if file.damage else Flush.ALL)
        is_live = self._follows and not is_rotated
        if not file.is_unchanged():  # its end has moved on, but a single run does not come back
            return 0 if is_live else reader.read(data, Flush.LINES)
        idle_s = file.watched_s if self._follows and is_rotated else file.idle_s
        is_complete = idle_s >= (ABANDONED_S if is_live else SETTLE_S)
        if is_complete and not data.endswith(b"\n") and not file.has_writer(self._writers):
            return reader.read(data, Flush.ALL)
        if is_live and idle_s < TRACEBACK_S:
            return 0
        taken = reader.read(data, Flush.LINES)
        if (
            not taken and is_complete and not file.has_writer(self._writers)
        ):  # a container's split line
            return reader.read(data, Flush.ALL)
        return taken

    def _forget_absent(self, present: set[str]) -> None:
        now = time.time()
        expired = self._positions.stale
        for position in [*self._positions.by_id.values()]:
            is_due = position.absent_since is None or now >= position.absent_since + FORGET_S
            if position.id in present or not is_due:
                continue
            if position.absent_since is None:
                if not os.path.exists(position.path):
                    self._put(replace(position, absent_since=now))
            elif is_on_disk(position):
                self._put(replace(position, absent_since=now))
            else:
                expired.append(position)
        for position in expired:
            self._positions.forget(position)
            if len(self._positions.changes) >= CHANGES_MAX:
                self._commit()

    def _put(self, position: Position) -> None:
        self._positions.put(position)
        if self._batch.is_full or len(self._positions.changes) >= CHANGES_MAX:
            self._commit()


def error_text(error: Exception) -> str:
    """Return the reason why a file cannot be sent."""
    if isinstance(error, NotPlainText) and error.program:
        return f"{error}: unpack it with {error.program}"
    return getattr(error, "strerror", None) or str(error)


def _read_settled(file: LogFile, reader: EntryReader, data: bytes, offset: int) -> int:
    """Read the entries after `offset` that have waited long enough; return the bytes taken."""
    settled = file.growth.sample(offset + len(data), TRACEBACK_S) - offset
    return reader.read_settled(data, settled) if settled > 0 else 0


def _is_sent(file: LogFile, position: Position) -> bool:
    if file.is_gzip:
        return position.finished == file.version[:2]
    return position.offset >= file.length()


def _has_moved(file: LogFile, position: Position | None) -> bool:
    return position is not None and os.fsdecode(position.path) != file.listed.path


def _has_replaced(file: LogFile, position: Position) -> bool:
    """Return whether the file is a new one at the path of a position's file."""
    return file.is_listed and file.inode != position.inode and not _has_moved(file, position)


def _logs_of(file: LogFile) -> set[tuple[str, str]]:
    """Return the folder and name of each log of which the file may be a generation."""
    folder, name = os.path.split(file.listed.name)
    return {(folder, each) for each in family(name)}


def _rotated(files: list[LogFile]) -> set[LogFile]:
    names = {each.basename for each in files}
    return {
        each
        for each in files
        if each.listed.is_sibling or not each.is_listed or origins(each.basename) & names
    }


def _age_rank(file: LogFile) -> tuple[bool, int, float]:
    number = _NUMBER.search(file.basename) if file.is_listed else None
    return file.is_listed, -int(number[1]) if number else 0, file.written_at
