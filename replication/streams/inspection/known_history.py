"""The part of its cluster's history that a stopped node's folder has, and the evidence of commits.

A log does not record which of its entries are committed. A folder's checkpoint, its commit marks
and its streams' files each name an entry that is. Any of them can be old, or missing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.folder.data_folder import COMMITS_NAME
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.log.state import LogState
from cute_logger.storage.mark_file import MarkFile
from cute_logger.storage.segments.names import segment_names, store_path
from cute_logger.storage.segments.store import Store
from cute_logger.storage.wal.frame import WalFrame

from ...raft.commit_marks import CommitMarks
from .survey import Survey, checkpointed_state, scan_log

_SCAN_BYTES = 1 << 20


class Commit(NamedTuple):
    """An entry that is known to be committed."""

    raft_index: int
    term: int


class _Fingerprint(NamedTuple):
    term: int
    digest: int
    """Hash of the payload: after a rollback of disks, two leaders can have had the same term."""


class KnownHistory:
    """The entries that a folder's log still has, as fingerprints by Raft index."""

    def __init__(self, folder: StoppedFolder, found: Survey) -> None:
        """Read the checkpoint and the whole log. Blocks; raises StorageError, OSError."""
        self.folder = folder
        self.survey = found
        machine, self._logs = checkpointed_state(folder)
        base = self._checkpoint = Commit(machine.applied_index, machine.applied_term)
        log = scan_log(folder, 0, [], _fingerprint)
        # A log that does not lead to the checkpoint predates a snapshot or a forced recovery.
        is_current = base.raft_index in log and log[base.raft_index].term == base.term
        first = 0 if is_current else base.raft_index + 1
        self.entries = {at: each for at, each in log.items() if first <= at <= found.last_index}

    def commits(self, disk_ids: Collection[str]) -> Iterator[Commit]:
        """Yield the commits that this folder knows of, also by the marks of these disks. Blocks."""
        yield self._checkpoint
        folder, found = self.folder, self.survey
        if found.voters == [found.node]:  # its disk alone is a majority
            yield Commit(found.last_index, found.last_term)
        marks = CommitMarks.decode(MarkFile(folder.files, f"{folder.path}/{COMMITS_NAME}").read())
        for mark in marks.own, *map(marks.mark_of, disk_ids):
            yield Commit(mark.raft_index, mark.term)
        if folder.mark is not None and folder.mark.fence:
            return  # a refused `rejoin` has written the uncommitted batches too
        for name in filter(str.isdecimal, folder.list_inside(folder.streams_folder)):
            yield from self._applied_commits(int(name))

    def _applied_commits(self, stream_id: int) -> Iterator[Commit]:
        """Yield the entries of the batches that a stream's last file has beyond the checkpoint."""
        files, folder = self.folder.files, self.folder.stream_folder(stream_id)
        names = segment_names(files.listdir(folder))
        if not names or names[-1].generation:
            return
        sizes = dict(self._logs.get(stream_id, LogState()).segments)
        store = Store.open(files, store_path(folder, *names[-1]), is_durable=True)
        with closing(store), suppress(CorruptBatch):  # a crash can leave a torn end
            for batches in store.scan(sizes.get(names[-1].base_offset, 0), _SCAN_BYTES):
                yield Commit(batches[-1].index, batches[-1].term)

    def committed_index(self, commits: Collection[Commit]) -> int:
        """Return the Raft index up to which `commits` show that this folder's log is committed.

        A commit covers the earlier entries of its term, which come from the same leader.
        """
        newest_by_term = {term: index for index, term in sorted(commits)}
        covered = (
            at for at, each in self.entries.items() if at <= newest_by_term.get(each.term, 0)
        )
        return max(self._checkpoint.raft_index, max(covered, default=0))

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; None if the folder does not have it, or no longer does."""
        if index == self._checkpoint.raft_index:
            return self._checkpoint.term
        return self.entries[index].term if index in self.entries else None


def _fingerprint(frame: WalFrame) -> _Fingerprint:
    return _Fingerprint(frame.term, xxh3_64_intdigest(frame.payload))
