"""Fetched bytes are verified once, as they arrive, whatever the offers and leaders."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from cute_logger.replication.engine.recovery.startup import recover
from cute_logger.replication.streams.snapshots import catchup
from cute_logger.replication.streams.snapshots import staging as staging_module
from cute_logger.replication.streams.snapshots.piece_scan import PieceScan
from cute_logger.replication.streams.snapshots.staging import BadSnapshot
from cute_logger.storage.segments.names import index_path, store_path
from cute_logger.storage.segments.store import parse_all
from cute_logger.testing.sim.engine.world.disk import SimFile
from support.installs import (
    CONFIG,
    HERE,
    THERE,
    Fetching,
    fetched,
    grown,
    is_whole,
    read_all,
    run_steps,
)


@pytest.fixture
def read_bytes(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The bytes that were read, by file extension. Responses are smaller than a batch."""
    counts = Counter[str]()
    original = SimFile.read_at

    def read_at(self: SimFile, position: int, length: int) -> bytes:
        data = original(self, position, length)
        counts[self._path.rpartition(".")[2]] += len(data)
        return data

    monkeypatch.setattr(SimFile, "read_at", read_at)
    monkeypatch.setattr(catchup, "PIECE_BYTES", 1000)
    return counts


def first_segment() -> bytes:
    disk, node = grown(0, THERE)
    return read_all(disk, store_path(node.folder.stream_folder(1), 0))


def scan_of(data: bytes, step: int) -> PieceScan:
    scan = PieceScan()
    for position in range(0, len(data), step):
        scan.add(data[position : position + step])
    return scan


@pytest.mark.parametrize("step", [1, 95, 96, 1000, 1 << 20])
def test_result_does_not_depend_on_the_size_of_responses(step: int) -> None:
    data = first_segment()
    last = parse_all(data)[0][-1]
    scan = scan_of(data, step)
    assert scan.verified_bytes == len(data)
    assert scan.following == (last.digest(), last.next_offset)


def test_scan_stops_at_any_changed_byte_and_at_a_missing_batch() -> None:
    first, second, third, *_ = (bytes(batch.data) for batch in parse_all(first_segment())[0])
    assert scan_of(first + third, 500).verified_bytes == len(first)
    for position in range(len(second)):
        changed = bytearray(second)
        changed[position] ^= 1
        assert scan_of(first + changed + third, 500).verified_bytes == len(first)


def test_changes_of_leader_repeat_neither_the_fetch_nor_its_check(read_bytes, monkeypatch) -> None:
    monkeypatch.setattr(staging_module, "SMALL_PIECE_BYTES", 1)
    disk, node = grown(0, HERE)
    fetching = Fetching(disk, node)

    def staged_bytes() -> int:
        progress = fetching.catchup.progress
        return progress.staged_bytes if progress else 0

    for leader, goal in [("n2", 15_000), ("n3", 30_000), ("n2", 45_000)]:
        assert not fetching.attempt(leader, until=lambda goal=goal: staged_bytes() >= goal)
    total_bytes = fetching.catchup.progress.total_bytes
    assert fetching.attempt("n3")
    assert fetching.catchup.fetched_bytes < 1.1 * total_bytes
    assert read_bytes["piece"] < 0.1 * total_bytes

    source, leader_node = grown(0, THERE)
    for base_offset, _ in leader_node.stream_files.sync()[1].segments[2:-1]:
        path = index_path(node.folder.stream_folder(1), base_offset)
        assert read_all(disk, path) == read_all(source, path)
    disk.lose_power()
    assert is_whole(recover(CONFIG, disk), THERE)


def test_pieces_of_an_earlier_process_are_read_for_one_offer_only(read_bytes, caplog) -> None:
    disk, _, pieces, _ = fetched(0)
    disk.end_process()
    fetching = Fetching(disk, recover(CONFIG, disk))
    assert fetching.attempt("n2")
    assert read_bytes.pop("piece") >= sum(piece.size for piece in pieces)
    fetching.attempt("n3")
    assert read_bytes["piece"] == 0
    disk.end_process()
    assert is_whole(recover(CONFIG, disk), THERE)
    assert caplog.text == ""


def test_shorter_piece_of_an_older_snapshot_is_checked_against_its_own_end() -> None:
    disk, staging, (*pieces, last), local = fetched(0)
    *_, previous, newest = parse_all(read_all(disk, staging._path(last)))[0]
    shorter = replace(last, end=last.end - newest.size)
    run_steps(staging.commit_steps([*pieces, replace(shorter, digest=previous.digest())], local))
    with pytest.raises(BadSnapshot, match="its last batch"):
        run_steps(staging.commit_steps([*pieces, replace(shorter, digest=newest.digest())], local))


def test_discarded_pieces_leave_no_offset_indexes(monkeypatch) -> None:
    monkeypatch.setattr(staging_module, "SMALL_PIECE_BYTES", 1)
    disk, staging, _, _ = fetched(0)
    run_steps(staging.discard_steps())
    untouched, node = grown(0, HERE)
    folder = node.folder.stream_folder(1)
    assert disk.listdir(folder) == untouched.listdir(folder)


def test_pieces_that_a_power_loss_has_torn_are_fetched_again_alone() -> None:
    disk, staging, pieces, _ = fetched(0)
    disk.end_process()
    torn = pieces[1:3]
    for piece in torn:
        disk.find_file(staging._path(piece)).rot(piece.size - 100, b"\xff" * 100)
    fetching = Fetching(disk, recover(CONFIG, disk))
    assert not fetching.attempt("n2")
    assert [piece for piece in pieces if staging.staged_bytes(piece) < piece.size] == torn
    assert fetching.attempt("n2")
    disk.lose_power()
    assert is_whole(recover(CONFIG, disk), THERE)
