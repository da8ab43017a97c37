"""Searches in an archive's listing: their results, and their cost."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from cute_logger.commands.backup.archive import FORMAT, Archive, ArchivePiece
from cute_logger.commands.backup.catalog import BackupFile
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.backup.piece_index import PieceFile, PieceIndex
from cute_logger.commands.backup.progress import NO_PROGRESS
from support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(3))
def test_index_agrees_with_a_scan_despite_overlaps_and_gaps(seed: int) -> None:
    rng = random.Random(seed)
    for count in range(30):
        pieces = sorted(
            PieceFile(first, first + rng.choice([0, 1, 2, 12]), rng.randrange(99), "", 0)
            for first in rng.choices(range(1, 60), k=count)
        )
        covered = {entry for piece in pieces for entry in range(piece.first, piece.last + 1)}
        index = PieceIndex(pieces)
        for start in range(75):
            last = start
            while last + 1 in covered:
                last += 1
            times = [piece.complete_until for piece in pieces if piece.last <= last]
            assert index.end_from(start) == (last, max(times, default=0))
            assert list(index.after(start)) == [p for p in pieces if start < p.last <= last]


def test_replay_from_a_backup_does_not_scan_the_listing(tmp_path: Path, monkeypatch) -> None:
    visited = set()

    class CountedFile(PieceFile):
        def __getattribute__(self, name: str) -> object:
            visited.add(id(self))
            return super().__getattribute__(name)

    def decode(file: PieceFile, data: bytes) -> ArchivePiece:
        return ArchivePiece(FORMAT, "c", file.first, 1, None, 0, [(1, memoryview(data))])

    archive = Archive(Folder(str(tmp_path)), "c")
    archive.pieces = [CountedFile(index, index, index, "", 1) for index in range(1, 5001)]
    archive.backups = [BackupFile(0, 2500, 0, 1, "", None)]
    monkeypatch.setattr("cute_logger.commands.backup.archive.read_checked", lambda *_: b"entry")
    monkeypatch.setattr(archive, "_decode", decode)
    visited.clear()
    assert archive.restorable_range(archive.backups[0]).last_index == 5000
    assert next(archive.entries(2500, 1, NO_PROGRESS)).index == 2501
    assert len(visited) < 100
