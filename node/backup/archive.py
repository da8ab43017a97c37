"""The archive: a cluster's committed Raft entries, stored beside its backups.

    archive/CLUSTER_ID/FIRST.LAST.TIME.DIGEST       one `ArchivePiece` as msgpack

It is not below CLUSTER_ID/, where `cute backup create --keep` of every release removes the files
that no backup lists. Pieces may overlap, so several archivers need no lock.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from operator import attrgetter
from typing import Annotated, NamedTuple, cast

import msgspec

from cute_logger.common.moments import to_ms
from cute_logger.replication.model.raft_entries import entry_digest
from cute_logger.storage.wal.wal import Entry

from .catalog import BadBackup, names_in, owner_of, read_checked, time_text, write_named
from .location import BackupLocation, read_ahead
from .progress import Progress

FORMAT = 1
_NAME = re.compile(r"archive/[^/]+/([0-9]{20})\.([0-9]{20})\.([0-9]{1,15})\.[0-9a-f]{32}", re.ASCII)


class ArchivePiece(msgspec.Struct):
    """Consecutive entries; the content of one file."""

    format: Annotated[int, msgspec.Meta(ge=1, le=FORMAT)]
    cluster_id: str
    first: int
    """Raft index of the first entry."""
    term_before: int
    digest_before: bytes | None
    """The `entry_digest` of the entry before `first`; None if the piece continues a backup."""
    complete_until: int
    """Wall time in ms before which everything acknowledged is in this piece or precedes it."""
    entries: list[tuple[int, memoryview]]
    """Each entry's term and payload; decoding does not copy the payloads."""

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    @property
    def label(self) -> str:
        return f"archive/{self.cluster_id}/{self.first:020d}.{self.last:020d}.{self.complete_until}"

    def numbered(self) -> list[Entry]:
        return [
            Entry(cast("bytes", payload), at, term)
            for at, (term, payload) in enumerate(self.entries, self.first)
        ]

    def continues(self, index: int, term: int, digest: bytes | None) -> bool:
        """Return whether entry `index`, in or just before this piece, has this term and digest."""
        own_term, own_digest = self.term_before, self.digest_before
        if index >= self.first:
            own_term, payload = self.entries[index - self.first]
            own_digest = entry_digest(payload)
        return term == own_term and (digest == own_digest or None in (digest, own_digest))

    def successor(self) -> ArchivePiece:
        """Return the empty piece that follows this one, which must have entries."""
        term, payload = self.entries[-1]
        digest = entry_digest(payload)
        return ArchivePiece(
            FORMAT, self.cluster_id, self.last + 1, term, digest, self.complete_until, []
        )


class PieceFile(NamedTuple):
    """A piece, as its file's name describes it."""

    first: int
    last: int
    complete_until: int
    name: str
    size: int


class BackupFile(NamedTuple):
    """A backup, as its manifest's name describes it."""

    raft_index: int
    timestamp: int
    name: str


class Range(NamedTuple):
    """A period in which every moment can be restored exactly. It begins with a backup."""

    first_index: int
    first_timestamp: int
    last_index: int
    last_timestamp: int

    @property
    def start(self) -> str:
        return f"{time_text(self.first_timestamp)} (index {self.first_index})"

    @property
    def end(self) -> str:
        return f"{time_text(self.last_timestamp)} (index {self.last_index})"


class Archive:
    """One listing of a cluster's pieces and backups, each in the order of their Raft indexes."""

    def __init__(self, location: BackupLocation, cluster_id: str) -> None:
        self.location = location
        self.cluster_id = cluster_id
        self.backups = sorted(map(_backup_file, names_in(location, cluster_id)))
        self.pieces: list[PieceFile] = []
        self._partial: list[PieceFile] = []
        """Leftovers of interrupted writes."""
        for name, size in location.sizes(f"archive/{cluster_id}").items():
            if match := _NAME.match(name):
                found = PieceFile(int(match[1]), int(match[2]), int(match[3]), name, size)
                (self.pieces if match[0] == name else self._partial).append(found)
        self.pieces.sort()

    def chain(self, index: int) -> list[PieceFile]:
        """Return the pieces that continue from Raft index `index` without a gap."""
        chain = []
        for piece in self.pieces:
            if piece.first <= index + 1 <= piece.last:
                chain.append(piece)
                index = piece.last
        return chain

    def range_from(self, backup: BackupFile) -> Range:
        """Return the moments that the backup and the pieces after it can restore."""
        chain = self.chain(backup.raft_index)
        last = chain[-1].last if chain else backup.raft_index
        times = [each.timestamp for each in self.backups if each.raft_index <= last]
        times += [each.complete_until for each in self.pieces if each.last <= last]
        return Range(backup.raft_index, backup.timestamp, last, max(times))

    def ranges(self) -> list[Range]:
        """Return all ranges, oldest first; a backup that no piece continues has none."""
        found = list[Range]()
        for backup in self.backups:
            if not found or backup.raft_index > found[-1].last_index:
                found.append(self.range_from(backup))
        return [each for each in found if each.last_index > each.first_index]

    def holes(self) -> list[tuple[int, int]]:
        """Return the first and last index of each run of missing entries that no backup follows.

        The pieces after such a run cannot be restored. The archiver never leaves one.
        """
        if not self.backups:
            return []
        holes, end = [], self.backups[0].raft_index
        for piece in self.pieces:
            if piece.first > end + 1:
                indexes = (each.raft_index for each in self.backups)
                if not any(piece.first - 1 <= index <= piece.last for index in indexes):
                    holes.append((end + 1, piece.first - 1))
            end = max(end, piece.last)
        return holes

    def describe_hole(self, first: int, last: int) -> str:
        folder = f"{self.location.url}/archive/{self.cluster_id}"
        return f"entries {first} to {last} are missing in {folder}: later ones need a newer backup"

    def read(self, file: PieceFile) -> ArchivePiece:
        """Read a piece. Raises BadBackup."""
        path = f"{self.location.url}/{file.name}"
        try:
            data = read_checked(self.location, file.name)
            piece = msgspec.msgpack.decode(data, type=ArchivePiece)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            reason = f"cannot decode {path}; a newer version may have written it"
            raise BadBackup(f"{reason}: {error}") from None
        if not file.name.startswith(f"{piece.label}."):
            raise BadBackup(f"{path} has the content of {piece.label}")
        return piece

    def _read_or_error(self, file: PieceFile) -> ArchivePiece | BadBackup:
        try:
            return self.read(file)
        except BadBackup as error:
            return error

    def entries(self, index: int, term: int, progress: Progress) -> Iterator[Entry]:
        """Yield the entries that follow the one with this index and term, up to the first gap.

        Raises BadBackup at a damaged piece, unless other pieces have its entries.
        """
        digest: bytes | None = None
        damages = list[tuple[int, BadBackup]]()
        files = [each for each in self.pieces if each.last > index]
        for file, piece in zip(files, read_ahead(self._read_or_error, files), strict=True):
            if file.first > index + 1:
                break
            if isinstance(piece, BadBackup):
                damages.append((file.last, piece))
                continue
            if file.last <= index:
                continue
            if not piece.continues(index, term, digest):
                raise BadBackup(
                    f"{self.location.url}/{file.name} does not continue the log at index {index}:"
                    " it is from another copy of the cluster"
                )
            yield from piece.numbered()[index + 1 - piece.first :]
            following = piece.successor()
            index, term, digest = piece.last, following.term_before, following.digest_before
            progress.advance(file.size)
        for last, damage in damages:
            if last > index:
                raise BadBackup(f"{damage}; --until-index {index} restores everything before it")

    def expire(self, before_ms: int = 0) -> int:
        """Remove the pieces that are not needed to restore `before_ms` or later; return how many.

        Pieces before the oldest backup are never needed.
        """
        old = [each for each in self.backups if each.timestamp <= before_ms]
        base = old[-1:] or self.backups[:1]
        files = sorted([*self.pieces, *self._partial], key=attrgetter("last"), reverse=True)
        expired = [each for each in files if not base or each.last <= base[0].raft_index]
        for file in expired:  # newest first, so that an interruption leaves no hole
            self.location.remove(file.name)
        return len(expired)


def archives_in(location: BackupLocation, backups: Sequence[str]) -> list[Archive]:
    """Return the archives of the clusters that own these backups, if they have one."""
    owners = dict.fromkeys(filter(None, map(owner_of, backups)))
    return [archive for owner in owners if (archive := Archive(location, owner)).pieces]


def write_piece(location: BackupLocation, piece: ArchivePiece) -> None:
    write_named(location, piece.label, msgspec.msgpack.encode(piece))


def _backup_file(name: str) -> BackupFile:
    seconds, ms, _, index = name.removeprefix("backups/").split(".")[:4]
    moment = datetime.strptime(seconds, "%Y%m%dT%H%M%S").replace(tzinfo=UTC)
    return BackupFile(int(index), to_ms(moment) + int(ms[:3]), name)
