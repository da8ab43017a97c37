"""Removes the copies of records that a data folder keeps beside its log and streams.

Retention and compaction do not reach these copies, so an erased record would stay in them:

    replaced-CLUSTER_ID/          the log and checkpoint from before a forced recovery
    checkpoint.fetching, *.piece  a snapshot whose fetch was interrupted and never resumed
    streams/<stream>/             a deleted stream whose removal such a fetch postponed

`*.damaged` may be the only copy of a record, so it stays until the repair ends.
"""

from __future__ import annotations

import logging
import re
from concurrent.futures import Future
from typing import Final

from ...storage.folder.data_folder import ASIDE_SUFFIX
from ..runtime import clock
from ..runtime.runtime import WorkerThread
from ..streams.disk.work_context import WorkContext
from ..streams.snapshots.staging import Staging

logger = logging.getLogger(__name__)

KEEP_S: Final = 86_400.0
"""Time from the node's start, or from its last fetch of a snapshot, until leftovers are removed."""
RETRY_S: Final = 60.0
"""Interval between attempts to remove a leftover that could not be removed."""
_REPLACED: Final = re.compile(r"replaced-[0-9a-f]{32}")


class Leftovers:
    def __init__(self, context: WorkContext) -> None:
        self._jobs = context.jobs
        self._files = context.files
        self._folder = context.folder
        self._stream_files = context.stream_files
        self._due_at = clock.now() + KEEP_S
        self.overdue: dict[str, str] = {}
        """Leftovers that still exist after `KEEP_S`: the reason for each, by path."""

    def poll(self, now: float, *, is_fetching: bool) -> None:
        if is_fetching:
            self._due_at = now + KEEP_S
        elif now >= self._due_at:
            self._due_at = now + KEEP_S
            self._jobs.run(WorkerThread.STREAMS, self._remove, self._removed)

    def _remove(self) -> dict[str, str]:
        """Remove the leftovers, and return the copies that remain. Blocks."""
        files, folder, logs = self._files, self._folder, self._stream_files
        remaining = {}
        try:
            Staging(files, folder).discard()
            for name in filter(str.isdecimal, files.listdir(folder.streams_folder)):
                if logs.log(int(name)) is None and not logs.held.kept(int(name)):
                    files.remove_folder(f"{folder.streams_folder}/{name}")
        except OSError as error:  # such as a file that another program has put there
            remaining[folder.streams_folder] = f"cannot remove leftover files: {error}"
        for name in files.listdir(folder.path):
            path = f"{folder.path}/{name}"
            if name.endswith(ASIDE_SUFFIX) and folder.is_repairing:
                remaining[f"{folder.path}/*{ASIDE_SUFFIX}"] = "the repair has not finished"
            elif _REPLACED.fullmatch(name):
                try:
                    files.remove_folder(path)
                except OSError as error:  # such as a folder that belongs to another user
                    remaining[path] = f"cannot remove it: {error}"
                else:
                    logger.info("removed the copy made by a forced recovery", extra={"path": path})
        return remaining

    def _removed(self, done: Future[dict[str, str]]) -> None:
        known, self.overdue = self.overdue, done.result()
        for path, reason in self.overdue.items():
            if path not in known:
                logger.warning("%s may still hold removed records: %s", path, reason)
        if self.overdue:
            self._due_at = min(self._due_at, clock.now() + RETRY_S)
