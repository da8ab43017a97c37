"""A node's handling of its own disk's rollback, and the upkeep of the marks that reveal one.

A disk is *rolled back* if it has lost the newest part of what it had made durable. The log's end
mark shows that at the start (`storage/wal/end_mark.py`), or a peer's commit mark does
(`raft/commit_marks.py`). The folder then gets a new disk id, and keeps its data. To Raft it is a
new server, which votes only after a leader has promoted it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING

from ....storage.errors import LogTooShort, StorageError
from ....storage.folder.data_folder import DataFolder
from ....storage.wal.end_mark import EndMark
from ....storage.wal.wal import Wal
from ...config import ReplicaConfig, address_text
from ...raft.members import Config, Members
from ...runtime.runtime import WorkerThread
from ...streams.disk.damaged_data import is_established

if TYPE_CHECKING:  # commands that work on stopped folders need no Raft core
    from ...streams.disk.work_context import WorkContext

logger = logging.getLogger(__name__)

ROLLED_BACK = "this disk was rolled back: the node keeps its data, and votes once it has caught up"
REJOINED = "this node has rejoined after the rollback of its disk"
RUNBOOK = "docs/runbooks/disk-gone.md"
REPORTED_S = 86_400.0
"""Time for which the status still names a rollback after the node has rejoined."""


class SoleCopyRolledBack(StorageError):
    """The disk of a cluster's only node was rolled back, so no leader can promote it."""


def renew_disk(folder: DataFolder, reason: str) -> None:
    """Give a rolled-back folder a new disk id, and log why. Blocks; raises OSError."""
    logger.error(ROLLED_BACK, extra={"reason": reason, "runbook": RUNBOOK})
    folder.renew_disk_id(reason)


def open_marked_log(folder: DataFolder, open_log: Callable[..., Wal]) -> Wal:
    """Call `open_log`, which takes `known_end`; first renew the disk id if the log is too short."""
    try:
        wal = open_log(known_end=EndMark(folder.log_end, folder.disk_id).read())
    except LogTooShort as error:
        renew_disk(folder, str(error))
        wal = open_log()
    wal.record_ends_in(EndMark(folder.log_end, folder.disk_id))
    return wal


def check_can_rejoin(config: ReplicaConfig, folder: DataFolder, members: Members) -> None:
    """Raise SoleCopyRolledBack if the disk was rolled back, and the node knows no other."""
    is_alone = not config.peers and len(members.newest.members) == 1
    if folder.rollback is None or members.is_voter or not is_alone:
        return
    raise SoleCopyRolledBack(
        f"{folder.path} may have lost acknowledged records, and no other node has them:"
        f" {folder.rollback}. Restore a backup, or continue without those records by"
        f" `cute recover force {folder.path} --id {config.id} --cluster"
        f" {config.id}={address_text(config.address)} --confirm {members.cluster_id}`;"
        f" see {RUNBOOK}"
    )


def disk_id_known_to(config: Config, folder: DataFolder) -> str:
    """Return the id under which the members in `config` know this folder."""
    listed = config.get(folder.node_id)
    if folder.rollback is None or listed is None or listed.disk_id is None:
        return folder.disk_id
    return listed.disk_id


class Rollbacks:
    """Stores the commit marks, and tracks this node's return after a rollback."""

    def __init__(self, context: WorkContext) -> None:
        self.reason = context.folder.rollback
        """The evidence of this disk's rollback, until `REPORTED_S` after the node has rejoined."""
        self._core = context.core
        self._machine = context.machine
        self._folder = context.folder
        self._jobs = context.jobs
        self._rejoined_at: float | None = None
        self._saved = self._encode_marks()
        self._is_saving = False

    @property
    def has_rejoined(self) -> bool | None:
        """True once the node has its former role again; None without a `reason`."""
        return None if self.reason is None else self._rejoined_at is not None

    def poll(self, now: float) -> None:
        self._core.advance_commit_mark()
        if not self._is_saving and (payload := self._encode_marks()) != self._saved:
            self._is_saving = True
            job = partial(self._folder.commit_marks.write, payload)
            self._jobs.run(WorkerThread.RELOAD, job, partial(self._on_saved, payload))
        if self.reason is not None:
            self._track_return(now)

    def _encode_marks(self) -> bytes:
        members = self._core.members
        return members.marks.encode(members.cluster_id)

    def _on_saved(self, payload: bytes, done: Future[bool]) -> None:
        self._is_saving = False
        if done.result():
            self._saved = payload

    def _track_return(self, now: float) -> None:
        if self._rejoined_at is not None:
            if now >= self._rejoined_at + REPORTED_S:
                self.reason = None
        elif self._core.synced and is_established(self._machine.members, self._folder):
            self._rejoined_at = now
            logger.info(REJOINED)
            self._jobs.run(WorkerThread.STREAMS, self._folder.end_rollback)
