"""Rules for snapshots and the log after them that random runs test too rarely. Each is checked to
hold, and to fail with a deliberate bug."""

from __future__ import annotations

import errno
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from cute_logger.replication.engine.recovery.startup import Recovered, recover
from cute_logger.replication.raft.messages import SnapshotData, SnapshotOffer, SnapshotRead
from cute_logger.replication.state.commands import DeleteStream, TrimStream, encode_commands
from cute_logger.replication.streams.disk.checkpoints import Persistence
from cute_logger.replication.streams.disk.local_extent import LocalExtent
from cute_logger.replication.streams.snapshots import staging as install
from cute_logger.replication.streams.snapshots.staging import BadSnapshot, Piece, Staging
from cute_logger.replication.transport.fetcher import Fetcher, Steps
from cute_logger.storage.errors import StorageError
from cute_logger.storage.wal import recovery as wal_recovery
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped
from support.in_turn import InTurn
from support.installs import (
    CONFIG,
    THERE,
    catchup_of,
    fetch,
    fetched,
    grown,
    is_whole,
    payload,
    persistence_of,
    run_steps,
)
from support.mutations.registry import Break
from support.mutations.snapshots import (
    all_that_is_applied_is_forgotten,
    put_in_place_by_half,
    trimmed_files_go_first,
)

Rule = Callable[[], bool]
PINNED = 12


def a_stop_in_the_middle_leaves_the_old_state_or_the_new_one() -> bool:
    for change in range(60):
        disk, staging, pieces, held = fetched(change)
        run_steps(staging.commit_steps(pieces, held))
        disk.end_process()
        disk.stop_after = change
        try:
            recover(CONFIG, disk)
        except Stopped:
            disk.end_process()
            try:
                if not is_whole(recover(CONFIG, disk), THERE):
                    return False
            except StorageError:
                return False
        else:
            return change > 10
    raise AssertionError("an installation of so many changes")


def a_flipped_bit_is_noticed() -> bool:
    _, staging, pieces, held = fetched(0)
    staging.write_piece(pieces[1], pieces[1].start + 700, b"\xff")
    try:
        run_steps(staging.commit_steps(pieces, held))
    except BadSnapshot:
        return True
    return False


def a_log_that_does_not_follow_is_noticed() -> bool:
    _, staging, pieces, held = fetched(0)
    try:
        run_steps(staging.commit_steps(pieces, {1: LocalExtent(held[1].state, bytes(15) + b"\1")}))
    except BadSnapshot:
        return True
    return False


def test_sound_pieces_that_end_in_another_batch_are_noticed() -> None:
    """A node that rejoins may have such pieces in its folder."""
    _, staging, (*pieces, last), held = fetched(0)
    with pytest.raises(BadSnapshot, match="its last batch"):
        run_steps(staging.commit_steps([*pieces, replace(last, digest=bytes(15) + b"\1")], held))


def a_piece_of_an_earlier_fetch_is_not_installed() -> bool:
    disk, staging, pieces, held = fetched(0)
    base_offset, size = held[1].state.segments[0]
    staging.write_piece(Piece(1, base_offset, 0, size), 0, b"torn")
    run_steps(staging.commit_steps(pieces, held))
    disk.end_process()
    return is_whole(recover(CONFIG, disk), THERE)


def trimmed_files_stay_until_a_checkpoint_forgets_them() -> bool:
    for change in range(60):
        disk, node = grown(change, THERE)
        trim = encode_commands([TrimStream("s", THERE - 5, 1)])
        node.machine.apply(THERE + 1, 1, memoryview(trim))
        persistence = persistence_of(node, node.wal, disk)
        disk.stop_after = change
        try:
            persistence.checkpoint(lambda: None)
        except Stopped:
            disk.end_process()
            if recover(CONFIG, disk).stream_files.detected_damage:
                return False
        else:
            disk.stop_after = None
            first, *_ = disk.listdir(node.folder.stream_folder(1))
            assert not first.startswith("0" * 20), "nothing was trimmed"
            return True
    raise AssertionError("a checkpoint of so many changes")


def append(wal: Wal, node: Recovered, first: int, last: int) -> None:
    """Write entries to the log and apply them."""
    for index in range(first, last + 1):
        wal.append(index, 1, bytes(payload(index)))
        node.machine.apply(index, 1, payload(index))
        flush = wal.begin_flush()
        assert flush is not None
        flush.run()
        wal.end_flush(flush)


def the_log_behind_a_snapshot_that_is_fetched_stays() -> bool:
    disk, node = grown(0, 0)
    wal = Wal.open("/data/other", files=disk, segment_bytes_max=4 << 10)
    persistence = persistence_of(node, wal, disk)
    append(wal, node, 1, THERE)
    persistence.poll(PINNED, is_synced=True)
    persistence.checkpoint(lambda: None)
    assert wal.first_index > 1, "nothing was dropped at all"
    return wal.first_index <= PINNED + 1


def the_log_behind_the_checkpoint_stays() -> bool:
    disk, node = grown(0, 0)
    wal = Wal.open("/data/other", files=disk, segment_bytes_max=4 << 10)
    runtime = InTurn()
    persistence = persistence_of(node, wal, disk, runtime)
    append(wal, node, 1, THERE)
    persistence.checkpoint(lambda: None)
    append(wal, node, THERE + 1, 2 * THERE)
    runtime.run_jobs()
    assert wal.first_index > 1, "nothing was dropped at all"
    return wal.first_index <= THERE + 1


def what_a_failed_fsync_lost_is_written_again() -> bool:
    disk = SimDisk(Random(1))
    disk.is_usable = True
    wal = Wal.open("/wal", files=disk)
    wal.append(1, 1, b"x")
    flush = wal.begin_flush()
    assert flush is not None
    disk.loses_on_failure, disk.failure_errno, disk.fail_after = True, errno.EIO, 1
    with pytest.raises(OSError, match="Input/output error"):
        flush.run()
    disk.end_process()
    index = Wal.open("/wal", files=disk).last_index
    return Wal.open("/wal", files=disk.synced_only(without="")).last_index == index == 1


def what_a_failed_fsync_lost_of_a_piece_is_written_again() -> bool:
    """The next process considers the piece complete, and must not trust the page cache."""
    disk, staging, pieces, _ = fetched(0)
    piece = pieces[1]
    whole = staging.staged_bytes(piece)
    [(path, file)] = [each for each in disk.files_below("/data") if each[0].endswith(piece.name)]
    data = file.read(0, whole)
    disk.remove(path)
    staging.write_piece(piece, piece.start, data[:1000])
    disk.loses_on_failure, disk.failure_errno, disk.fail_after = True, errno.EIO, 1
    with pytest.raises(OSError, match="Input/output error"):
        staging.write_piece(piece, piece.start + 1000, data[1000:])
    disk.end_process()
    node = recover(CONFIG, disk)
    assert Staging(disk, node.folder).staged_bytes(piece) == whole
    fetch(disk, node)
    disk.end_process()
    recover(CONFIG, disk)
    disk.lose_power()
    return is_whole(recover(CONFIG, disk), THERE)


def a_disk_error_in_a_fetch_that_was_given_up_is_not_overlooked() -> bool:
    """Only a process's last write may be in doubt,
    because the next process rewrites only that one."""
    disk, node = grown(0, 10)
    sent: list[SnapshotRead] = []
    runtime = InTurn()
    catchup = catchup_of(disk, node, runtime, sent.append)
    catchup.on_offer("n2", SnapshotOffer(1, 1, 50, 1, size=100))
    runtime.run_jobs()
    catchup.on_data("n2", SnapshotData(sent[-1].request, b"f" * 100))
    runtime.run_job()  # measures the disk, and queues the write
    catchup.on_offer("n2", SnapshotOffer(1, 2, 60, 1, size=200))
    disk.failure_errno, disk.fail_after = errno.EIO, 0
    try:
        runtime.run_jobs()
    except OSError:
        return True
    return False


def an_answer_for_the_former_snapshot_is_not_taken() -> bool:
    disk, node = grown(0, 10)
    sent: list[SnapshotRead] = []
    runtime = InTurn()
    catchup = catchup_of(disk, node, runtime, sent.append)
    catchup.on_offer("n2", SnapshotOffer(1, 1, 50, 1, size=100))
    runtime.run_jobs()
    catchup.on_offer("n2", SnapshotOffer(1, 2, 60, 1, size=200))
    catchup.on_data("n2", SnapshotData(sent[-1].request, b"f" * 100))
    if len(runtime._waiting) != 1:  # the response has advanced the new fetch
        return False
    runtime.run_jobs()
    asked = [(read.index, read.position) for read in sent]
    return asked == [(50, 0), (60, 0)]


def _questions_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Fetcher, "give_up", lambda self: None)


def _not_verified(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Staging, "_verify", lambda self, pieces, held: ())


def _others_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Staging, "_remove_others", lambda self, pieces: ())


def _pin_forgotten(patch: pytest.MonkeyPatch) -> None:
    original = Persistence.poll

    def poll(self: Persistence, pinned_index: int | None, *, is_synced: bool) -> None:
        original(self, None, is_synced=is_synced)

    patch.setattr(Persistence, "poll", poll)


def _not_written_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal_recovery, "rewrite_file", lambda file, start, end: None)


def _piece_not_written_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(install, "rewrite_file", lambda file, start, end: None)


def _given_up_and_forgotten(patch: pytest.MonkeyPatch) -> None:
    original = Fetcher._on_job_done

    def done(self: Fetcher, steps: Steps, done: Future[Any]) -> None:
        if steps is self._steps:
            original(self, steps, done)

    patch.setattr(Fetcher, "_on_job_done", done)


RULES: list[tuple[Rule, Break]] = [
    (a_stop_in_the_middle_leaves_the_old_state_or_the_new_one, put_in_place_by_half),
    (a_flipped_bit_is_noticed, _not_verified),
    (a_log_that_does_not_follow_is_noticed, _not_verified),
    (a_piece_of_an_earlier_fetch_is_not_installed, _others_stay),
    (an_answer_for_the_former_snapshot_is_not_taken, _questions_kept),
    (the_log_behind_a_snapshot_that_is_fetched_stays, _pin_forgotten),
    (the_log_behind_the_checkpoint_stays, all_that_is_applied_is_forgotten),
    (trimmed_files_stay_until_a_checkpoint_forgets_them, trimmed_files_go_first),
    (what_a_failed_fsync_lost_is_written_again, _not_written_again),
    (what_a_failed_fsync_lost_of_a_piece_is_written_again, _piece_not_written_again),
    (a_disk_error_in_a_fetch_that_was_given_up_is_not_overlooked, _given_up_and_forgotten),
]
NAMES = [rule.__name__ for rule, _ in RULES]


@pytest.mark.parametrize("rule", [rule for rule, _ in RULES], ids=NAMES)
def test_snapshot_rule_holds(rule: Rule) -> None:
    assert rule()


@pytest.mark.parametrize(("rule", "break_it"), RULES, ids=NAMES)
def test_broken_snapshot_rule_is_detected(
    rule: Rule, break_it: Break, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_it(monkeypatch)
    try:
        kept = rule()
    except StorageError, TypeError:
        kept = False
    assert not kept


def test_nothing_is_due_once_the_stream_it_was_for_is_deleted() -> None:
    """Otherwise the node would spin through iterations that do nothing."""
    disk, node = grown(0, THERE)
    persistence = persistence_of(node, node.wal, disk)
    node.machine.apply(THERE + 1, 1, payload(THERE + 1))
    persistence.poll(None, is_synced=True)
    assert persistence.write_at < float("inf")
    deletion = encode_commands([DeleteStream("s", 1)])
    node.machine.apply(THERE + 2, 1, memoryview(deletion))
    persistence.poll(None, is_synced=True)
    assert persistence.write_at == float("inf")
