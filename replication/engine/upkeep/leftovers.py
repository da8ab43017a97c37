"""Removes the copies of records that a data folder keeps beside its log and streams.

Retention and compaction do not reach these copies, so an erased record would stay in them:

    replaced-CLUSTER_ID/          the log and checkpoint from before a forced recovery
    checkpoint.fetching, *.piece  a snapshot whose fetch was interrupted and never resumed
    streams/<stream>/             a deleted stream whose removal such a fetch postponed

`*.damaged` may be the only copy of a record, so it stays until the repair ends. Releases before
0.4.0 promised to keep `replaced-…`, so a folder that no later release made is only reported.
"""

from __future__ import annotations

import logging
import math
import re
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

import msgspec

from ....storage.errors import StorageError
from ....storage.folder.data_folder import ASIDE_SUFFIX
from ...runtime import clock
from ...runtime.runtime import WorkerThread
from ...streams.disk.work_context import WorkContext
from ...streams.snapshots.staging import DiskSteps, Staging, StepSize
from ..recovery.forced_recovery import EVENTS

logger = logging.getLogger(__name__)

KEEP_S: Final = 86_400.0
"""Time from the node's start, or from its last fetch of a snapshot, until leftovers are removed."""
RETRY_S: Final = 60.0
"""Interval between attempts to remove a leftover that could not be removed."""
LIST_S = 5.0
"""Interval between checks whether the operator has deleted a reported leftover."""
_REPLACED: Final = re.compile(r"replaced-[0-9a-f]{32}")
_KEPT: Final = "no recovery by 0.4.0 or later made it, so it stays until you delete it"


class _Recovery(msgspec.Struct):
    """The fields of a `Recovery` that say which folder it left, and whether that may be removed."""

    kept_in: str
    committed_index: int | None = None
    """Absent before 0.4.0."""


class Leftovers:
    def __init__(self, context: WorkContext) -> None:
        self._jobs = context.jobs
        self._machine = context.machine
        self._files = context.files
        self._folder = context.folder
        self._stream_files = context.stream_files
        self._due_at = clock.now() + KEEP_S
        self.overdue: dict[str, str] = {}
        """Leftovers that stay, or still exist after `KEEP_S`: the reason for each, by path."""
        self._is_listed = not any(map(_REPLACED.fullmatch, self._files.listdir(self._folder.path)))
        self._list_at = math.inf

    def poll(self, now: float, *, is_fetching: bool) -> None:
        if is_fetching:
            self._due_at = now + KEEP_S
        elif now >= self._due_at:
            self._due_at = now + KEEP_S
            self._check(removes=True)
        elif not self._is_listed:
            self._check(removes=False)
        elif now >= self._list_at:
            self._list_at = math.inf
            self._jobs.run(WorkerThread.STREAMS, self._existing_leftovers, self._on_removed)

    def _existing_leftovers(self) -> dict[str, str]:
        found = self.overdue.items()
        return {path: why for path, why in found if why != _KEPT or self._files.exists(path)}

    def _check(self, *, removes: bool) -> None:
        """Update `overdue` on the streams thread; with `removes`, remove the leftovers first."""
        self._is_listed, events = True, self._machine.streams.get(EVENTS)
        where = (events.id, events.log_start_offset) if events is not None else None

        def steps() -> DiskSteps[dict[str, str]]:
            expiring = self._expiring_copies(where)
            if removes:
                return (yield from self._remove(expiring))
            return self._retained_copies(expiring)

        self._jobs.run_steps(WorkerThread.STREAMS, steps(), self._on_removed)

    def _expiring_copies(self, where: tuple[int, int] | None) -> set[str]:
        """Read the recoveries from a stream id and offset on; an unreadable one keeps its copy."""
        names = set[str]()
        if where is None:
            return names
        stream_id, offset = where
        with suppress(StorageError, msgspec.DecodeError):
            while batches := self._stream_files.read(stream_id, offset, 1):
                offset = batches[-1].next_offset
                for record in (each for batch in batches for each in batch.records()):
                    done = msgspec.json.decode(record.value or b"", type=_Recovery)
                    if done.committed_index is not None:
                        names.add(done.kept_in)
        return names

    def _retained_copies(self, expiring: set[str]) -> dict[str, str]:
        """Return the copies of forced recoveries that only the operator removes. Blocks."""
        names = filter(_REPLACED.fullmatch, self._files.listdir(self._folder.path))
        return {f"{self._folder.path}/{name}": _KEPT for name in names if name not in expiring}

    def _remove(self, expiring: set[str]) -> DiskSteps[dict[str, str]]:
        """Remove the leftovers, and return the copies that remain."""
        files, folder = self._files, self._folder
        staging = Staging(files, folder)
        remaining = self._retained_copies(expiring)
        try:
            yield from staging.until_next_fetch(self._clean_streams_folder(staging))
        except OSError as error:  # such as a file that another program has put there
            remaining[folder.streams_folder] = f"cannot remove leftover files: {error}"
        for name in files.listdir(folder.path):
            path = f"{folder.path}/{name}"
            if name.endswith(ASIDE_SUFFIX) and folder.is_repairing:
                remaining[f"{folder.path}/*{ASIDE_SUFFIX}"] = "the repair has not finished"
            elif _REPLACED.fullmatch(name) and name in expiring:
                try:
                    files.remove_folder(path)
                except OSError as error:  # such as a folder that belongs to another user
                    remaining[path] = f"cannot remove it: {error}"
                else:
                    logger.info("removed the copy made by a forced recovery", extra={"path": path})
        return remaining

    def _clean_streams_folder(self, staging: Staging) -> DiskSteps[None]:
        yield from staging.discard_steps()
        logs = self._stream_files
        step = StepSize()
        for name in filter(str.isdecimal, self._files.listdir(self._folder.streams_folder)):
            if logs.log(int(name)) is None and not logs.held.retained_segments(int(name)):
                with suppress(FileNotFoundError):  # another job has removed it since the listing
                    self._files.remove_folder(f"{self._folder.streams_folder}/{name}")
                yield
            step.add(0)
            yield from step.end_if_full()

    def _on_removed(self, done: Future[dict[str, str]]) -> None:
        known, self.overdue = self.overdue, done.result()
        for path, reason in self.overdue.items():
            if path not in known:
                logger.warning("%s may still hold removed records: %s", path, reason)
        if any(reason != _KEPT for reason in self.overdue.values()):
            self._due_at = min(self._due_at, clock.now() + RETRY_S)
        if _KEPT in self.overdue.values():
            self._list_at = clock.now() + LIST_S
