"""The archive: a cluster's committed Raft entries, stored beside its backups.

    archive/CLUSTER_ID/FIRST.LAST.TIME.DIGEST            one `ArchivePiece` as msgpack
    archive/CLUSTER_ID/HISTORY/FIRST.LAST.TIME.DIGEST    the same, after a rollback of the cluster

It is not below CLUSTER_ID/, where `cute backup create --keep` of every release removes the files
that no backup lists. Pieces may overlap, so several archivers need no lock.
"""

from __future__ import annotations

import copy
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Annotated, NamedTuple, cast

import msgspec

from cute_logger.replication.model.raft_entries import entry_digest
from cute_logger.storage.wal.wal import Entry

from .catalog import (
    BackupFile,
    BadBackup,
    backups_in,
    can_replace,
    is_complete,
    owner_of,
    read_checked,
    time_text,
    write_with_digest,
)
from .location import BackupLocation, BrokenDownload, read_ahead
from .piece_index import PieceFile, PieceIndex
from .progress import Progress

FORMAT = 1
UNREADABLE_MAX = 8
"""Number of unreadable pieces after which the search for a readable one ends."""
_NAME = re.compile(
    r"archive/[^/]+/(?:([0-9]{1,9})/)?([0-9]{20})\.([0-9]{20})\.([0-9]{1,15})\.[0-9a-f]{32}",
    re.ASCII,
)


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

    def label(self, history: int) -> str:
        folder = _folder(self.cluster_id, history)
        return f"{folder}/{self.first:020d}.{self.last:020d}.{self.complete_until}"

    def indexed_entries(self) -> list[Entry]:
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
    """One listing of a cluster's newest history: its pieces and backups, each in Raft order.

    A history begins with the first backup, and with the first one after the cluster was rolled
    back. Entries of one history never continue a backup of another.
    """

    def __init__(self, location: BackupLocation, cluster_id: str) -> None:
        self.location = location
        self.cluster_id = cluster_id
        self._backups = backups_in(location, cluster_id)
        self._files = defaultdict[int, list[PieceFile]](list)
        """The pieces, and the leftovers of interrupted writes, by history."""
        for name, stored in location.files(f"archive/{cluster_id}").items():
            if match := _NAME.match(name):
                file = PieceFile(int(match[2]), int(match[3]), int(match[4]), name, stored.size)
                self._files[int(match[1] or 0)].append(file)
        self._select_history(
            self._backups[-1].history if self._backups else max(self._files, default=0)
        )

    def _select_history(self, history: int) -> None:
        self.history = history
        self.backups = [each for each in self._backups if each.history == history]
        self.pieces = sorted(each for each in self._files[history] if is_complete(each.name))

    @property
    def pieces(self) -> list[PieceFile]:
        return self._index.pieces

    @pieces.setter
    def pieces(self, pieces: list[PieceFile]) -> None:
        self._index = PieceIndex(pieces)

    def _backups_before(self, index: int) -> int:
        """Return the number of backups with a Raft index below `index`."""
        return bisect_left(self.backups, index, key=attrgetter("raft_index"))

    def _backups_within(self, first: int, last: int) -> list[BackupFile]:
        return self.backups[self._backups_before(first) : self._backups_before(last + 1)]

    def previous_history(self) -> Archive | None:
        """Return the previous history that has a backup, from the same listing."""
        before = [each.history for each in self._backups if each.history < self.history]
        if not before:
            return None
        archive = copy.copy(self)
        archive._select_history(before[-1])  # noqa: SLF001  # of this class
        return archive

    def histories(self) -> list[Archive]:
        """Return this history and the earlier ones, the oldest first."""
        earlier = self.previous_history()
        return [*(earlier.histories() if earlier else ()), self]

    @property
    def unused_history(self) -> int:
        """The number for a new history: no backup or piece has it, or a higher one."""
        return max(self.history, *self._files) + 1

    def describe_lost_history(self) -> str | None:
        """Return a message if a later history has pieces, but has lost all its backups."""
        if self._backups[-1:] != self.backups[-1:] or self.unused_history == self.history + 1:
            return None
        return (
            f"{self.location.url} has lost all backups from after the cluster's last rollback: the"
            " remaining ones may have records that the cluster discarded, and lack later ones"
        )

    def describe_lost_backup(self, index: int) -> str | None:
        """Return a message if a checkpoint after Raft index `index` belongs to no backup."""
        folder = f"{self.cluster_id}/checkpoints"
        names = (name.removeprefix(f"{folder}/") for name in self.location.files(folder))
        indexes = {int(name[:20]) for name in names if is_complete(name) and name[:20].isdecimal()}
        last = max(indexes - {each.raft_index for each in self._backups}, default=0)
        if last <= index:
            return None
        return (
            f"a later backup has lost its manifest, or is unfinished: {self.location.url}/{folder}"
            f" has the state at index {last}, but this restore ends at index {index}"
        )

    def chain(self, index: int) -> list[PieceFile]:
        """Return the pieces that continue from Raft index `index` without a gap."""
        chain = []
        for piece in self._index.after(index):
            if piece.last > index:
                chain.append(piece)
                index = piece.last
        return chain

    def restorable_range(self, backup: BackupFile) -> Range:
        """Return the moments that the backup and the pieces after it can restore."""
        last, timestamp = self._index.end_from(backup.raft_index)
        if count := self._backups_before(last + 1):
            timestamp = max(timestamp, self.backups[count - 1].timestamp)
        return Range(backup.raft_index, backup.timestamp, last, timestamp)

    def ranges(self) -> list[Range]:
        """Return all ranges, oldest first; a backup that no piece continues has none."""
        found = list[Range]()
        for backup in self.backups:
            if not found or backup.raft_index > found[-1].last_index:
                found.append(self.restorable_range(backup))
        return [each for each in found if each.last_index > each.first_index]

    def missing_ranges(self) -> list[tuple[int, int]]:
        """Return the first and last index of each run of missing entries that no backup follows.

        The pieces after such a run cannot be restored. The archiver never leaves one.
        """
        if not self.backups:
            return []
        holes, end = [], self.backups[0].raft_index
        for piece in self.pieces:
            if piece.first > end + 1 and not self._backups_within(piece.first - 1, piece.last):
                holes.append((end + 1, piece.first - 1))
            end = max(end, piece.last)
        return holes

    def describe_hole(self, first: int, last: int) -> str:
        folder = f"{self.location.url}/{_folder(self.cluster_id, self.history)}"
        return f"entries {first} to {last} are missing in {folder}: later ones need a newer backup"

    def read(self, file: PieceFile) -> ArchivePiece:
        """Read a piece. Raises BadBackup."""
        return self._decode(file, read_checked(self.location, file.name))

    def _decode(self, file: PieceFile, data: bytes) -> ArchivePiece:
        path = f"{self.location.url}/{file.name}"
        try:
            piece = msgspec.msgpack.decode(data, type=ArchivePiece)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            reason = f"cannot decode {path}; a newer version may have written it"
            raise BadBackup(f"{reason}: {error}") from None
        if not file.name.startswith(f"{piece.label(self.history)}."):
            raise BadBackup(f"{path} has the content of {piece.label(self.history)}")
        return piece

    def last_readable(self, files: Iterable[PieceFile]) -> ArchivePiece | None:
        """Return the piece that ends last among the readable `files`, if it is near their end."""
        for file in sorted(files, key=attrgetter("last"), reverse=True)[:UNREADABLE_MAX]:
            with suppress(BadBackup):
                return self.read(file)
        return None

    def _read_or_error(
        self, file: PieceFile, *, skips_broken: bool
    ) -> tuple[PieceFile, bytes | BadBackup]:
        try:
            return file, read_checked(self.location, file.name)
        except BadBackup as error:
            return file, error
        except BrokenDownload as error:
            if not skips_broken:
                raise
            return file, BadBackup(str(error))

    def read_all(
        self, files: Iterable[PieceFile], *, skips_broken: bool = False
    ) -> Iterator[tuple[PieceFile, ArchivePiece | BadBackup]]:
        """Yield each piece or its damage. Only bytes are read ahead: decoded entries are larger.

        A download that breaks off raises BrokenDownload, or with `skips_broken` yields why.
        """
        read = partial(self._read_or_error, skips_broken=skips_broken)
        for file, data in read_ahead(read, files, attrgetter("size")):
            try:
                yield file, data if isinstance(data, BadBackup) else self._decode(file, data)
            except BadBackup as error:
                yield file, error

    def entries(self, index: int, term: int, progress: Progress) -> Iterator[Entry]:
        """Yield the entries that follow the one with this index and term, up to the first gap.

        Raises BadBackup at a damaged piece, unless other pieces have its entries.
        """
        digest = next((each.entry for each in self._backups_within(index, index)), None)
        damages = list[tuple[int, BadBackup]]()
        for file, piece in self.read_all(self._index.after(index)):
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
            yield from piece.indexed_entries()[index + 1 - piece.first :]
            following = piece.successor()
            index, term, digest = piece.last, following.term_before, following.digest_before
            progress.advance(file.size)
        for last, damage in damages:
            if last > index:
                raise BadBackup(f"{damage}; --until-index {index} restores everything before it")

    def expire(self, before_ms: int = 0, warn: Callable[[str], None] = lambda _: None) -> int:
        """Remove the pieces that are not needed to restore `before_ms` or later; return how many.

        Pieces before the oldest backup are never needed. Those before another backup are removed
        only if it `can_replace` the backups that they continue.
        """
        old = [each for each in self._backups if each.timestamp <= before_ms] or self._backups[:1]
        while (expired := self._files_before(old[-1] if old else None)) and old[1:]:
            first = min((history, file.first - 1) for file, history in expired.items())
            continued = [each.name for each in old[:-1] if (each.history, each.raft_index) >= first]
            if can_replace(self.location, old.pop().name, continued, warn):
                break
        # Newest first, so that an interruption leaves no hole.
        for file in sorted(expired, key=attrgetter("last"), reverse=True):
            self.location.remove(file.name)
        return len(expired)

    def _files_before(self, base: BackupFile | None) -> dict[PieceFile, int]:
        """Return the files that a backup covers, or else all, each with its history."""
        return {
            file: history
            for history, files in self._files.items()
            for file in files
            if base is None or (history, file.last) <= (base.history, base.raft_index)
        }


def archives_in(location: BackupLocation, backups: Sequence[str]) -> list[Archive]:
    """Return the histories with pieces of the clusters that own these backups."""
    owners = dict.fromkeys(filter(None, map(owner_of, backups)))
    return [
        each for owner in owners for each in Archive(location, owner).histories() if each.pieces
    ]


def write_piece(location: BackupLocation, piece: ArchivePiece, history: int = 0) -> str:
    return write_with_digest(location, piece.label(history), msgspec.msgpack.encode(piece))


def _folder(cluster_id: str, history: int) -> str:
    return f"archive/{cluster_id}/{history}" if history else f"archive/{cluster_id}"
