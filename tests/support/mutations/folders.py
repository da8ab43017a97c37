"""Deliberate bugs in how a node handles damage to its data folder."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest

from cute_logger.replication.engine.recovery import startup
from cute_logger.storage.errors import Damaged
from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder import data_folder as folder
from cute_logger.storage.folder.data_folder import set_aside
from cute_logger.storage.wal import frame as wal_frame
from cute_logger.storage.wal import replay as wal_replay
from cute_logger.storage.wal.wal import Wal
from support.mutations.registry import ONE_APPENDER, mutation

DAMAGED_LOGS = replace(
    ONE_APPENDER,
    name="damaged logs",
    faults={"rot_log": 12, "kill_leader": 3, "isolate": 3},
    fault_every_s=0.3,
    duration_s=10.0,
)


@mutation(
    "rot in the log is taken for a torn end",
    "wal_frame.find_durable_mark",
    DAMAGED_LOGS,
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal_replay, "find_durable_mark", lambda file, seed, position, size: None)


@mutation("the log's checksums are not checked", "wal_frame.crc32c", "folders", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal_frame, "crc32c", lambda data, crc=0: 0)


@mutation(
    "the checkpoint's checksums are not checked", "checkpoint._next_crc", "folders", is_rare=True
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint, "_next_crc", lambda crc, length, body: 0)


@mutation(
    "a log that begins behind its checkpoint is believed",
    "Wal._align_with_checkpoint",
    "yesterday",
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Wal._align_with_checkpoint

    def fit(self: Wal, after: int, after_term: int) -> None:
        if after >= self._base_index:
            original(self, after, after_term)

    patch.setattr(Wal, "_align_with_checkpoint", fit)


@mutation("who lost data comes back as who promised it", "folder.set_aside", "folders")
def _(patch: pytest.MonkeyPatch) -> None:
    def keep_disk_id(path: str, node_id: str, files: FileSystem) -> None:
        with pytest.MonkeyPatch.context() as inner:
            with suppress(Damaged):
                disk_id = folder._check_or_claim(files, path, node_id).disk_id
                inner.setattr(folder, "_new_disk_id", lambda: disk_id)
            set_aside(path, node_id, files)

    patch.setattr(startup, "set_aside", keep_disk_id)
