"""Checkpoints of many streams run in short steps, and still record the state of one moment."""

from __future__ import annotations

from collections.abc import Iterable
from unittest import mock

import pytest
from msgspec.structs import replace

from cute_logger.replication.engine.recovery.startup import recover
from cute_logger.replication.runtime.runtime import take_step
from cute_logger.replication.state.commands import (
    Command,
    CreateStream,
    DeleteStream,
    TrimStream,
    encode_commands,
)
from cute_logger.replication.state.sections import decode_meta
from cute_logger.replication.streams.disk import checkpoints, holds, stream_files
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.log.sealed_segments import SealedSegments
from cute_logger.storage.segments.names import store_names
from support.applied import Applied
from support.in_turn import InTurn
from support.installs import CONFIG, grown, persistence_of

pytestmark = pytest.mark.slow

BATCH = Applied().batch(b"x" * 100)


class Node:
    """Streams with one unwritten record each, on a simulated disk; the test runs the jobs."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self.disk, self.node = grown(seed, 0)
        self.machine, self.runtime = self.node.machine, InTurn()
        self.machine.set_feature_level(6)
        self.persistence = persistence_of(self.node, self.node.wal, self.disk, self.runtime)
        self.names = [f"s{number}" for number in range(count)]
        self.apply(CreateStream(name, {}, 1) for name in self.names)
        self.append()

    def apply(self, commands: Iterable[Command]) -> None:
        payload = memoryview(encode_commands(list(commands)))
        self.machine.apply(self.machine.applied_index + 1, 1, payload)

    def append(self) -> None:
        self.apply(replace(BATCH, stream=name) for name in self.names)

    def checkpoint(self) -> None:
        self.persistence.start_checkpoint()
        self.runtime.run_jobs()

    def add_long_stream(self) -> None:
        """Create the stream `long` with 60 segments, and take a checkpoint."""
        self.apply([CreateStream("long", {"segment.bytes": 1}, 1)])
        for _ in range(60):
            self.apply([replace(BATCH, stream="long")])
        self.checkpoint()

    def count_segments(self) -> int:
        folders = (f"/data/streams/{name}" for name in self.disk.listdir("/data/streams"))
        return sum(len(store_names(self.disk.listdir(folder))) for folder in folders)

    def after_power_loss(self) -> dict[str, list[int]]:
        """Return the offsets in each stream's files."""
        self.disk.lose_power()
        node = recover(CONFIG, self.disk)
        assert not node.stream_files.detected_damage
        return {
            name: [
                batch.base_offset
                for batch in node.stream_files.read(each.id, each.log_start_offset, 1 << 20)
            ]
            for name, each in node.machine.streams.items()
        }


def test_no_step_of_a_checkpoint_touches_many_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    node, paths, steps = Node(400), set[str](), list[int]()
    for name in ("open", "sync_folder", "remove_folder"):
        original = getattr(node.disk, name)

        def noting(path: str, original=original, **options: bool) -> object:
            paths.add(path.removeprefix("/data/streams/").partition("/")[0])
            return original(path, **options)

        monkeypatch.setattr(node.disk, name, noting)
    node.persistence.start_checkpoint()
    node.apply(DeleteStream(name, 1) for name in node.names[1:])
    node.persistence.checkpoint(lambda: None)
    while node.runtime.run_job():
        steps.append(len(paths))
        paths.clear()
    assert 0 < max(steps) <= 70
    assert len(node.disk.listdir("/data/streams")) == 1
    assert node.after_power_loss() == {"s0": [0]}


@pytest.mark.parametrize("change_after", range(14))
def test_changes_between_steps_do_not_reach_the_checkpoint(
    change_after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "STEP_STREAMS", 2)
    monkeypatch.setattr(checkpoints, "STEP_SECTIONS", 3)
    monkeypatch.setattr(stream_files, "STEP_SYNC_COST", 1)
    node, ended = Node(5, change_after), []
    node.persistence.checkpoint(lambda: ended.append(True))
    for _ in range(change_after):
        node.runtime.run_job()
    node.apply([*(TrimStream(name, 1, 1) for name in node.names[2:]), DeleteStream("s1", 1)])
    node.append()
    node.persistence.write_now()
    node.runtime.run_jobs()
    assert ended
    assert node.after_power_loss() == {name: [0] for name in node.names}


def test_segment_trimmed_during_a_checkpoint_is_removed_by_the_next() -> None:
    node = Node(1)
    node.persistence.start_checkpoint()
    node.apply([TrimStream("s0", 1, 1)])
    node.persistence.write_now()
    node.runtime.run_jobs()
    folder = node.node.folder.stream_folder(1)
    assert node.disk.listdir(folder)
    node.persistence.start_checkpoint()
    node.runtime.run_jobs()
    assert not node.disk.listdir(folder)


def test_log_is_captured_before_compaction_may_change_it() -> None:
    node = Node(2)
    node.persistence.start_checkpoint()
    log = node.node.stream_files.log_to_change(2)
    assert log is not None
    log.trim(1, keeps_newest=False)  # like a swap, it drops a segment that the checkpoint lists
    node.runtime.run_jobs()
    assert node.after_power_loss() == {"s0": [0], "s1": [0]}


def test_failed_fsync_ends_a_checkpoint_with_its_error() -> None:
    node = Node(3)
    node.persistence.write_now()
    node.runtime.run_jobs()
    node.disk.fail_after, node.disk.loses_on_failure = 1, True
    node.persistence.start_checkpoint()
    with pytest.raises(OSError, match="Input/output error"):
        node.runtime.run_jobs()
    with pytest.raises(OSError, match="Input/output error"):
        node.node.stream_files.sync()
    assert not node.disk.exists("/data/checkpoint.tmp")
    assert node.persistence.covered_index == 0


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(
    ("removal", "left"),
    [(DeleteStream("long", 1), {}), (TrimStream("long", 59, 1), {"long": [59]})],
)
def test_many_segments_of_one_stream_are_removed_in_steps(
    removal: Command, left: dict[str, list[int]], is_interrupted: bool
) -> None:
    node = Node(1)
    node.add_long_stream()
    node.apply([removal])
    node.persistence.start_checkpoint()
    before = 61
    while node.runtime.run_job():
        count = node.count_segments()
        assert before - count <= (0 if node.persistence.is_fetching else 12)
        node.persistence.is_fetching = is_interrupted and count < 40
        before = count
    if is_interrupted:
        node.persistence.is_fetching = False
        node.checkpoint()
    assert node.count_segments() == 1 + len(left)
    assert node.after_power_loss() == {"s0": [0]} | left


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_removals_wait_for_a_hold_that_is_reading_the_previous_checkpoint(
    is_cancelled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holds, "STEP_ROWS", 2)
    node = Node(5)
    node.add_long_stream()
    index = node.machine.applied_index
    steps = node.node.stream_files.held.begin("backup")
    assert take_step(steps) is None
    node.apply([DeleteStream("long", 1)])
    node.persistence.start_checkpoint()
    for _ in range(50):
        node.runtime.run_job()
    assert node.persistence.covered_index > index
    if is_cancelled:
        steps.close()
    else:
        while (outcome := take_step(steps)) is None:
            pass
        pinned = outcome.result()
        assert decode_meta(checkpoint.sections_of(pinned.file, "")).applied_index == index
    node.runtime.run_jobs()
    assert node.count_segments() == (5 if is_cancelled else 65)


def test_power_loss_between_the_steps_of_a_save_leaves_the_previous_checkpoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint, "STEP_BYTES", 100)
    monkeypatch.setattr(checkpoint, "_WRITE_BYTES", 100)
    node = Node(5)
    node.checkpoint()
    node.append()
    node.persistence.start_checkpoint()
    while not node.disk.exists("/data/checkpoint.tmp"):
        assert node.runtime.run_job()
    assert node.after_power_loss() == {name: [0] for name in node.names}


def test_apply_pauses_while_the_streams_are_copied_in_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoints, "STEP_COPIES", 2)
    node = Node(5)
    timers = []
    monkeypatch.setattr(node.runtime, "call_at", lambda when, step: timers.append(step))
    node.persistence.start_checkpoint()
    for _ in range(2):
        assert not node.machine.ready()
        timers.pop()()
    assert node.machine.ready()
    node.append()
    node.runtime.run_jobs()
    assert node.after_power_loss() == {name: [0] for name in node.names}


def test_removal_does_not_list_all_segments_for_each_removed_one() -> None:
    node = Node(1)
    node.add_long_stream()
    node.apply([TrimStream("long", 30, 1)])
    extents = SealedSegments.extents
    with mock.patch.object(SealedSegments, "extents", autospec=True, side_effect=extents) as spy:
        node.checkpoint()
    assert node.count_segments() == 31
    assert spy.call_count < 10
