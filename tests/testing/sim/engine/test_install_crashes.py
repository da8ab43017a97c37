"""A snapshot's installation, interrupted at each change that it makes to the disk."""

from __future__ import annotations

from contextlib import suppress

import pytest

from cute_logger.replication.engine.recovery.startup import recover
from cute_logger.replication.streams.disk.local_extent import LocalExtent
from cute_logger.replication.streams.snapshots.staging import BadSnapshot, Piece, plan_pieces
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.sealed import Compacted
from cute_logger.testing.sim.engine.world.disk import Stopped
from support.installs import CONFIG, HERE, THERE, fetched, is_whole, run_steps


def changes_in_all() -> int:
    disk, staging, pieces, held = fetched(0)
    before = disk.changes
    run_steps(staging.commit_steps(pieces, held))
    disk.end_process()
    recover(CONFIG, disk)
    return disk.changes - before


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
def test_interrupted_install_leaves_the_old_or_the_new_state(power: bool) -> None:
    total = changes_in_all()
    assert total > 20
    outcomes = set()
    for change in range(total + 1):
        disk, staging, pieces, held = fetched(change)
        disk.stop_after = change
        is_committed = False
        try:
            run_steps(staging.commit_steps(pieces, held))
            is_committed = True
            left = disk.stop_after
            disk.end_process()
            disk.stop_after = left
            recover(CONFIG, disk)
        except Stopped:
            pass
        if power:
            disk.lose_power()
        disk.end_process()
        node = recover(CONFIG, disk)
        index = node.machine.applied_index
        assert is_whole(node, index), f"stopped at change {change}"
        assert index == THERE or not is_committed, f"stopped at change {change}"
        outcomes.add(index)
    assert outcomes == {HERE, THERE}


def test_installed_files_survive_a_power_loss_after_an_interrupted_start() -> None:
    """The next process finds the files in place, but their names have not been synced."""
    for change in range(changes_in_all()):
        for seed in range(5):
            disk, staging, pieces, held = fetched(seed)
            run_steps(staging.commit_steps(pieces, held))
            disk.end_process()
            disk.stop_after = change
            with suppress(Stopped):
                recover(CONFIG, disk)
            disk.end_process()
            recover(CONFIG, disk)
            disk.lose_power()
            assert is_whole(recover(CONFIG, disk), THERE), f"stopped at change {change}"


def test_a_piece_of_an_earlier_fetch_that_is_not_wanted_any_more_is_not_installed() -> None:
    """The node has since caught up from the log: it has the segment, part of which was staged."""
    disk, staging, pieces, held = fetched(0)
    base_offset, size = held[1].state.segments[0]
    staging.write_piece(Piece(1, base_offset, 0, size), 0, b"torn")
    run_steps(staging.commit_steps(pieces, held))
    disk.lose_power()
    assert is_whole(recover(CONFIG, disk), THERE)


def test_deleted_stream_may_lose_its_folder_between_the_removals_of_its_pieces() -> None:
    disk, staging, pieces, held = fetched(0)
    obsolete = [Piece(2, base_offset, 0, 4) for base_offset in range(100)]
    for piece in obsolete:
        staging.write_piece(piece, 0, b"torn")
    folder = staging._folder.stream_folder(2)
    steps = staging.commit_steps(pieces, held)
    while len(disk.listdir(folder)) == len(obsolete):
        next(steps)
    assert disk.listdir(folder)
    disk.remove_folder(folder)
    run_steps(steps)
    disk.lose_power()
    assert is_whole(recover(CONFIG, disk), THERE)


def test_a_snapshot_that_is_given_up_although_it_was_complete_leaves_the_old_state() -> None:
    """During verification, another offer arrived, or the log turned out to be sufficient."""
    disk, staging, pieces, held = fetched(0)
    run_steps(staging.commit_steps(pieces, held))
    before = disk.changes
    run_steps(staging.discard_steps())
    changes = disk.changes - before
    disk.end_process()
    assert is_whole(recover(CONFIG, disk), HERE)
    for change in range(changes):
        disk, staging, pieces, held = fetched(change)
        run_steps(staging.commit_steps(pieces, held))
        disk.stop_after = change
        with pytest.raises(Stopped):
            run_steps(staging.discard_steps())
        disk.lose_power()
        node = recover(CONFIG, disk)
        assert is_whole(node, node.machine.applied_index), f"stopped at change {change}"


def test_restarted_fetch_does_not_write_into_a_complete_one() -> None:
    disk, staging, pieces, held = fetched(0)
    run_steps(staging.commit_steps(pieces, held))
    staging.begin()
    staging.write_piece(pieces[-1], pieces[-1].start, b"of another snapshot")
    disk.end_process()
    assert is_whole(recover(CONFIG, disk), HERE)


def test_only_missing_data_is_fetched() -> None:
    _, _, pieces, held = fetched(0)
    here = held[1].state.segments[-1]
    assert pieces[0].start == here[1]
    assert [piece.start for piece in pieces[1:]] == [0] * (len(pieces) - 1)
    assert len(pieces) > 2


def test_a_flipped_bit_is_noticed_and_its_piece_is_removed() -> None:
    for number in range(3):
        disk, staging, pieces, held = fetched(0)
        piece = pieces[number]
        staging.write_piece(piece, piece.start + 700, b"\xff")
        with pytest.raises(BadSnapshot):
            run_steps(staging.commit_steps(pieces, held))
        assert staging.staged_bytes(piece) == 0
        disk.end_process()
        assert is_whole(recover(CONFIG, disk), HERE)


def test_bytes_that_break_the_digest_chain_are_detected() -> None:
    """The bytes come from another log and are valid by themselves, but break the digest chain."""
    _, staging, pieces, held = fetched(0)
    strange = {1: LocalExtent(held[1].state, bytes(15) + b"\1")}
    with pytest.raises(BadSnapshot, match="does not follow"):
        run_steps(staging.commit_steps(pieces, strange))


def test_a_log_that_disagrees_is_fetched_whole() -> None:
    wanted = {1: LogState(0, 100, ((0, 500), (40, 300)))}
    longer = {1: LocalExtent(LogState(0, 60, ((0, 900),)), b"")}
    assert plan_pieces(wanted, longer) == [Piece(1, 0, 0, 500), Piece(1, 40, 0, 300)]


def test_segment_that_only_the_source_has_compacted_is_fetched_whole() -> None:
    local = LocalExtent(LogState(0, 5, ((0, 300),)), bytes(16))
    compacted = Compacted(0, 1, bytes(16), bytes(16))
    wanted = LogState(0, 20, ((0, 500), (20, 0)), (compacted,))
    assert plan_pieces({1: wanted}, {1: local}) == [Piece(1, 0, 0, 500, 1, compacted)]
