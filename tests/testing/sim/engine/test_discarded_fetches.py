"""The pieces of a cancelled, replaced or invalid fetch do not harm the next one."""

from __future__ import annotations

import pytest

from cute_logger.replication.engine.recovery.startup import recover
from cute_logger.replication.streams.snapshots.staging import Piece, Staging
from support.installs import (
    CONFIG,
    THERE,
    Fetching,
    fetch,
    fetched,
    grown,
    is_whole,
    read_all,
    run_steps,
)

STALE_COUNT = 100


class Interrupted:
    """A node with a staged snapshot, and more stale pieces than one step removes."""

    def __init__(self, *, has_wrong_piece: bool = False) -> None:
        self.disk, staging, pieces, _ = fetched(0)
        for base_offset in range(STALE_COUNT):
            staging.write_piece(Piece(0, base_offset, 0, 4), 0, b"torn")
        if has_wrong_piece:
            staging.write_piece(pieces[2], 0, read_all(self.disk, staging._path(pieces[1])))
        self.first_piece = staging._path(pieces[0])
        self.disk.end_process()
        self.node = recover(CONFIG, self.disk)
        self.fetching = Fetching(self.disk, self.node)

    def stale_count(self) -> int:
        return len(self.disk.listdir(self.node.folder.stream_folder(0)))

    def check_installation(self) -> None:
        self.disk.end_process()
        assert is_whole(recover(CONFIG, self.disk), THERE)


def test_discarding_a_cancelled_fetch_spares_the_next_one() -> None:
    case = Interrupted()
    case.fetching.catchup.cancel()
    case.fetching.runtime.run_job()
    assert 0 < case.stale_count() < STALE_COUNT
    fetch(case.disk, case.node)
    case.fetching.runtime.run_jobs()
    case.check_installation()


def test_fetch_gets_the_space_of_a_cancelled_one() -> None:
    case = Interrupted()
    case.fetching.catchup._room_bytes = lambda: 0 if case.stale_count() else 1 << 30
    case.fetching.catchup.cancel()
    case.fetching.runtime.run_job()
    case.fetching.runtime._waiting.clear()  # its next step is late
    assert case.fetching.attempt()
    case.check_installation()


def test_invalid_snapshot_is_reported_and_not_reused_if_the_leader_changes(caplog) -> None:
    case = Interrupted(has_wrong_piece=True)
    assert not case.fetching.attempt("n2", until=lambda: case.stale_count() < STALE_COUNT)
    assert "fetched snapshot is invalid" in caplog.text
    assert case.fetching.attempt("n3")
    case.check_installation()


def test_fetch_gets_the_space_of_a_replaced_one() -> None:
    case = Interrupted()
    case.disk.remove(case.first_piece)

    def room_bytes() -> int:
        has_checkpoint = case.disk.exists(f"{case.node.folder.path}/checkpoint.fetching")
        return 0 if has_checkpoint and case.stale_count() else 1 << 30

    case.fetching.catchup._room_bytes = room_bytes
    assert case.fetching.attempt()
    case.check_installation()


def test_fetch_with_enough_space_keeps_other_pieces_for_a_later_offer() -> None:
    case = Interrupted()
    case.disk.remove(case.first_piece)
    assert not case.fetching.attempt(until=lambda: case.disk.exists(case.first_piece))
    assert case.stale_count() == STALE_COUNT


def test_invalid_snapshot_is_discarded_without_another_offer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{Staging.__module__}.STEP_FILES", 1)
    case = Interrupted(has_wrong_piece=True)
    assert not case.fetching.attempt()
    assert run_steps(Staging(case.disk, case.node.folder).unsynced_paths_steps()) == []


@pytest.mark.parametrize("seed", range(5))
def test_discarded_piece_does_not_return_after_a_power_loss(seed: int) -> None:
    """The next snapshot needs nothing of its stream, so its commit does not sync that folder."""
    disk, node = grown(seed, THERE)
    staging = Staging(disk, node.folder)
    staging.write_piece(Piece(1, 0, 0, 4), 0, b"torn")
    disk.sync_folder(node.folder.stream_folder(1))
    run_steps(staging.discard_steps())
    fetch(disk, node)
    disk.lose_power()
    assert is_whole(recover(CONFIG, disk), THERE)
