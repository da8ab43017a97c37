"""Checks that a cluster still has the history that a location stores.

A cluster whose disks were rolled back keeps its id, and writes other records at the same offsets,
Raft indexes and terms. So none of those numbers proves that stored data is the cluster's.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import NamedTuple

import msgspec

from cute_logger.client import NotReady, Refused, UnknownStream
from cute_logger.client.api.backups import BackupCalls
from cute_logger.client.api.base import DEFAULT_TIMEOUT_S
from cute_logger.client.api.reads import ReadCalls
from cute_logger.replication.api.backups import BACKUPS
from cute_logger.replication.model.raft_entries import RaftEntries

from .archive import Archive, ArchivePiece
from .catalog import BackupFile, owner_of

_NOTES_PER_PAGE = 100


class _StreamReads(BackupCalls, ReadCalls):
    """Reads of streams on the connections of the backup calls."""


class _BackupRecord(msgspec.Struct):
    """The cluster's record of a finished backup."""

    name: str
    url: str
    index: int


class Comparison(NamedTuple):
    """How the cluster relates to the newest history at a location."""

    has_newest_backup: bool
    """True if the cluster recorded the newest backup, and so descends from it."""
    may_have_newest_backup: bool
    """True if that holds, if its log has that backup's last entry, or if there is no backup."""
    contradicts_archive: bool
    """True if its log ends before the archive does, or has another entry there."""

    @property
    def is_same_history(self) -> bool:
        return self.may_have_newest_backup and not self.contradicts_archive


async def compare(calls: BackupCalls, archive: Archive) -> Comparison:
    """Compare the cluster with a listing from before this call. Raises what the client raises."""
    contradicts = await _contradicts(calls, archive)
    if not archive.backups:
        return Comparison(False, True, contradicts)
    newest = archive.backups[-1]
    if await _has_recorded(calls, newest):
        return Comparison(True, True, contradicts)
    # The command that took it may have been interrupted, or be about to record it.
    got = None if newest.entry is None else await log_after(calls, newest.raft_index)
    return Comparison(False, got is not None and got.digest_before == newest.entry, contradicts)


async def log_after(calls: BackupCalls, index: int) -> RaftEntries | None:
    """Return a node's log after `index`, with its time; None if it is too old to serve that."""
    try:
        data = await calls.log(index + 1, digest=True, timeout=DEFAULT_TIMEOUT_S)
    except Refused as refusal:
        if refusal.code != "not_found":
            raise
        return None
    try:
        return RaftEntries.decode(data)
    except ValueError as error:
        raise NotReady(f"a node sent damaged entries: {error}") from None


def contradicts(got: RaftEntries, piece: ArchivePiece) -> bool:
    """Return whether the response to a request for the entries after `piece` has another history.

    A node that has dropped those entries contradicts nothing.
    """
    if got.first == piece.last + 1:
        return not piece.continues(piece.last, got.term_before, got.digest_before)
    return got.first <= piece.last


async def _contradicts(calls: BackupCalls, archive: Archive) -> bool:
    end = max((each.last for each in archive.pieces), default=None)
    if end is None or (got := await log_after(calls, end)) is None:
        return False
    if got.first != end + 1:
        return got.first <= end
    piece = await asyncio.to_thread(archive.last_readable, archive.pieces)
    if piece is not None and piece.last != end:
        got = await log_after(calls, piece.last)
    return piece is not None and got is not None and contradicts(got, piece)


async def _has_recorded(calls: BackupCalls, backup: BackupFile) -> bool:
    async with aclosing(_backup_records(calls)) as notes:
        async for index, note in notes:
            if backup.name.startswith(f"{note.name}."):
                return True
            if index <= backup.raft_index:
                break
    return False


async def last_recorded(calls: BackupCalls, cluster_id: str | None, url: str) -> str | None:
    """Return the label of the last backup to `url`, if it is among the cluster's latest ones.

    A restored cluster also has the records of its predecessor, which do not count.
    """
    left = _NOTES_PER_PAGE
    async with aclosing(_backup_records(calls)) as notes:
        async for _, note in notes:
            if note.url == url and owner_of(f"{note.name}.") == cluster_id:
                return note.name
            if not (left := left - 1):
                break
    return None


async def _backup_records(calls: BackupCalls) -> AsyncGenerator[tuple[int, _BackupRecord], None]:
    """Yield the cluster's records of backups, each with its own Raft index, the newest first."""
    reads, offset = _StreamReads(calls), None
    with suppress(UnknownStream):
        while True:
            page = await reads.read_page(
                BACKUPS, offset, limit=_NOTES_PER_PAGE, order="desc", consistency="linearizable"
            )
            for record in page.records:
                note = msgspec.json.decode(record.value, type=_BackupRecord)
                yield record.index or note.index, note
            if not page.records or (offset := page.records[-1].offset) <= page.log_start_offset:
                return
