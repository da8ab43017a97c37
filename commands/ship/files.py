"""Log files on disk: finding them and their rotated siblings, and reading them as they change."""

from __future__ import annotations

import fnmatch
import glob
import os
import re
import stat
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import count, takewhile
from typing import Final, NamedTuple
from zlib import crc32

from cute_logger.common.plain_text import GZIP, NotPlainText, decompress_gzip
from cute_logger.common.units import KiB

from ..platforms.log_files import Writers, flush_file, inode_name
from .growth import Growth

CHECKED_BYTES: Final = 64 * KiB
"""Bytes that identify a file, both at its beginning and before a position."""
DISTINCT_BYTES: Final = KiB
"""Size below which equal content may well be a coincidence."""
DISTINCT_HEADS: Final = DISTINCT_BYTES.bit_length() - 2
"""Number of `head_checksums` that cover DISTINCT_BYTES."""
_DATE: Final = r"[._-]\d{4}-?\d\d-?\d\d(?:[\d._T:-]*\d)?"
_ROTATIONS: Final = [
    re.compile(r"\.(?:gz|xz|zst|bz2|old|\d{1,4})$"),
    re.compile(rf"{_DATE}$"),
    re.compile(rf"(?:{_DATE}|\.\d{{1,3}})(?=\.[a-z]+$)"),
]
"""The parts that rotation adds to a name: app.log.1.gz, app.log-20260131, app-2026-01-31.log."""
_STAMP: Final = re.compile(r"(?=(?:(?<![._-])[._-]+\d|(?<!\d)\d{6})[\d._:TZ-]*(\.[a-z]+|)$)")
"""Each place from which a name has only numbers or a date, and then its extension."""
_LEADING_STAMP: Final = re.compile(r"\d[\d._:TZ-]*[._-]")
_ANY_DATE: Final = re.compile(r"\d{8}|(?<!\d)(?:20\d\d[._-]\d\d|\d\d[._-]\d\d[._-]20\d\d)")


class FileChanged(Exception):
    """A file was renamed or truncated while it was in use: list the files again."""


class Listed(NamedTuple):
    path: str
    name: str
    """The path that the user has asked for: the file's own, a link, or the one before rotation."""
    is_sibling: bool = False
    version: tuple[int, int, int] = (0, 0, 0)


@lru_cache(maxsize=1 << 15)
def origins(name: str) -> frozenset[str]:
    """Return the names that a file may have had before rotation."""
    earlier = {pattern.sub("", name, 1) for pattern in _ROTATIONS} - {name}
    return frozenset(earlier.union(*map(origins, earlier)))


def family(name: str) -> frozenset[str]:
    """Return a file's name and its `origins`. Generations of one log share one of these."""
    return origins(name) | {name}


def are_related(name: str, other: str) -> bool:
    return not family(name).isdisjoint(family(other))


@lru_cache(maxsize=1 << 15)
def namesakes(name: str) -> frozenset[str]:
    """Return the logs whose rotation may have this name, as app.log for app-1.log.gz.

    The name must be that of a gzip file or add a date, since app-2.log may well be another log.
    Unlike `origins`, these prove nothing without equal content.
    """
    plain = name.removesuffix(".gz")
    splits = [
        (plain[: stamp.start()] + extension, plain[stamp.start() :])
        for stamp in _STAMP.finditer(plain)
        for extension in (stamp[1], stamp[1] or ".log")
    ]
    if stamp := _LEADING_STAMP.match(plain):
        splits.append((plain[stamp.end() :], stamp[0]))
    names = {plain, *(log for log, added in splits if plain != name or _ANY_DATE.search(added))}
    return frozenset(names - {name})


def is_distinct_match(size: int, copy: LogFile, original_path: str) -> bool:
    """Return whether `size` equal bytes identify a copy. A few do only together with its name."""
    folder, name = os.path.split(original_path)
    return size >= DISTINCT_BYTES or (copy.folder == folder and name in namesakes(copy.basename))


def head_checksums(data: bytes) -> list[int]:
    """Return the checksums of the first 4, 8, 16, … bytes, up to CHECKED_BYTES."""
    return [crc32(data[: 1 << n]) for n in range(2, min(len(data), CHECKED_BYTES).bit_length())]


def list_files(
    patterns: Sequence[str], known: Collection[str] = ()
) -> tuple[dict[tuple[int, int], Listed], dict[str, str]]:
    """Return the matching files and their siblings by device and inode, and errors by path.

    `known` are paths that were sent before; rotation may have left only their siblings.
    """
    names: dict[str, str] = {}
    gone: dict[str, str] = {}
    errors: dict[str, str] = {}
    for pattern in patterns:
        paths = [pattern]
        if _has_wildcards(pattern):
            paths = sorted(filter(os.path.isfile, glob.glob(pattern, recursive=True)))
            alike = fnmatch.filter(known, pattern)
            gone |= {each: each for each in alike if each.count("/") == pattern.count("/")}
            if not paths:
                errors[pattern] = "no file matches"
        names |= {os.path.realpath(each) if os.path.islink(each) else each: each for each in paths}
    found: dict[tuple[int, int], Listed] = {}
    for path, name in [*names.items(), *_siblings(gone | names)]:
        try:
            if stat.S_ISREG((status := os.stat(path)).st_mode):
                listed = Listed(path, name, path not in names, _version(status))
                found.setdefault((status.st_dev, status.st_ino), listed)
            elif path in names:
                errors[name] = "not a regular file: use 'FOLDER/*.log' for a folder, - for a pipe"
        except OSError as error:
            if path in names:
                errors[name] = str(error.strerror)
    return found, errors


def matches(path: str, pattern: str) -> bool:
    """Return whether `list_files` would find a file at this path by the pattern."""
    return path == pattern or (
        _has_wildcards(pattern) and _parts_match(path.split("/"), pattern.split("/"))
    )


def _parts_match(names: list[str], parts: list[str]) -> bool:
    if not (names and parts):
        return names == parts
    name, part = names[0], parts[0]
    if part == "**" and _parts_match(names, parts[1:] or ["*"]):
        return True
    if (name.startswith(".") and not part.startswith(".")) or not fnmatch.fnmatch(name, part):
        return False
    return _parts_match(names[1:], parts if part == "**" else parts[1:])


def _has_wildcards(pattern: str) -> bool:
    return glob.escape(pattern) != pattern and not os.path.lexists(pattern)


def hidden_by_errors(patterns: Sequence[str]) -> list[str]:
    """Return a warning for each folder or link that may hide matches from `list_files`."""
    warnings = set()
    for parts in (each.split("/") for each in patterns if _has_wildcards(each)):
        for depth in range(2, len(parts) + 1):
            below = "".join(parts[depth : depth + 1])
            is_searched = glob.escape(below) != below or parts[depth - 1] == "**"
            for path in glob.iglob("/".join(parts[:depth]), recursive=True):
                try:
                    os.stat(f"{path}/." if below else path)
                    if is_searched:
                        os.scandir(path).close()
                except FileNotFoundError, NotADirectoryError:
                    pass
                except OSError as error:
                    warnings.add(f"{path.rstrip('/')} is skipped: {error.strerror}")
    return sorted(warnings)


def _siblings(names: dict[str, str]) -> Iterator[tuple[str, str]]:
    for folder in sorted({path.rpartition("/")[0] for path in names}):
        with suppress(OSError):
            for entry in os.listdir(f"{folder}/"):
                for origin in origins(entry):
                    if name := names.get(f"{folder}/{origin}"):
                        yield f"{folder}/{entry}", name


def _version(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


class LogFile:
    """One inode. Offsets count uncompressed bytes. Methods raise OSError and FileChanged."""

    def __init__(self, key: tuple[int, int], listed: Listed, *, keeps_open: bool = False) -> None:
        """With `keeps_open`, the file remains readable after it is moved or deleted."""
        self.key, self.listed = key, listed
        self.is_listed = True
        self.is_deleted = False
        self.is_gzip = False
        self.inode = ""
        """The inode's number, and its generation if the file system tells reused inodes apart."""
        self.damage: NotPlainText | None = None
        """The reason why the gzip data ended early."""
        self.version = (-1, 0, 0)
        self.growth = Growth()
        self.descriptor: int | None = None
        if keeps_open:
            self.keep_open()
        self._changed_at = self._writer_seen_at = float("-inf")
        self._is_settled = False
        self._checksums: dict[int, int | None] = {}
        self._heads: list[int] | None = None
        self._length: int | None = None
        self._pieces: Iterator[bytes] | None = None
        self._buffer, self._buffer_end = b"", 0

    def keep_open(self) -> None:
        self.descriptor = os.open(self.listed.path, os.O_RDONLY | os.O_NONBLOCK)

    def close(self) -> None:
        if self.descriptor is not None:
            os.close(self.descriptor)
            self.descriptor = None

    @property
    def folder(self) -> str:
        return os.path.dirname(self.listed.path)

    @property
    def basename(self) -> str:
        return self.listed.path.rpartition("/")[2]

    @property
    def written_at(self) -> float:
        return self.version[1] / 1e9

    @property
    def watched_s(self) -> float:
        """Time for which this process has seen neither a write nor a rename."""
        return time.monotonic() - self._changed_at

    @property
    def idle_s(self) -> float:
        return max(time.time() - self.written_at, self.watched_s)

    @property
    def untouched_s(self) -> float:
        """Time since the inode changed. Unlike `idle_s`, it is not inherited by a copy."""
        return max(time.time() - self.version[2] / 1e9, self.watched_s)

    @contextmanager
    def _opened(self) -> Iterator[tuple[int, os.stat_result]]:
        try:
            descriptor = self.descriptor or os.open(self.listed.path, os.O_RDONLY | os.O_NONBLOCK)
        except FileNotFoundError:
            raise FileChanged from None
        try:
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) != self.key:
                if descriptor == self.descriptor:  # renamed between the listing and the opening
                    self.descriptor = None
                raise FileChanged
            yield descriptor, status
        finally:
            if descriptor != self.descriptor:
                os.close(descriptor)

    def is_unchanged(self) -> bool:
        """Return whether the file is as it was at the last `refresh`."""
        with self._opened() as (_, status):
            return self.version == _version(status)

    def refresh(self) -> None:
        """Forget what is known of the content, if that may have changed."""
        with self._opened() as (descriptor, status):
            self.is_deleted = not status.st_nlink
            if self.version != _version(status):
                self.version, self._changed_at = _version(status), time.monotonic()
            elif self._is_settled:
                return
            # Two writes within one tick of the file system's clock have the same time.
            self._is_settled = abs(time.time() - status.st_ctime) > 0.1
            self.is_gzip = os.pread(descriptor, len(GZIP), 0) == GZIP
            self.inode = inode_name(descriptor, status)
        self._checksums, self._heads, self._length, self.damage = {}, None, None, None
        self.drop_buffer()

    def sync(self) -> None:
        """Flush the file to its disk if possible, so that a power cut takes no line that was sent.

        A file that has lost the bytes before its position would pass for a new one.
        """
        with self._opened() as (descriptor, _), suppress(OSError):
            flush_file(descriptor)

    def read(self, start: int, size: int) -> bytes:
        """Return `size` bytes from `start` on; fewer at the end of the file."""
        if not self.is_gzip:
            return self._read_raw(start, size)
        if self._pieces is None or start < self._buffer_end - len(self._buffer):
            chunks = (self._read_raw(at, CHECKED_BYTES) for at in count(0, CHECKED_BYTES))
            self._pieces = decompress_gzip(takewhile(bool, chunks))
            self._buffer, self._buffer_end = b"", 0
        try:
            while True:
                self._buffer = self._buffer[max(0, start + len(self._buffer) - self._buffer_end) :]
                if self._buffer_end >= start + size or (piece := next(self._pieces, None)) is None:
                    break
                self._buffer += piece
                self._buffer_end += len(piece)
        except NotPlainText as error:
            self.damage = error
        except OSError, FileChanged:
            self.drop_buffer()
            raise
        return self._buffer[:size]

    def _read_raw(self, start: int, size: int) -> bytes:
        with self._opened() as (descriptor, _):
            return os.pread(descriptor, size, start)

    def drop_buffer(self) -> None:
        self._pieces, self._buffer = None, b""

    def length(self) -> int:
        if not self.is_gzip:
            return self.version[0]
        if self._length is None:
            self.read(sys.maxsize, 0)
            self._length = self._buffer_end
            self.drop_buffer()
        return self._length

    def heads(self) -> list[int]:
        if self._heads is None:
            self._heads = head_checksums(self.read(0, CHECKED_BYTES))
            self.drop_buffer()
        return self._heads

    def checksum(self, offset: int) -> int | None:
        """Return the checksum of the bytes just before `offset`; None if the file is shorter."""
        if offset not in self._checksums:
            size = min(offset, CHECKED_BYTES)
            data = self.read(offset - size, size)
            self._checksums[offset] = crc32(data) if len(data) == size else None
            self.drop_buffer()
        return self._checksums[offset]

    def is_prefix_of(self, other: LogFile) -> bool:
        if self.heads() != other.heads()[: len(self.heads())] or not (end := self.length()):
            return False
        return self.checksum(end) == other.checksum(end)

    def has_writer(self, writers: Writers) -> bool:
        """Return whether a process that this one may inspect has the file open for writing."""
        if time.monotonic() < self._writer_seen_at + 5:
            return True
        with self._opened() as (descriptor, _), suppress(OSError):
            if writers.has_file(descriptor):
                self._writer_seen_at = time.monotonic()
                return True
        return False
