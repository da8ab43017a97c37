"""Which stored pieces a new backup may name instead of sending their bytes again.

A name proves nothing. The piece must hold this cluster's bytes, which the previous backup proves if
the cluster descends from it; for any other, the caller compares the node's bytes with its digest.
And the location must still return it, which is checked for a share of the pieces in each backup.
"""

from __future__ import annotations

from collections.abc import Collection
from zlib import crc32

from cute_logger.storage.segments.names import SegmentName

from .catalog import (
    UNUSED_S,
    BadBackup,
    SegmentPiece,
    damage_marker_name,
    has_digest,
    is_complete,
    load_manifest,
)
from .location import BackupLocation, BrokenDownload, UnreadableFile, read_ahead

SMALL_BYTES = 1 << 20
"""Size below which a piece is sent again together with what follows, once that is as large. A
segment that grows slowly would otherwise become thousands of files."""
ROTATION_MAX = 32
"""Number of consecutive backups that together read back every piece; a power of two."""
READ_BACK_BYTES = 64 << 20
"""Bytes that one backup reads back on average, at most, unless `ROTATION_MAX` requires more."""
_REQUEST_BYTES = 256 << 10
"""The cost of a request, as a number of bytes."""


class StoredPieces:
    """One listing of a cluster's files, and what is known about its pieces.

    Only pieces of the previous backup and recently written ones are reused; pruning may remove the
    others at any time.
    """

    def __init__(
        self, location: BackupLocation, cluster_id: str, previous: str | None, now_ms: int
    ) -> None:
        self._location = location
        self.files = location.files(cluster_id)
        self.of_previous = set[str]()
        """The pieces that the previous backup names; none if its manifest is damaged."""
        self.previous_damage: BadBackup | None = None
        self.broken_downloads = dict[str, BrokenDownload]()
        """The pieces that could not be read back, because the connection was lost."""
        if previous is not None:
            try:
                self.of_previous = set(load_manifest(location, previous).pieces)
            except BadBackup as damage:
                self.previous_damage = damage
        recent = (
            name
            for name, stored in self.files.items()
            if is_complete(name) and (stored.written_ms or now_ms) > now_ms - UNUSED_S * 500
        )
        self._by_start: dict[tuple[int, SegmentName, int], tuple[SegmentPiece, str]] = {}
        self.pieces = {n: p for n in {*self.of_previous, *recent} if (p := SegmentPiece.parse(n))}
        for name in sorted(self.pieces, key=self._preference_key):
            self._by_start[self.pieces[name][:3]] = self.pieces[name], name

    def _preference_key(self, name: str) -> tuple[bool, int, str]:
        return name in self.of_previous, self.pieces[name].end, name

    def plan(self, segment: SegmentPiece) -> list[tuple[SegmentPiece, str]]:
        """Return the consecutive pieces to reuse for the start of a segment, with their names."""
        kept, start = list[tuple[SegmentPiece, str]](), 0
        while (found := self._by_start.get((*segment[:2], start))) is not None:
            if not start < found[0].end <= segment.end:
                break
            kept.append(found)
            start = found[0].end
        while kept and start < segment.end:
            if kept[-1][0].size > min(segment.end - start, SMALL_BYTES):
                break
            start = kept.pop()[0].start
        return kept

    def pieces_marked_damaged(self) -> dict[str, SegmentPiece]:
        """Return the pieces that a reader found damaged, although they may be repaired by now."""
        names = (name for name in self.files if damage_marker_name(name) in self.files)
        return {name: piece for name in names if (piece := SegmentPiece.parse(name))}

    def find_damaged(self, reused: Collection[str], number: int, *, is_suspect: bool) -> set[str]:
        """Read back the share of backup `number`, and the marked pieces; return the damaged ones.

        Damage is seldom alone, so any leads to reading all of `reused`, and so does `is_suspect`.
        Blocks, and adds to `broken_downloads`.
        """
        sizes = {name: self.pieces[name].size for name in reused}
        cost, rotation = sum(sizes.values()) + len(sizes) * _REQUEST_BYTES, 1
        while rotation < ROTATION_MAX and cost > rotation * READ_BACK_BYTES:
            rotation *= 2  # a divisor of the longest, so that a growing backup skips no piece
        damaged = {name for name, size in sizes.items() if not self._is_listed(name, size)}
        due = {
            name
            for name in reused
            if (crc32(name.encode()) - number) % rotation == 0
            or damage_marker_name(name) in self.files
        }
        damaged |= self._read_back(due - damaged, sizes)
        if damaged or is_suspect:
            damaged |= self._read_back(sizes.keys() - due - damaged, sizes)
        return damaged

    def _is_listed(self, name: str, size: int) -> bool:
        stored = self.files.get(name)
        return stored is not None and stored.size == size and not stored.is_cold

    def _read_back(self, names: set[str], sizes: dict[str, int]) -> set[str]:
        ordered = sorted(names)
        results = read_ahead(self._is_damaged, ordered, sizes.__getitem__)
        return {name for name, is_damaged in zip(ordered, results, strict=True) if is_damaged}

    def _is_damaged(self, name: str) -> bool:
        try:
            return not is_intact(self._location, name)
        except BrokenDownload as error:
            self.broken_downloads[name] = error
            return False


def is_intact(location: BackupLocation, name: str) -> bool:
    """Return whether the location returns the bytes written as `name`. Raises BrokenDownload."""
    try:
        return has_digest(name, location.read(name))
    except FileNotFoundError, UnreadableFile:
        return False
