"""A node's state after a power loss: each fact is read back from a simulated disk."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.engine.recovery.startup import Recovered, recover
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.members import Config, Member, encode_config
from cute_logger.replication.raft.upstream import MEMBERS
from cute_logger.replication.state.commands import (
    Command,
    DeleteStream,
    InitCluster,
    RaiseLevel,
    encode_commands,
)
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.segments.names import NEW_SUFFIX, SegmentName, segment_paths
from cute_logger.storage.segments.writer import SegmentWriter
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped
from support.installs import CONFIG, grown, is_whole, payload, persistence_of, read_all

TWO_NODES = Config.of(Member(name, name, 0, disk_id=name) for name in ("n1", "n2"))
FENCE = Succession("old", "new", "n2", "n2", 10, 1)


def after_power_loss(disk: SimDisk) -> Recovered:
    """Start a node from the synced bytes of `disk`."""
    synced = disk.synced_only(without="")
    synced.is_usable = True
    return recover(CONFIG, synced)


def apply_and_checkpoint(disk: SimDisk, node: Recovered, *commands: Command) -> None:
    node.machine.apply(node.machine.applied_index + 1, 1, memoryview(encode_commands(commands)))
    persistence_of(node, node.wal, disk).checkpoint(lambda: None)


def test_members_are_read_from_the_log_before_they_are_applied() -> None:
    disk, node = grown(0, 0)
    node.wal.append(1, 1, MEMBERS + encode_config(TWO_NODES))
    flush = node.wal.begin_flush()
    assert flush is not None
    flush.run()
    assert after_power_loss(disk).members.newest == TWO_NODES


def test_checkpoint_has_the_members_and_the_feature_level() -> None:
    disk, node = grown(0, 0)
    node.machine.apply_membership(1, TWO_NODES)
    apply_and_checkpoint(disk, node, RaiseLevel(NEWEST_LEVEL, 1))
    members = after_power_loss(disk).members
    assert members.newest == TWO_NODES
    assert members.feature_level == NEWEST_LEVEL


def test_checkpoint_has_the_gap_of_a_deleted_stream() -> None:
    disk, node = grown(0, 2)
    apply_and_checkpoint(disk, node, RaiseLevel(NEWEST_LEVEL, 1))
    before = node.machine.removals.dump()
    apply_and_checkpoint(disk, node, DeleteStream("s", 1))
    assert node.machine.removals.dump() != before
    assert after_power_loss(disk).machine.removals.dump() == node.machine.removals.dump()


def test_checkpoint_is_never_durable_before_its_records() -> None:
    for changes in range(60):
        disk, node = grown(0, 2)
        node.machine.apply(3, 1, payload(3))
        disk.stop_after = changes
        try:
            persistence_of(node, node.wal, disk).checkpoint(lambda: None)
        except Stopped:
            recovered = after_power_loss(disk)
            assert is_whole(recovered, 2) or is_whole(recovered, 3)
        else:
            assert is_whole(after_power_loss(disk), 3)
            return
    pytest.fail("the checkpoint did not finish")


def test_compacted_segment_is_durable_before_it_gets_its_name() -> None:
    disk, node = grown(0, 2)
    (batch,) = node.stream_files.read(1, 0, 1 << 20)
    folder = node.folder.stream_folder(1)
    name = SegmentName(0, 1)
    writer = SegmentWriter(disk, folder, name, 4096)
    writer.append([batch])
    writer.finish(batch.digest())
    disk.sync_folder(folder)
    synced = disk.synced_only(without="")
    synced.is_usable = True
    assert read_all(synced, segment_paths(folder, name)[0] + NEW_SUFFIX) == bytes(batch.data)


def test_node_with_damaged_data_gets_a_new_disk_id() -> None:
    """Under its old id, it would count as a replica of entries that it has lost."""
    disk, node = grown(0, 2)
    disk.open(checkpoint.path_in(node.folder.path)).write_at(40, [b"damage"])
    disk.end_process()
    recovered = recover(replace(CONFIG, peers={"n2": ("n2", 0)}), disk)
    assert recovered.folder.is_repairing
    assert recovered.members.disk_id != node.members.disk_id


def test_fence_and_its_lifting_are_durable() -> None:
    disk, node = grown(0, 0)
    node.folder.keep_cluster_id("old")
    node.folder.keep_fence(FENCE)
    assert after_power_loss(disk).members.fenced_by == FENCE
    node.folder.overrule("new")
    members = after_power_loss(disk).members
    assert members.fenced_by is None
    assert members.overruled == ("new",)


@pytest.mark.parametrize("is_rehearsal", [False, True])
def test_forced_recovery_fences_unless_it_is_a_rehearsal(is_rehearsal: bool) -> None:
    disk, node = grown(0, 0)
    node.machine.apply_membership(1, TWO_NODES)
    apply_and_checkpoint(disk, node, InitCluster("old", 1), RaiseLevel(NEWEST_LEVEL, 1))
    disk.end_process()
    addresses = {"n1": CONFIG.address}
    forced_recovery.force(
        CONFIG.data, "n1", addresses, "old", is_rehearsal=is_rehearsal, files=disk
    )
    successions = after_power_loss(disk).members.newest.successions
    assert [each.old_cluster_id for each in successions] == ([] if is_rehearsal else ["old"])
