"""Deliberate bugs in checkpoints, snapshots and trims, including reintroduced past bugs."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any

import pytest

from cute_logger.replication.engine.recovery import startup
from cute_logger.replication.state.sections import Snapshot
from cute_logger.replication.streams.disk.checkpoints import Persistence
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.snapshots import staging as install
from cute_logger.replication.streams.snapshots.staging import Piece, Staging
from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.files import state_of
from support.mutations.registry import mutation

STOPS_IN_THE_MIDDLE = Mode(
    "stops in the middle",
    {"power_writing": 6, "kill_writing": 1},
    fault_every_s=0.4,
    duration_s=15.0,
    readers=0,
    consumers=0,
    claimers=0,
    workers=0,
    has_indexes=False,
    varies=False,
)


@mutation(
    "the checkpoint is saved before the segments are synced",
    "Persistence._save",
    STOPS_IN_THE_MIDDLE,
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Persistence._save

    def capture(self: StreamFiles, stream_id: int) -> None:
        if stream_id in self._uncaptured:
            self._uncaptured.remove(stream_id)
            self._captured[stream_id] = state_of(self._logs[stream_id])

    def save(self: Persistence, *args: Any) -> Generator[Any, None, bool]:
        is_saved = yield from original(self, *args)
        self._stream_files.sync()
        return is_saved

    patch.setattr(StreamFiles, "_sync_for_checkpoint", capture)
    patch.setattr(Persistence, "_save", save)


def trimmed_files_go_first(patch: pytest.MonkeyPatch) -> None:
    original = Persistence._checkpoint_steps

    def steps(self: Persistence, snapshot: Snapshot, deleted: list[int]) -> Iterator[Any]:
        self._stream_files.sync()
        if not self.is_fetching:
            self._stream_files.remove([])
        yield from original(self, snapshot, deleted)

    patch.setattr(Persistence, "_checkpoint_steps", steps)


@mutation("a snapshot is put in place by half", "install.finish_install", "snapshots")
def put_in_place_by_half(patch: pytest.MonkeyPatch) -> None:
    def finish(files: FileSystem, folder: DataFolder) -> None:
        """Replace the old checkpoint before all pieces are in place."""
        fetched = checkpoint.path_in(folder.path) + install.FETCHED
        if files.exists(fetched):
            files.rename(fetched, checkpoint.path_in(folder.path))
            files.sync_folder(folder.path)
            for path in install._pieces(files, folder):
                install._install_piece(files, path)

    patch.setattr(startup, "finish_install", finish)


@mutation("a fetched snapshot is committed before it is synced", "Staging.write_piece", "snapshots")
def _(patch: pytest.MonkeyPatch) -> None:
    def write_piece(self: Staging, piece: Piece, position: int, data: bytes) -> None:
        self._files.make_folder(self._folder.stream_folder(piece.stream_id))
        self._write(self._path(piece), position - piece.start, data)
        self._sure.add(self._path(piece))

    patch.setattr(Staging, "write_piece", write_piece)


def all_that_is_applied_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    original = Persistence._drop_covered_log

    def forget_log(self: Persistence) -> None:
        before, self._checkpoint_index = self._checkpoint_index, self._machine.applied_index
        original(self)
        self._checkpoint_index = before

    patch.setattr(Persistence, "_drop_covered_log", forget_log)
