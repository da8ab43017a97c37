"""The backups of a place: which there are, and which files each of them needs.

    backups/TIME.CLUSTER_ID.INDEX.DIGEST        one backup: a `Backup` as JSON
    CLUSTER_ID/checkpoints/INDEX.DIGEST         the state at that index
    CLUSTER_ID/segments/STREAM/SEGMENT.START.END.DIGEST   a segment's bytes [START, END)

The digest at the end of each name is the XXH3-128 of the file: one that was torn, changed or
mixed up is noticed before any of it is used. Segments only grow, so a backup names the pieces that
earlier ones have sent, and adds what is new. It exists once its own file does: that is last.

Several clusters may keep theirs in one place. They share no file, and none removes another's.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Annotated, NamedTuple

import msgspec
import xxhash
from msgspec import Meta

from ....replication.state.machine import StateMachine
from ....replication.state.recent import Recent
from ....replication.state.sections import restore
from ....storage.errors import StorageError
from ....storage.folder import checkpoint
from ....storage.log.state import LogState
from ....storage.numbers import Number
from ....storage.segments.names import SegmentName, parse_stem, stem
from .location import BackupLocation

_NAME = re.compile(r"(.+)\.([0-9a-f]{32})", re.ASCII)
_OWNER = re.compile(r"backups/[0-9T]{15}\.[0-9]{3}Z\.([0-9a-zA-Z_-]+)\.[0-9]{20}\.", re.ASCII)
_PIECE = re.compile(r"(?:.*/)?segments/([0-9]{10})/([0-9-]{20,40})\.([0-9]+)\.([0-9]+)", re.ASCII)
UNUSED_S = 86_400.0
"""A file that no backup names may belong to one that is being made, for so long."""


class BadBackup(StorageError):
    """A backup cannot be used; the message says which file, and why."""


class Backup(msgspec.Struct, forbid_unknown_fields=True):
    format: Annotated[int, Meta(ge=1, le=1)]
    cluster_id: Annotated[str, Meta(pattern=r"^[0-9a-zA-Z_-]{1,64}$")]
    index: Number
    timestamp: Number
    """Everything acknowledged before is in it, ms since the epoch."""
    checkpoint: str
    pieces: list[str]
    """Pieces of segments, by name."""
    streams: dict[str, Number]
    """Records by stream."""
    bytes: Number
    """The size of all its files."""

    @property
    def label(self) -> str:
        return f"backups/{time_text(self.timestamp)}.{self.cluster_id}.{self.index:020d}"


class Piece(NamedTuple):
    """Bytes of a segment, as the name of their file tells."""

    stream: int
    segment: SegmentName
    start: int
    end: int

    @classmethod
    def parse(cls, name: str) -> Piece | None:
        """Undo `label`, with a digest behind it or without."""
        match = _PIECE.match(name)
        segment = parse_stem(match[2]) if match is not None else None
        if match is None or segment is None:
            return None
        return cls(int(match[1]), segment, int(match[3]), int(match[4]))

    def label(self, cluster_id: str) -> str:
        place = f"{cluster_id}/segments/{self.stream:010d}"
        return f"{place}/{stem(*self.segment)}.{self.start}.{self.end}"


def time_text(timestamp_ms: int) -> str:
    """Return the time as it stands in names; `--until` takes it, too."""
    moment = datetime.fromtimestamp(timestamp_ms // 1000, UTC)
    return f"{moment:%Y%m%dT%H%M%S}.{timestamp_ms % 1000:03d}Z"


def digest(data: bytes) -> str:
    return xxhash.xxh3_128_hexdigest(data)


def read_checked(place: BackupLocation, name: str) -> bytes:
    """Return the bytes of a file. Raises BadBackup if they are not what was written."""
    match = _NAME.fullmatch(name)
    try:
        data = place.read(name)
    except FileNotFoundError:
        raise BadBackup(f"{place.url}/{name} is missing") from None
    if match is None or digest(data) != match[2]:
        raise BadBackup(f"{place.url}/{name} is damaged: its checksum does not match")
    return data


def write_named(place: BackupLocation, label: str, data: bytes) -> str:
    """Write a file under `label` and its digest; return that name."""
    name = f"{label}.{digest(data)}"
    place.write(name, data)
    return name


def owner_of(name: str) -> str | None:
    """Return the id of the cluster whose backup the file `name` is, if it is one."""
    match = _OWNER.match(name)
    return match[1] if match is not None else None


def names_in(place: BackupLocation, *cluster_ids: str) -> list[str]:
    """Return the files of all backups, or of those clusters', the oldest first."""
    return sorted(
        name
        for name in place.sizes("backups")
        if _NAME.fullmatch(name) and (not cluster_ids or owner_of(name) in cluster_ids)
    )


def load(place: BackupLocation, name: str) -> Backup:
    """Raises BadBackup."""
    try:
        backup = msgspec.json.decode(read_checked(place, name), type=Backup)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadBackup(f"{place.url}/{name} is no backup of this version: {error}") from error
    if not name.startswith(backup.label):
        raise BadBackup(f"{place.url}/{name} is the file of another backup, {backup.label}")
    return backup


def save(place: BackupLocation, backup: Backup) -> str:
    return write_named(place, backup.label, msgspec.json.encode(backup))


def prune(
    place: BackupLocation, cluster_ids: Sequence[str], keep_ms: int, now_ms: int
) -> list[str]:
    """Remove the backups of a cluster and its predecessors that nobody needs to go back `keep_ms`,
    and the files that none of them needs. Whatever else lies there stays.

    A backup goes when a later one is older than that, so the newest stays. Whoever makes one
    meanwhile counts on the newest, and may take as long as a file without a backup stays. Raises
    BadBackup if one cannot tell what it needs: then the files stay.
    """
    oldest_kept = f"backups/{time_text(now_ms - keep_ms)}"
    names = names_in(place, *cluster_ids)
    old = [name for name, later in pairwise(names) if later < oldest_kept]
    for name in old:
        place.remove(name)
    needed = set(names_in(place, *cluster_ids))
    for name in tuple(needed):
        backup = load(place, name)
        needed |= {backup.checkpoint, *backup.pieces}
    there = {name for name in place.sizes("backups") if owner_of(name) in cluster_ids}
    for cluster_id in cluster_ids:
        there |= place.sizes(cluster_id).keys()
    for name in there - needed:
        if place.age_s(name) > UNUSED_S:
            place.remove(name)
    return old


def newest(place: BackupLocation, cluster_id: str) -> Backup:
    """Raises BadBackup, also if there is none."""
    names = names_in(place, cluster_id)
    if not names:
        raise BadBackup(f"there is no backup of cluster {cluster_id} at {place.url}")
    return load(place, names[-1])


class State(NamedTuple):
    """All that a backup has but for the records."""

    sections: list[bytes]
    machine: StateMachine
    logs: dict[int, LogState]
    """How far each stream's segments reach, by its number."""


def state_of(place: BackupLocation, backup: Backup) -> State:
    """Raises BadBackup."""
    name, machine = backup.checkpoint, StateMachine(Recent(0), 0)
    try:
        sections = checkpoint.parse(read_checked(place, name), name)
        return State(sections, machine, restore(sections, machine))
    except BadBackup:
        raise
    except StorageError as error:
        raise BadBackup(f"{place.url}/{name} cannot be restored: {error}") from error
