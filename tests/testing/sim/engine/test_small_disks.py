"""A node returns to a disk that has no room for both its old and its new records.

Each rule is checked to hold, and to fail without the code that keeps it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.recovery import forced_recovery, startup
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.state import disk_backlog
from cute_logger.replication.state.commands import CreateStream, DeleteStream
from cute_logger.replication.streams.disk import given_up
from cute_logger.replication.streams.disk.free_space import FLOOR_BYTES, FULL_SHARE
from cute_logger.replication.streams.disk.given_up import GivenUp
from cute_logger.replication.streams.inspection import verification
from cute_logger.replication.streams.inspection.export import Export
from cute_logger.replication.streams.snapshots import catchup, removed_segments, source
from cute_logger.replication.streams.snapshots.exchange import SnapshotExchange
from cute_logger.replication.streams.snapshots.removed_segments import RemovedSegments
from cute_logger.replication.streams.snapshots.staging import Staging
from cute_logger.storage.errors import DamagedBatch
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.segments.names import SegmentName, store_path
from cute_logger.testing.sim.engine.runner import simulate
from cute_logger.testing.sim.engine.world.machine import DATA
from support.extent import extent
from support.returning import SPARE_BYTES, Return, returning

RECORD = f"{DATA}/{given_up.FILE_NAME}"
CHANGES = 220
"""A bound of the changes to the node's disk from its start to the snapshot's installation."""
FAULTS = ("power", "election", "both", "log", "power and log")
"""With `log`, the next leader needs no snapshot for the node."""
EVERY_STEP = [(fault, step) for step in range(CHANGES) for fault in FAULTS]


@pytest.mark.parametrize(("fault", "step"), extent(EVERY_STEP[70::103], EVERY_STEP))
def test_node_catches_up_despite_a_fault_at_any_step(fault: str, step: int) -> None:
    with returning(step, has_long_log="log" in fault) as case:
        disk = case.node.disk
        goal = disk.changes + step
        loses_power = fault not in ("election", "log")
        if loses_power:
            disk.stop_after = step
        case.come_back()
        case.run_until(lambda: disk.changes > goal or case.is_serving(), 0.0005)
        if loses_power:
            case.node.kill(power=True)
            disk.lose_power()
            case.node.start()
        if fault != "power":
            case.first.kill(power=True)  # the node's vote and acknowledgements are needed now
        case.check_recovery()


@pytest.mark.beyond_sample
@pytest.mark.parametrize("seed", range(4))
def test_small_disks_violate_no_invariant_of_any_client(seed: int) -> None:
    assert simulate("small_disks", seed).violations == []


def test_node_with_room_gives_up_nothing(monkeypatch) -> None:
    monkeypatch.delattr(RemovedSegments, "give_up_steps")
    with returning() as case:
        case.node.disk.size_bytes *= 2
        case.come_back()
        case.check_recovery()


def node_catches_up() -> None:
    with returning() as case:
        disk_id, changes, life = case.node.disk_id, case.node.disk.changes, case.node.life
        case.come_back()
        case.run_until(lambda: case.node.life == life + 2, 0.001)
        assert case.node.disk.changes - changes < CHANGES
        case.check_recovery()
        assert case.node.disk_id == disk_id
        assert case.node.disk.find_file(RECORD) is None


def restart_finds_no_damage_and_the_same_checkpoint() -> None:
    with returning() as case:
        checkpoint = case.node.disk.find_file(f"{DATA}/checkpoint").contents()
        case.come_back_without_room()
        case.restart()
        case.run(5.0)
        assert case.node.process.engine.measures.scrubbed_bytes > 20_000
        assert case.node.process.engine.background.repairs.count == 0
        assert case.node.disk.find_file(f"{DATA}/checkpoint").contents() == checkpoint


def node_that_was_serving_serves_nothing() -> None:
    with returning(is_running=True) as case:
        process = case.node.process
        assert process.reads.is_synced
        case.come_back_without_room()
        assert not process.reads.is_synced
        case.node.disk.is_usable = True
        logs = process.recovered.machine.streams["logs"].id
        assert process.recovered.stream_files.copy(logs, 0, 1, 0) is None
        found = process.engine.background.snapshots.segments.read(logs, SegmentName(0), 0, 1)
        assert isinstance(found, source.OutdatedRead)


def log_is_applied_beyond_compactions_of_hollow_segments() -> None:
    with returning(has_long_log=True, compactions=3) as case, pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk_backlog, "COMPACTIONS_MAX", 1)
        case.come_back_without_room()
        case.first.kill(power=True)
        case.node.disk.size_bytes = None
        case.check_recovery()


def log_gets_the_space_of_the_pieces() -> None:
    with returning(has_long_log=True) as case:
        case.configure(case.node, disk_reserve_bytes=FULL_SHARE * FLOOR_BYTES)
        case.come_back_without_room()
        case.node.kill(power=True)
        case.node.disk.size_bytes = case.node.disk.used_bytes() + FLOOR_BYTES // 2
        case.first.kill(power=True)
        case.node.start()
        case.run_until(lambda: case.node.disk.used_bytes(f"{DATA}/streams") < 40_000)
        case.node.disk.size_bytes = None
        case.check_recovery()


def has_secret(case: Return) -> bool:
    files = case.first.disk.files_below(f"{DATA}/streams")
    return any(b"secret" in file.contents()[0] for _, file in files)


def node_without_room_does_not_delay_an_erasure() -> None:
    with returning() as case, pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "IDLE_S", 30.0)
        case.append("keys", 1, b"secret")
        case.run(2.2)
        case.come_back_without_room()
        assert has_secret(case)
        case.append("keys", 1, b"")
        case.run(10.0)
        assert not has_secret(case)
        assert case.missing_bytes()


def silent_follower_does_not_pause_compaction() -> None:
    """The follower stops reading without having reported a lack of space."""
    with returning() as case, pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "IDLE_S", 30.0)
        patch.setattr(SnapshotExchange, "missing_bytes", 0)
        case.append("logs", 14)
        case.run(2.2)
        case.come_back()
        case.append("keys", 1, b"")
        keys = case.first.process.recovered.machine.streams["keys"]
        case.run_until(lambda: keys.segments.count == 1)
        assert not case.is_serving()


def trim_helps_although_the_checkpoint_has_grown() -> None:
    with returning() as case:
        case.come_back_without_room()
        case.node.kill(power=False)
        for number in range(30):
            case.commit(CreateStream(f"{number:0200d}", {}, case.world.wall_ms()))
        case.trim("logs", 44)
        case.run(5.0)
        case.node.disk.size_bytes = case.node.disk.used_bytes() + FLOOR_BYTES
        case.node.start()
        case.check_recovery()


def test_disk_that_grows_by_the_reported_size_is_enough() -> None:
    with returning() as case:
        case.come_back_without_room()
        case.node.disk.size_bytes += case.missing_bytes() + 2 * catchup.FILE_OVERHEAD_BYTES
        case.run_until(case.is_serving)
        case.run(1.5)
        assert case.missing_bytes() == 0


@pytest.mark.parametrize("has_fetch_ended", [False, True])
def test_indexes_are_resumed_when_the_log_replaces_the_snapshot(has_fetch_ended: bool) -> None:
    with returning(has_long_log=True) as case:
        case.come_back_without_room()
        background = case.node.process.engine.background
        assert background.indexer._removal.done()
        case.first.kill(power=True)
        case.run(0.05)
        if has_fetch_ended:  # as if the leader had responded that its snapshot is gone
            case.node.enter(background.snapshots._catchup._fetcher.give_up)
        case.node.disk.size_bytes = None
        case.run_until(case.has_caught_up)
        assert case.node.process.engine.background is background
        assert background.indexer._removal is None


def test_leader_forgets_the_shortage_of_its_last_fetch() -> None:
    """A node whose log has the snapshot's entry uncommitted can fetch it, and win an election."""
    with returning() as case:
        background = case.first.process.engine.background
        case.first.process.core.snapshots.is_log_sufficient = False
        background.snapshots._may_have_pieces = True
        background.snapshots._catchup.missing_bytes = 1
        background.indexer.give_up()
        case.run(1.0)
        assert background.snapshots.missing_bytes == 0
        assert background.indexer._removal is None


def test_stream_whose_deletion_was_applied_just_before_the_fetch_is_given_up() -> None:
    with returning() as case:
        node, network = case.node, case.world.network
        node.disk.size_bytes = None
        case.come_back()
        case.run_until(case.has_caught_up)
        case.configure(node, checkpoint_s=1e6, checkpoint_after_trim_s=1e6)
        case.run(2.2)
        case.commit(DeleteStream("logs", case.world.wall_ms()))
        case.run_until(lambda: "logs" not in node.process.recovered.machine.streams)
        for other in (case.first, case.second):
            network.cut(other.id, node.id, 1e6)
            network.cut(node.id, other.id, 1e6)
        case.run(15.0)
        case.append("mixed", 20)
        case.run(2.2)
        node.disk.size_bytes = node.disk.used_bytes() + FLOOR_BYTES + SPARE_BYTES
        life = node.life
        network.heal()
        case.run_until(lambda: node.life > life)
        case.check_recovery()


def test_older_snapshot_of_the_next_leader_brings_back_no_damage() -> None:
    with returning() as case:
        case.configure(case.second, checkpoint_s=1e6, checkpoint_after_trim_s=1e6)
        case.run(2.2)
        case.trim("mixed", 6)
        case.run(1.0)
        case.come_back()
        case.run_until(lambda: case.node.disk.used_bytes(f"{DATA}/streams") < 20_000, 0.0005)
        case.first.kill(power=True)
        life = case.node.life
        case.run_until(lambda: case.node.life > life, 0.0005)
        assert case.node.process.engine.background.snapshots.lacks_segments
        case.check_recovery()


def stop_without_room(case: Return) -> str:
    """Leave the node's folder with hollow segments; return its cluster's id."""
    case.come_back_without_room()
    cluster_id = case.node.process.recovered.machine.cluster_id
    case.node.kill(power=True)
    case.node.disk.size_bytes = None
    case.node.disk.is_usable = True
    return cluster_id


def test_segment_that_was_left_empty_is_extended_without_a_warning(monkeypatch) -> None:
    with returning() as case:
        stop_without_room(case)
        segment = case.node.disk.find_file(store_path(f"{DATA}/streams/{1:010d}", 0))
        size = segment.size
        segment.truncate(0)
        monkeypatch.setattr("cute_logger.storage.log.recovery._logger.warning", pytest.fail)
        case.node.start()
        assert segment.size == size
        case.check_recovery()


def test_hollow_segments_are_damage_if_their_record_is_unreadable() -> None:
    with returning() as case:
        stop_without_room(case)
        case.node.disk.find_file(RECORD).rot(30, b"\1")
        with closing(startup.recover(case.node._config(), case.node.disk)) as recovered:
            assert recovered.folder.disk_id == case.node.disk_id
            assert recovered.stream_files.detected_damage
            with pytest.raises(DamagedBatch):
                recovered.stream_files.read(1, 0, 1)


def test_hollow_segments_are_no_damage_after_a_rollback() -> None:
    with returning() as case:
        stop_without_room(case)
        with DataFolder.open(DATA, case.node.id, case.node.disk) as folder:
            folder.renew_disk_id("a test")
        with StoppedFolder.open(DATA, case.node.disk) as stopped:
            assert not any(each.is_damage for each in verification.Verification(stopped).run())
        with closing(startup.recover(case.node._config(), case.node.disk)) as recovered:
            assert recovered.stream_files.given_up.ends
            assert recovered.stream_files.detected_damage == []


def stopped_folder_is_verified_and_exported() -> None:
    with returning() as case:
        stop_without_room(case)
        with StoppedFolder.open(DATA, case.node.disk) as folder:
            findings = [*verification.Verification(folder).run()]
            assert not any(finding.is_damage for finding in findings)
            assert sum("given up" in finding.reason for finding in findings) == 3
            export = Export(folder)
            assert [each.record.offset for each in export.records("mixed")] == [2, 3, 4]
            assert [*export.records("logs"), *export.records("gone")] == []


def forced_recovery_keeps_all_other_records() -> None:
    with returning() as case:
        node = case.node
        cluster = {node.id: (node.id, 0)}
        forced_recovery.force(DATA, node.id, cluster, stop_without_room(case), files=node.disk)
        config = ReplicaConfig(node.id, DATA, (node.id, 0), {})
        with closing(startup.recover(config, node.disk)) as recovered:
            files = recovered.stream_files
            assert files.detected_damage == []
            assert files.given_up == GivenUp()
            counts = {
                name: len(files.read(stream.id, stream.log_start_offset, 1 << 20))
                for name, stream in recovered.machine.streams.items()
            }
        assert counts == {"logs": 0, "gone": 0, "mixed": 3, "keys": 1, "_recoveries": 1}


def nothing(*args: object) -> Any:
    return iter(())


CURES: list[tuple[Callable[[], None], object, str, object]] = [
    (node_catches_up, RemovedSegments, "give_up_steps", nothing),
    (node_catches_up, catchup, "first_stored_offset", lambda state: state.log_end_offset),
    (restart_finds_no_damage_and_the_same_checkpoint, removed_segments, "save_given_up", nothing),
    (restart_finds_no_damage_and_the_same_checkpoint, GivenUp, "covers", lambda *_: False),
    (node_that_was_serving_serves_nothing, RaftCore, "serve_from", nothing),
    (
        log_is_applied_beyond_compactions_of_hollow_segments,
        SnapshotExchange,
        "lacks_segments",
        False,
    ),
    (log_gets_the_space_of_the_pieces, SnapshotExchange, "_are_pieces_in_the_way", lambda _: False),
    (
        node_without_room_does_not_delay_an_erasure,
        SnapshotExchange,
        "_followers_lack_space",
        lambda _: False,
    ),
    (silent_follower_does_not_pause_compaction, source, "QUIET_S", 1e6),
    (trim_helps_although_the_checkpoint_has_grown, Staging, "shorten_steps", nothing),
    (stopped_folder_is_verified_and_exported, verification, "given_up_in", lambda *_: GivenUp()),
    (forced_recovery_keeps_all_other_records, forced_recovery, "_trims_of_given_up", lambda *_: []),
]
"""Each rule with an attribute that keeps it, and a replacement that breaks it."""


@pytest.mark.parametrize("rule", [*dict.fromkeys(rule for rule, *_ in CURES)])
def test_rule_holds(rule: Callable[[], None]) -> None:
    rule()


@pytest.mark.beyond_sample
@pytest.mark.parametrize(("rule", "owner", "name", "broken"), CURES, ids=[c[2] for c in CURES])
def test_broken_rule_is_detected(rule, owner, name, broken, monkeypatch) -> None:
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises((AssertionError, DamagedBatch)):
        rule()
