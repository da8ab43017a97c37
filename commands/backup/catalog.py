"""The catalog of a backup location: its backups, and the files that each needs.

    backups/TIME.CLUSTER_ID.INDEX.HISTORY.NUMBER.ENTRY.DIGEST    one backup: a `Backup` as JSON
    CLUSTER_ID/checkpoints/INDEX.DIGEST                          the state at that index
    CLUSTER_ID/segments/STREAM/SEGMENT.START.END.DIGEST          a segment's bytes [START, END)
    CLUSTER_ID/damaged/NAME                                      empty: a reader found NAME damaged

The digest at the end of each name is the XXH3-128 of the file: one that was torn, changed or
mixed up is noticed before any of it is used. Segments only grow, so a backup names the pieces that
earlier ones have sent, and adds what is new. It exists once its manifest, written last, does.

HISTORY, NUMBER and ENTRY are the backup's `Lineage`. The names of backups made before 0.5.0 lack
them.

Several clusters may keep theirs in one location. They share no file, and none removes another's.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache, partial
from itertools import chain, pairwise
from operator import attrgetter
from typing import Annotated, NamedTuple

import msgspec
import xxhash
from msgspec import Meta

from cute_logger.common.moments import to_ms
from cute_logger.replication.state.envelope import unwrap
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import BadCheckpoint
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.segment_reference import is_reference, resolve_batches, source_of
from cute_logger.storage.errors import Damaged, StorageError
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.numbers import Number
from cute_logger.storage.segments.names import SegmentName, parse_stem, stem

from .batches import batches_in
from .location import (
    IN_FLIGHT_MAX,
    PART_BYTES,
    BackupLocation,
    BrokenDownload,
    UnreachableLocation,
    UnreadableFile,
    read_ahead,
)
from .states import BackupState, decode_state
from .states import BadBackup as BadBackup
from .states import NewerBackup as NewerBackup

_NAME = re.compile(r"(.+)\.([0-9a-f]{32})", re.ASCII)
_MANIFEST = re.compile(
    r"backups/(?P<time>[0-9T]{15}\.[0-9]{3})Z\.(?P<owner>[0-9a-zA-Z_-]+)\.(?P<index>[0-9]{20})\."
    r"(?:(?P<history>[0-9]{1,9})\.(?P<number>[0-9]{1,12})\.(?P<entry>[0-9a-f]{16}|0)\.)?",
    re.ASCII,
)
_PIECE = re.compile(r"(?:.*/)?segments/([0-9]{10})/([0-9-]{20,40})\.([0-9]+)\.([0-9]+)", re.ASCII)
_WRONG_DIGEST = "is damaged: its checksum does not match"
UNUSED_S = 86_400.0
"""Age up to which a file that no backup names may belong to one that is being made."""


class Backup(msgspec.Struct, forbid_unknown_fields=True):
    format: Annotated[int, Meta(ge=1, le=1)]
    cluster_id: Annotated[str, Meta(pattern=r"^[0-9a-zA-Z_-]{1,64}$")]
    index: Number
    timestamp: Number
    """Time before which everything acknowledged is in the backup, ms since the Unix epoch."""
    checkpoint: str
    pieces: list[str]
    """File names of its pieces of segments."""
    streams: dict[str, Number]
    """Count of records by stream."""
    bytes: Number
    """The size of all its files."""

    @property
    def label(self) -> str:
        return f"backups/{time_text(self.timestamp)}.{self.cluster_id}.{self.index:020d}"


class Lineage(NamedTuple):
    """A backup's relation to the cluster's other backups at its location."""

    history: int
    """Count of rollbacks before it. Raft indexes are comparable only within one history."""
    number: int
    """Its position among the backups, from 1."""
    entry: bytes | None
    """The `entry_digest` of its last Raft entry; None if the node had dropped that."""


class BackupFile(NamedTuple):
    """A backup, as its manifest's name describes it. A cluster's backups sort oldest first."""

    history: int
    raft_index: int
    timestamp: int
    """The backup's time in ms; that of a later backup if a wrong clock has dated it."""
    number: int
    """The number in its `Lineage`; 0 if the name has none."""
    name: str
    entry: bytes | None

    @classmethod
    def parse(cls, name: str) -> BackupFile | None:
        if not (_NAME.fullmatch(name) and (match := _MANIFEST.match(name))):
            return None
        try:
            moment = datetime.strptime(match["time"], "%Y%m%dT%H%M%S.%f").replace(tzinfo=UTC)
        except ValueError:
            return None
        history, number = int(match["history"] or 0), int(match["number"] or 0)
        entry = None if match["entry"] in (None, "0") else bytes.fromhex(match["entry"])
        return cls(history, int(match["index"]), to_ms(moment), number, name, entry)


class SegmentPiece(NamedTuple):
    """A range of a segment's bytes, as its file's name describes it."""

    stream: int
    segment: SegmentName
    start: int
    end: int

    @classmethod
    def parse(cls, name: str) -> SegmentPiece | None:
        """Parse a `label`, with or without a trailing digest."""
        match = _PIECE.match(name)
        segment = parse_stem(match[2]) if match is not None else None
        if match is None or segment is None:
            return None
        return cls(int(match[1]), segment, int(match[3]), int(match[4]))

    @property
    def size(self) -> int:
        return self.end - self.start

    def label(self, cluster_id: str) -> str:
        folder = f"{cluster_id}/segments/{self.stream:010d}"
        return f"{folder}/{stem(*self.segment)}.{self.start}.{self.end}"


def time_text(timestamp_ms: int) -> str:
    """Format a time as in backup names; `--until` accepts this format too."""
    moment = datetime.fromtimestamp(timestamp_ms // 1000, UTC)
    return f"{moment:%Y%m%dT%H%M%S}.{timestamp_ms % 1000:03d}Z"


def digest(data: bytes) -> str:
    return xxhash.xxh3_128_hexdigest(data)


def read_checked(location: BackupLocation, name: str) -> bytes:
    """Return the bytes of a file. Raises BadBackup if they are not what was written.

    A damaged or unreadable file is marked, so that the next backup writes it again. A download
    that breaks off raises BrokenDownload instead, and marks nothing.
    """
    try:
        data = location.read(name)
    except FileNotFoundError:
        raise BadBackup(f"{location.url}/{name} is missing") from None
    except UnreadableFile as error:
        fault = f"cannot be read: {error}"
        if error.is_transient:
            fault += " (the server may be at fault, so try again first)"
    else:
        if has_digest(name, data):
            return data
        fault = _WRONG_DIGEST
    raise _mark_damaged(location, name, fault)


def _read_in_parts(location: BackupLocation, name: str) -> Iterator[bytes]:
    """Like `read_checked`, for a large file. It is known to be intact only at its end."""
    hasher = xxhash.xxh3_128()
    size = 0
    try:
        for part in location.parts(name, PART_BYTES):
            hasher.update(part)
            size += len(part)
            yield part
    except BrokenDownload:
        raise
    except OSError, UnreachableLocation:
        # Only a plain read distinguishes a faulty file from a faulty location.
        rest = read_checked(location, name)[size:]
        hasher.update(rest)
        yield rest
    if not name.endswith(f".{hasher.hexdigest()}"):
        raise _mark_damaged(location, name, _WRONG_DIGEST)


def check_file(location: BackupLocation, name: str) -> None:
    """Raise as `read_checked` does, without holding the file in memory."""
    for _ in _read_in_parts(location, name):
        pass


def _mark_damaged(location: BackupLocation, name: str, fault: str) -> BadBackup:
    """Mark a file as damaged, and return the error to raise."""
    if not name.startswith("backups/"):
        with suppress(StorageError, OSError):  # a reader may lack the right to write
            location.write(damage_marker_name(name), b"")
    return BadBackup(f"{location.url}/{name} {fault}")


def has_digest(name: str, data: bytes) -> bool:
    """Return whether `name` ends in the digest of `data`."""
    return name.endswith(f".{digest(data)}")


def is_complete(name: str) -> bool:
    """Return whether `name` ends in a digest, unlike the leftover of an interrupted write."""
    return _NAME.fullmatch(name) is not None


def damage_marker_name(name: str) -> str:
    """Return the name of the file which says that a checkpoint or piece was found damaged."""
    cluster_id, _, rest = name.removeprefix("archive/").partition("/")
    return f"{cluster_id}/damaged/{rest.replace('/', '_')}"


def with_links_resolved(
    location: BackupLocation, backup: Backup, batches: Iterable[Batch]
) -> Iterator[Batch]:
    """Yield the batches, replacing each link with its staged batches. Raises StorageError."""
    for batch in batches:
        if not is_reference(batch):
            yield batch
            continue
        side, start = source_of(batch)
        pieces = sorted(
            (piece, name) for name in backup.pieces if (piece := SegmentPiece.parse(name))
        )
        names = [name for piece, name in pieces if piece[:2] == (side, SegmentName(start, 0))]
        parts = (batches_in(read_checked(location, name)) for name in names)
        yield from resolve_batches(batch, chain.from_iterable(parts))


def write_with_digest(location: BackupLocation, label: str, data: bytes) -> str:
    """Write a file under `label` and its digest; return that name."""
    name = f"{label}.{digest(data)}"
    location.write(name, data)
    return name


def owner_of(name: str) -> str | None:
    """Return the id of the cluster whose backup the file `name` is, if it is one."""
    match = _MANIFEST.match(name)
    return match["owner"] if match is not None else None


def backups_in(location: BackupLocation, *cluster_ids: str) -> list[BackupFile]:
    """Return all backups, or those clusters', the oldest first.

    One cluster's backups are in the order of their histories and Raft indexes, whatever any clock
    said. Those of different clusters are interleaved by time.
    """
    by_owner = defaultdict[str | None, list[BackupFile]](list)
    for name in sorted(location.files("backups")):
        if (file := BackupFile.parse(name)) and (not cluster_ids or owner_of(name) in cluster_ids):
            by_owner[owner_of(name)].append(file)
    found = list[BackupFile]()
    for by_time in by_owner.values():
        found += _with_ordered_times(sorted(_with_histories(location, by_time)))
    return sorted(found, key=attrgetter("timestamp"))


def _with_ordered_times(files: list[BackupFile]) -> list[BackupFile]:
    """Give each backup that a wrong clock has dated the time of the next correct one.

    The correct times are the longest ascending subsequence that ends with the newest backup.
    """
    ends, ranks = list[int](), list[int]()
    for file in files:
        ranks.append(rank := bisect_right(ends, file.timestamp))
        ends[rank : rank + 1] = [file.timestamp]
    wanted, timestamp, dated = ranks[-1], files[-1].timestamp, []
    for file, rank in zip(reversed(files), reversed(ranks), strict=True):
        if rank == wanted:
            wanted, timestamp = rank - 1, file.timestamp
        dated.append(file._replace(timestamp=timestamp))
    return dated[::-1]


def _with_histories(location: BackupLocation, by_time: list[BackupFile]) -> Iterator[BackupFile]:
    """Yield a cluster's backups, and work out the history of those without a `Lineage`.

    Their time is that of the backup machine. If one follows a backup with a higher index, that
    clock was ahead or the cluster was rolled back; the cluster's own times tell which.
    """
    last: BackupFile | None = None
    for file in by_time:
        if last is not None and not file.number:
            is_lower = file.raft_index < last.raft_index
            if (is_lower or last.number) and not _has_later_append(location, file.name, last.name):
                yield file
                continue
            file = file._replace(history=last.history + is_lower)
        yield file
        last = file


def _has_later_append(location: BackupLocation, name: str, other: str) -> bool:
    try:
        return _last_append_ms(location, name) > _last_append_ms(location, other)
    except BadBackup:
        return False


@lru_cache(maxsize=256)
def _last_append_ms(location: BackupLocation, name: str) -> int:
    with closing(load_known_state(location, load_manifest(location, name))) as state:
        return last_append_ms(state.machine)


def last_append_ms(machine: StateMachine) -> int:
    """Return the cluster's time of the newest append; 0 without one."""
    return max((stream.last_timestamp or 0 for stream in machine.streams.values()), default=0)


def first_after_rollbacks(backups: Iterable[BackupFile]) -> list[str]:
    """Return the manifests that follow a backup of an earlier history."""
    histories, found = dict[str | None, int](), []
    for file in backups:
        if histories.setdefault(owner_of(file.name), file.history) != file.history:
            histories[owner_of(file.name)] = file.history
            found.append(file.name)
    return found


def manifest_names(location: BackupLocation, *cluster_ids: str) -> list[str]:
    """Return the manifests of all backups, or of those clusters', the oldest first."""
    return [each.name for each in backups_in(location, *cluster_ids)]


def load_manifest(location: BackupLocation, name: str) -> Backup:
    """Read a backup's manifest. Raises BadBackup."""
    try:
        backup = msgspec.json.decode(read_checked(location, name), type=Backup)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadBackup(
            f"{location.url}/{name} is not a valid backup for this version: {error}"
        ) from error
    if not name.startswith(backup.label):
        raise BadBackup(f"{location.url}/{name} belongs to another backup, {backup.label}")
    return backup


def save_manifest(location: BackupLocation, backup: Backup, lineage: Lineage | None = None) -> str:
    """Write a backup's manifest, and return its name."""
    label = backup.label
    if lineage is not None:
        label += f".{lineage.history}.{lineage.number}.{(lineage.entry or b'').hex() or 0}"
    return write_with_digest(location, label, msgspec.json.encode(backup))


def prune(
    location: BackupLocation,
    cluster_ids: Sequence[str],
    keep_ms: int,
    now_ms: int,
    warn: Callable[[str], None] = lambda _: None,
) -> list[str]:
    """Remove the clusters' backups that are not needed to go back `keep_ms`, and unused files.

    A backup is removed once a later one that `can_replace` it is older than that, so the newest is
    always kept. A concurrent backup relies on the newest, and may take up to `UNUSED_S`. Other
    clusters' files are kept. Raises BadBackup if a backup cannot be read; no data file is removed
    then.
    """
    files = backups_in(location, *cluster_ids)
    old = [each.name for each, later in pairwise(files) if later.timestamp < now_ms - keep_ms]
    while old and not can_replace(location, files[len(old)].name, old, warn):
        old.pop()
    for name in old:
        location.remove(name)
    there = {n: s for n, s in location.files("backups").items() if owner_of(n) in cluster_ids}
    needed = set(filter(is_complete, there))
    for name in tuple(needed):
        backup = load_manifest(location, name)
        needed |= {backup.checkpoint, *backup.pieces}
    for cluster_id in cluster_ids:
        there |= location.files(cluster_id)

    old_ms = min(now_ms, time.time() * 1000) - UNUSED_S * 1000

    def remove_if_old(name: str) -> None:
        with suppress(FileNotFoundError):
            if (there[name].written_ms or location.written_ms(name)) < old_ms:
                location.remove(name)

    with ThreadPoolExecutor(IN_FLIGHT_MAX) as removers:
        list(removers.map(remove_if_old, there.keys() - needed))
    for cluster_id in cluster_ids:
        location.remove_empty_folders(cluster_id)
    return old


def can_replace(
    location: BackupLocation, name: str, earlier: Sequence[str], warn: Callable[[str], None]
) -> bool:
    """Read back the backup `name`; warn and return False if it is damaged.

    Pieces that all `earlier` backups need too are not read: none of those is a way around them.
    """
    try:
        backup = load_manifest(location, name)
        shared = set(backup.pieces if earlier else ())
        try:
            for each in earlier:
                shared &= set(load_manifest(location, each).pieces)
        except BadBackup:
            shared.clear()
        check_file(location, backup.checkpoint)
        sizes = {
            n: p.size for n in backup.pieces if n not in shared and (p := SegmentPiece.parse(n))
        }
        for _ in read_ahead(partial(read_checked, location), sizes, sizes.__getitem__):
            pass
    except BadBackup as damage:
        warn(f"keeping what precedes the backup {name}: {damage}")
        return False
    return True


def read_sections(location: BackupLocation, backup: Backup) -> Iterator[bytes]:
    """Yield the sections of a backup's checkpoint. Raises BadBackup, at the latest at the end."""
    name = backup.checkpoint
    with checkpoint_errors(location, backup):
        yield from map(unwrap, checkpoint.parse_lazily(_read_in_parts(location, name), name))


@contextmanager
def checkpoint_errors(location: BackupLocation, backup: Backup) -> Iterator[None]:
    """Raise a failure to decode the backup's checkpoint as BadBackup; a wrong checksum first."""
    name = backup.checkpoint
    try:
        yield
    except (NewerBackup, BadCheckpoint, Damaged) as error:
        check_file(location, name)
        if isinstance(error, NewerBackup):
            raise NewerBackup(f"{location.url}/{error}") from error
        raise BadBackup(f"{location.url}/{name} cannot be restored: {error}") from error


def load_state(location: BackupLocation, backup: Backup) -> BackupState:
    """Load a backup's whole checkpoint. Raises BadBackup, which may be a NewerBackup."""
    return _load(location, backup, is_outline=False, allows_newer=False)


def load_outline(location: BackupLocation, backup: Backup) -> BackupState:
    """Like `load_state`, but keep only an outline (`states.py`)."""
    return _load(location, backup, is_outline=True, allows_newer=False)


def load_known_state(location: BackupLocation, backup: Backup) -> BackupState:
    """Like `load_outline`, for a checkpoint of any feature level."""
    return _load(location, backup, is_outline=True, allows_newer=True)


def _load(
    location: BackupLocation, backup: Backup, *, is_outline: bool, allows_newer: bool
) -> BackupState:
    read = partial(read_sections, location, backup)
    with checkpoint_errors(location, backup):
        return decode_state(
            read, backup.checkpoint, is_outline=is_outline, allows_newer=allows_newer
        )


def parse_state(data: bytes, name: str, *, is_whole: bool = False) -> BackupState:
    """Parse a checkpoint in memory, called `name` in errors. Raises StorageError.

    The result is that of `load_known_state`; with `is_whole`, that of `load_state`.
    """

    def read() -> Iterator[bytes]:
        return map(unwrap, checkpoint.parse_lazily([data], name))

    return decode_state(read, name, is_outline=not is_whole, allows_newer=not is_whole)
