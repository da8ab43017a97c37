"""The commits at a location: for each partition, a numbered chain of small JSON files.

    stream=NAME/date=DAY/PARTITION-GENERATION-OFFSET.parquet   what readers see
    _history/commits/NAME/PARTITION/THOUSANDS/NUMBER.json      created once, never changed
    _history/commits/NAME/PARTITION/head.json                  a copy of a recent commit
    _history/staged/NAME/PARTITION/NUMBER-TOKEN-POSITION       files that readers do not see yet
    _history/expired/NAME/PARTITION/NUMBER-TIME                empty: an `Expiry`
    _history/partitions/HASH/PARTITION                         a `Marker`; HASH is that of NAME

A run stages its files, creates the next commit, and then publishes the files by moving them. Only
one run can create a commit, so readers see no record twice. Any run can publish, and does so before
it adds a commit, so a run may be killed at any step. Every method blocks.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from tempfile import TemporaryFile
from typing import IO, NamedTuple

import msgspec
import xxhash

from cute_logger.common.moments import looks_like_seconds
from cute_logger.common.partitions import stored_partition
from cute_logger.storage.errors import StorageError

from ..backup.location import BackupLocation, BrokenDownload, UnreadableFile, read_ahead

COMMITS = "_history/commits"
STAGED = "_history/staged"
EXPIRED = "_history/expired"
MARKERS = "_history/partitions"
FORMAT = 1
BUNDLE_COMMITS = 32
_BUNDLE_FILES_MAX = 128
_CHECKSUM_FIELD = b',"self_checksum":'
_EXPIRY_NAME = re.compile(r"/([0-9]+)-([0-9]+)\Z")
_FILE_NAME = re.compile(r"/([0-9]+)-([0-9]+)-([0-9]{20})\.parquet\Z")


class HistoryError(StorageError):
    """A stream's history cannot be read or continued; the message says why."""


class MissingFile(HistoryError):
    """A committed file is not at the location; it may have expired."""


class DataFile(msgspec.Struct, frozen=True):
    name: str
    records: int
    size: int
    checksum: str
    min_timestamp: int
    max_timestamp: int

    @property
    def is_overflow(self) -> bool:
        """True if the file is in the folder of 1970-01-01, and has records of later days."""
        return "/date=1970-01-01/" in self.name and self.max_timestamp >= 86_400_000

    @property
    def has_seconds(self) -> bool:
        """True if a producer seems to have set timestamps in seconds instead of milliseconds."""
        return looks_like_seconds(self.min_timestamp) or looks_like_seconds(self.max_timestamp)


class LastRecord(msgspec.Struct, frozen=True):
    """The last record that was copied, by which the stream is recognized."""

    offset: int
    index: int
    digest: str


class RunningMaximum(msgspec.Struct, frozen=True):
    """The newest timestamp in a series of commits, by which a reader bisects for a time."""

    first: int
    """Number of the first commit of the series."""
    timestamp: int


class Commit(msgspec.Struct, frozen=True):
    """The files with the records of the offsets `[start, end)`.

    A commit starts at its predecessor's end, except that the first of a generation starts where the
    stream differs from the previous generation.
    """

    format: int
    number: int
    token: str
    """A random id."""
    generation: int
    stream_id: str | None
    start: int
    end: int
    last: LastRecord | None = None
    copied_at: int = 0
    files: Sequence[DataFile] = ()
    gaps: Sequence[tuple[int, int]] = ()
    """Ranges of offsets, with exclusive ends, that were removed before they were copied."""
    # The commits of releases before 0.7.0 lack the following fields.
    newest: RunningMaximum | None = None
    bundled: Sequence[Commit] = ()
    """In every `BUNDLE_COMMITS`th commit, copies of those since the last such one, unless they are
    large. They halve the requests of a replay.
    """
    indexes: Mapping[str, str] | None = None
    """The sources of the stream's secondary indexes by name, for filters after its deletion."""
    was_compacted: bool = False
    """True if the stream had compaction at this or an earlier commit."""
    late_at: int | None = None
    """The start of the newest commit, up to this one, from which compaction may have dropped a
    tombstone before it was copied. Releases before 0.18.0 record only the first such commit.
    """

    @property
    def has_holes(self) -> bool:
        """True if compaction removed some of its records before they were copied."""
        copied = sum(file.records for file in self.files)
        return copied + sum(high - low for low, high in self.gaps) < self.end - self.start

    def aging_from(self, file: DataFile) -> int:
        """Return the time from which a file's age counts: its newest timestamp, or its copy if the
        timestamps are in seconds.
        """
        return max(file.max_timestamp, self.copied_at if file.has_seconds else 0)

    def running_maximum(self, previous: Commit | None) -> RunningMaximum:
        """Return the value of `newest` for this commit as the successor of `previous`."""
        times = [file.max_timestamp for file in self.files]
        own = max([*times, self.copied_at if self.gaps else 0])
        if previous is None or previous.newest is None or previous.generation != self.generation:
            return RunningMaximum(self.number, own)
        if previous.newest.timestamp > self.copied_at:  # it would hide all later times
            return RunningMaximum(self.number, own)
        return RunningMaximum(previous.newest.first, max(previous.newest.timestamp, own))


class Expiry(NamedTuple):
    """A run of `cute history expire`, recorded before it removed anything."""

    through: int
    """Number of the newest commit that it saw."""
    before: int
    """Time in ms; it removed the files that have only earlier records."""

    def covers(self, commit: Commit, file: DataFile) -> bool:
        return commit.number <= self.through and commit.aging_from(file) < self.before


class Marker(msgspec.Struct, frozen=True):
    """A partition's recent commit, noted outside its folders so that their loss is noticed."""

    stream: str
    partition: int
    number: int = 0
    end: int = 0
    complete_at: int = 0
    """For a compacted stream, the time in ms at which a run last found nothing more to copy."""


@dataclass(frozen=True)
class Catalog:
    """The commits of one partition."""

    location: BackupLocation
    stream: str
    partition: int

    @property
    def name(self) -> str:
        """The partition's name in the cluster."""
        return stored_partition(self.stream, self.partition)

    def _path(self, root: str, name: str = "") -> str:
        return f"{root}/{self.stream}/{self.partition}/{name}".rstrip("/")

    def _commit_path(self, number: int) -> str:
        return self._path(COMMITS, f"{number // 1000}/{number}.json")

    def staged_path(self, commit: Commit, position: int) -> str:
        return self._path(STAGED, f"{commit.number}-{commit.token}-{position}")

    def _read_commit(self, path: str, number: int | None = None) -> Commit | None:
        try:
            commit = msgspec.json.decode(_checked(self.location.read(path)), type=Commit)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, ValueError) as error:
            raise HistoryError(f"{path} is damaged: {error}") from error
        if commit.format != FORMAT:
            raise HistoryError(f"{path}: expected format {FORMAT}, got {commit.format}: upgrade")
        # The commits of 0.5.0 have no checksum.
        ends = [commit.start, *(end for _, end in commit.gaps)]
        if commit.files:
            ends.append(commit.last.offset + 1 if commit.last else commit.end)
        if commit.end != max(ends) or number not in (None, commit.number):
            raise HistoryError(f"{path} is damaged: its numbers contradict each other")
        return commit

    def commit(self, number: int) -> Commit | None:
        return self._read_commit(self._commit_path(number), number)

    def head(self, *, repairs: bool = False) -> Commit | None:
        """Return the newest commit, usually with three requests.

        `head.json` only says where to look, unless the commit that it copies is lost or damaged.
        With `repairs`, that commit is then written again.
        """
        head = spare = None
        with suppress(HistoryError):
            if spare := self._read_commit(self._path(COMMITS, "head.json")):
                head = self.commit(spare.number)
        if head is None:
            others = [n for n in self.commit_numbers() if not spare or n != spare.number]
            head = self.commit(others[-1]) if others else None
            if spare and (not head or (head.number < spare.number and head.token != spare.token)):
                head = spare
                if repairs:
                    self.location.write(self._commit_path(head.number), _with_checksum(head))
        while head and (newer := self.commit(head.number + 1)):
            head = newer
        return head

    def commit_reaching(self, head: Commit, end: int) -> Commit:
        """Return the first commit of the head's generation that reaches offset `end`."""

        def reaches(number: int) -> bool:
            with suppress(HistoryError):  # a later commit serves as well
                if commit := self.commit(number):
                    return commit.generation == head.generation and commit.end >= end
            return False

        if head.start < end:
            return head
        return self.commit(bisect_left(range(head.number), True, 1, key=reaches)) or head

    def commit_numbers(self) -> list[int]:
        """List the numbers of all commits, ascending."""
        names = (path.rpartition("/")[2] for path in self.location.files(self._path(COMMITS)))
        return sorted(int(stem) for name in names if (stem := name.removesuffix(".json")).isdigit())

    def generation_commits(self, head: Commit, start: int) -> list[Commit]:
        """Return the commits with the current generation's offsets from `start` on, ascending.

        Those of earlier generations are cut off where the next generation starts.
        """
        self.publish()  # a concurrent run may have committed them
        found = [head]
        while found[-1].start > start and (commit := self.commit(found[-1].number - 1)):
            end = min(commit.end, found[-1].start)
            found.append(msgspec.structs.replace(commit, start=min(commit.start, end), end=end))
        return [each for each in reversed(found) if each.end > max(start, each.start)]

    def data_files(self) -> dict[str, int]:
        """List the partition's published files with their sizes."""
        return {
            path: stored.size
            for path, stored in self.location.files(f"stream={self.stream}").items()
            if _partition_of(path) == self.partition
        }

    def staged_files(self) -> list[str]:
        return [*self.location.files(self._path(STAGED))]

    def expiries(self) -> list[Expiry]:
        """List the recorded expiries. Call it after finding a file missing, not before."""
        names = map(_EXPIRY_NAME.search, self.location.files(self._path(EXPIRED)))
        return [Expiry(int(name[1]), int(name[2])) for name in names if name]

    def is_expired(self, commit: Commit, file: DataFile) -> bool:
        """Return whether a missing file has expired; otherwise it is lost."""
        return any(each.covers(commit, file) for each in self.expiries())

    def record_expiry(self, expiry: Expiry) -> None:
        """Record an expiry. The previous record stays, for readers that are listing them now."""
        earlier = sorted(self.expiries())
        self.location.write(self._path(EXPIRED, f"{expiry.through}-{expiry.before}"), b"")
        for each in earlier[:-1]:
            if each.before <= earlier[-1].before:
                self.location.remove(self._path(EXPIRED, f"{each.through}-{each.before}"))

    @property
    def marker_path(self) -> str:
        return f"{_marker_folder(self.stream)}/{self.partition}"

    def marker(self) -> Marker:
        """Return the marker, or one with number 0. A head that is read later is at least as new."""
        return _read_marker(self.location, self.marker_path) or Marker(self.stream, self.partition)

    def write_marker(self, head: Commit, complete_at: int = 0) -> None:
        marker = Marker(self.stream, self.partition, head.number, head.end, complete_at)
        self.location.write(self.marker_path, _with_checksum(marker))

    def is_late(self, head: Commit, config: Mapping[str, int | str | bool]) -> bool:
        """Return whether a stream with these settings may have dropped a tombstone after `head`."""
        age_ms = time.time() * 1000 - max(head.copied_at, self.marker().complete_at)
        return 0 <= int(config.get("delete.retention.ms", -1)) < age_ms

    def check_head(self, noted: int, group: str) -> None:
        """Raise HistoryError if the commits end before the files do, or before number `noted`."""
        files, head = self.data_files(), self.head()  # a file is committed before it is published
        end = (self.partition, head.generation, head.end) if head else (self.partition, 1, 0)
        if stray := [path for path in files if _parse_data_path(path) >= end]:
            raise HistoryError(
                "the location has its files but not its commits: restore _history/,"
                f" which lacks {min(stray)}"
            )
        if noted > (head.number if head else 0):
            raise self.lacks_commit(noted, group)

    def lacks_commit(self, number: int, group: str) -> HistoryError:
        return HistoryError(
            f"the location lacks commit {number} of {self.name}, which an earlier run made: mount"
            f" or restore it. To continue without what it lost, run `cute group rm {group}`"
        )

    def with_summaries(self, commit: Commit, previous: Commit | None) -> Commit:
        """Return a new commit with its fields `newest` and `bundled`."""
        commit = msgspec.structs.replace(commit, newest=commit.running_maximum(previous))
        if not commit.number % BUNDLE_COMMITS:
            numbers = range(commit.number - BUNDLE_COMMITS + 1, commit.number)
            # Without the bundle, a reader requests each commit.
            with suppress(HistoryError, UnreadableFile, BrokenDownload):
                earlier = [*filter(None, read_ahead(self.commit, numbers, lambda _: 0))]
                if sum(len(each.files) for each in earlier) <= _BUNDLE_FILES_MAX:
                    return msgspec.structs.replace(commit, bundled=earlier)
        return commit

    def append(self, commit: Commit, contents: Sequence[IO[bytes]]) -> bool:
        """Commit and publish files; return False if another run has committed first."""
        self.publish()
        for position, content in enumerate(contents):
            self.location.upload(self.staged_path(commit, position), content)
        data = _with_checksum(commit)
        with suppress(FileExistsError):  # also if a retried request meets its first attempt
            self.location.create(self._commit_path(commit.number), data)
        is_ours = (
            winner := self.commit(commit.number)
        ) is not None and winner.token == commit.token
        self.publish()
        if is_ours:
            self.location.write(self._path(COMMITS, "head.json"), data)
        return is_ours

    def publish(self) -> None:
        """Publish the staged files of commits, and remove those that lost to another run's."""
        by_number: dict[str, set[str]] = {}
        for path in self.staged_files():
            by_number.setdefault(path.rpartition("/")[2].partition("-")[0], set()).add(path)
        for number, paths in by_number.items():
            if not number.isdigit() or (commit := self.commit(int(number))) is None:
                continue  # its run may be about to commit
            targets = {self.staged_path(commit, at): f.name for at, f in enumerate(commit.files)}
            for path in sorted(paths):
                with suppress(FileNotFoundError):  # another run was faster
                    if path in targets:
                        self.location.move(path, targets[path])
                    else:
                        self.location.remove(path)

    def download(self, file: DataFile) -> IO[bytes]:
        """Return a temporary copy of a published file. Raises MissingFile, HistoryError."""
        copy = TemporaryFile()  # noqa: SIM115  # the caller closes it
        try:
            self.download_to(file, copy)
        except BaseException:
            copy.close()
            raise
        return copy

    def download_to(self, file: DataFile, copy: IO[bytes]) -> None:
        """Write a published file to the empty `copy`. Raises MissingFile, HistoryError."""
        digest = xxhash.xxh3_128()
        try:
            for part in self.location.parts(file.name, file.size):
                copy.write(part)
                digest.update(part)
                del part  # before the next one is read
        except FileNotFoundError:
            raise MissingFile(f"{file.name} is missing") from None
        copy.flush()  # a full disk must fail here, not in the file's reader
        if digest.hexdigest() != file.checksum:
            raise HistoryError(f"{file.name} is damaged: checksum mismatch")


def _with_checksum(value: Commit | Marker) -> bytes:
    """Encode as JSON whose last field is the checksum of the bytes before it."""
    body = msgspec.json.encode(value)[:-1]
    return b'%s%s"%016x"}' % (body, _CHECKSUM_FIELD, xxhash.xxh3_64_intdigest(body))


def _checked(data: bytes) -> bytes:
    """Return `data`. Raises ValueError if it has a checksum that does not match."""
    body, field, rest = data.rpartition(_CHECKSUM_FIELD)
    if field and not rest.startswith(b'"%016x"' % xxhash.xxh3_64_intdigest(body)):
        raise ValueError("checksum mismatch")
    return data


def _marker_folder(stream: str) -> str:
    return f"{MARKERS}/{xxhash.xxh3_64_hexdigest(stream.encode())}"


def _read_marker(location: BackupLocation, path: str) -> Marker | None:
    """Return None for a missing or damaged marker, which the next copy writes again."""
    with suppress(FileNotFoundError, UnreadableFile, msgspec.DecodeError, ValueError):
        return msgspec.json.decode(_checked(location.read(path)), type=Marker)
    return None


def _parse_data_path(path: str) -> tuple[int, ...]:
    """Return the partition, generation and offset in a file's name; zeros for a foreign name."""
    named = _FILE_NAME.search(path)
    return tuple(map(int, named.groups())) if named else (0, 0, 0)


def _partition_of(path: str) -> int | None:
    """Return None for a file that engines do not read."""
    return _parse_data_path(path)[0] if path.endswith(".parquet") else None


def file_checksum(file: IO[bytes]) -> str:
    file.seek(0)
    digest = xxhash.xxh3_128()
    while part := file.read(1 << 20):
        digest.update(part)
    return digest.hexdigest()


def catalogs_in(location: BackupLocation, root: str, stream: str = "") -> Iterator[Catalog]:
    """Yield the partitions, of one stream or all, that have files in `COMMITS` or `STAGED`.

    With `COMMITS`, the partitions that have lost all their commits or files are included.
    """
    paths = (path.split("/") for path in location.files(f"{root}/{stream}".rstrip("/")))
    found = {(each[2], int(each[3])) for each in paths if len(each) > 4 and each[3].isdigit()}
    if root == COMMITS:
        for folder in [f"stream={stream}"] if stream else location.top_level_names():
            if (name := folder.removeprefix("stream=")) != folder:
                numbers = map(_partition_of, location.files(folder))
                found |= {(name, number) for number in numbers if number is not None}
        marked = location.files(_marker_folder(stream) if stream else MARKERS).keys()
        lost = marked - {Catalog(location, *each).marker_path for each in found}
        markers = read_ahead(lambda path: _read_marker(location, path), lost, lambda _: 0)
        found |= {(each.stream, each.partition) for each in markers if each}
    return (Catalog(location, *each) for each in sorted(found))


def check_exclusive_writes(location: BackupLocation) -> None:
    """Raise StorageError if the location would let two runs create the same commit."""
    for _ in range(2):
        try:
            location.create("_history/format", b"%d\n" % FORMAT)
        except FileExistsError:
            return
    raise StorageError(
        f"{location.url} ignores conditional writes (If-None-Match), which history requires:"
        " upgrade the server and s3fs"
    )
