"""Checkpoints of many streams run in short steps, and still record the state of one moment."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from cute_logger.replication.engine.recovery import recover
from cute_logger.replication.state.commands import (
    Command,
    CreateStream,
    DeleteStream,
    TrimStream,
    encode_commands,
)
from cute_logger.replication.streams.disk import checkpoints, stream_files
from support.applied import Applied
from support.in_turn import InTurn
from support.installs import CONFIG, grown, persistence_of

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
