"""The catalog of a backup location: its backups, and the files that each needs.

    backups/TIME.CLUSTER_ID.INDEX.DIGEST        one backup: a `Backup` as JSON
    CLUSTER_ID/checkpoints/INDEX.DIGEST         the state at that index
    CLUSTER_ID/segments/STREAM/SEGMENT.START.END.DIGEST   a segment's bytes [START, END)

The digest at the end of each name is the XXH3-128 of the file: one that was torn, changed or
mixed up is noticed before any of it is used. Segments only grow, so a backup names the pieces that
earlier ones have sent, and adds what is new. It exists once its manifest, written last, does.

Several clusters may keep theirs in one location. They share no file, and none removes another's.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, pairwise
from typing import Annotated, NamedTuple

import msgspec
import xxhash
from msgspec import Meta

from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import restore
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.segment_reference import is_reference, resolved, source_of
from cute_logger.storage.errors import StorageError
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.log.state import LogState
from cute_logger.storage.numbers import Number
from cute_logger.storage.segments.names import SegmentName, parse_stem, stem
from cute_logger.storage.segments.store import parse_all

from .location import BackupLocation

_NAME = re.compile(r"(.+)\.([0-9a-f]{32})", re.ASCII)
_OWNER = re.compile(r"backups/[0-9T]{15}\.[0-9]{3}Z\.([0-9a-zA-Z_-]+)\.[0-9]{20}\.", re.ASCII)
_PIECE = re.compile(r"(?:.*/)?segments/([0-9]{10})/([0-9-]{20,40})\.([0-9]+)\.([0-9]+)", re.ASCII)
UNUSED_S = 86_400.0
"""Age up to which a file that no backup names may belong to one that is being made."""


class BadBackup(StorageError):
    """A backup cannot be used; the message says which file, and why."""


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


class Piece(NamedTuple):
    """A range of a segment's bytes, as its file's name describes it."""

    stream: int
    segment: SegmentName
    start: int
    end: int

    @classmethod
    def parse(cls, name: str) -> Piece | None:
        """Parse a `label`, with or without a trailing digest."""
        match = _PIECE.match(name)
        segment = parse_stem(match[2]) if match is not None else None
        if match is None or segment is None:
            return None
        return cls(int(match[1]), segment, int(match[3]), int(match[4]))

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
    """Return the bytes of a file. Raises BadBackup if they are not what was written."""
    match = _NAME.fullmatch(name)
    try:
        data = location.read(name)
    except FileNotFoundError:
        raise BadBackup(f"{location.url}/{name} is missing") from None
    if match is None or digest(data) != match[2]:
        raise BadBackup(f"{location.url}/{name} is damaged: its checksum does not match")
    return data


def with_links_resolved(
    location: BackupLocation, backup: Backup, batches: Iterable[Batch]
) -> Iterator[Batch]:
    """Yield the batches, replacing each link with its staged batches. Raises StorageError."""
    for batch in batches:
        if not is_reference(batch):
            yield batch
            continue
        side, start = source_of(batch)
        pieces = sorted((piece, name) for name in backup.pieces if (piece := Piece.parse(name)))
        names = [name for piece, name in pieces if piece[:2] == (side, SegmentName(start, 0))]
        parts = (parse_all(read_checked(location, name))[0] for name in names)
        yield from resolved(batch, chain.from_iterable(parts))


def write_named(location: BackupLocation, label: str, data: bytes) -> str:
    """Write a file under `label` and its digest; return that name."""
    name = f"{label}.{digest(data)}"
    location.write(name, data)
    return name


def owner_of(name: str) -> str | None:
    """Return the id of the cluster whose backup the file `name` is, if it is one."""
    match = _OWNER.match(name)
    return match[1] if match is not None else None


def names_in(location: BackupLocation, *cluster_ids: str) -> list[str]:
    """Return the files of all backups, or of those clusters', the oldest first."""
    return sorted(
        name
        for name in location.sizes("backups")
        if _NAME.fullmatch(name) and (not cluster_ids or owner_of(name) in cluster_ids)
    )


def load(location: BackupLocation, name: str) -> Backup:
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


def save(location: BackupLocation, backup: Backup) -> str:
    return write_named(location, backup.label, msgspec.json.encode(backup))


def prune(
    location: BackupLocation, cluster_ids: Sequence[str], keep_ms: int, now_ms: int
) -> list[str]:
    """Remove the clusters' backups that are not needed to go back `keep_ms`, and unused files.

    A backup is removed once a later one is older than that, so the newest is always kept. A
    concurrent backup relies on the newest, and may take up to `UNUSED_S`. Other clusters' files are
    kept. Raises BadBackup if a backup cannot be read; no data file is removed then.
    """
    oldest_kept = f"backups/{time_text(now_ms - keep_ms)}"
    names = names_in(location, *cluster_ids)
    old = [name for name, later in pairwise(names) if later < oldest_kept]
    for name in old:
        location.remove(name)
    needed = set(names_in(location, *cluster_ids))
    for name in tuple(needed):
        backup = load(location, name)
        needed |= {backup.checkpoint, *backup.pieces}
    there = {name for name in location.sizes("backups") if owner_of(name) in cluster_ids}
    for cluster_id in cluster_ids:
        there |= location.sizes(cluster_id).keys()
    for name in there - needed:
        if location.age_s(name) > UNUSED_S:
            location.remove(name)
    return old


def newest(location: BackupLocation, cluster_id: str) -> Backup:
    """Return the cluster's newest backup. Raises BadBackup, also if there is none."""
    names = names_in(location, cluster_id)
    if not names:
        raise BadBackup(f"there is no backup of cluster {cluster_id} at {location.url}")
    return load(location, names[-1])


class State(NamedTuple):
    """A backup's content without the records."""

    sections: list[bytes]
    machine: StateMachine
    logs: dict[int, LogState]
    """The extent of each stream's segments, by the stream's number."""


def state_of(location: BackupLocation, backup: Backup) -> State:
    """Load a backup's checkpoint. Raises BadBackup."""
    name, machine = backup.checkpoint, StateMachine(BatchCache(0), 0)
    try:
        sections = checkpoint.parse(read_checked(location, name), name)
        return State(sections, machine, restore(sections, machine))
    except BadBackup:
        raise
    except StorageError as error:
        raise BadBackup(f"{location.url}/{name} cannot be restored: {error}") from error
