"""`cute recover force`, interrupted at each change that it makes to the disk. The folder is either
the old cluster's, intact and ready for a retry of the command, or the new cluster's."""

from __future__ import annotations

from contextlib import closing

import pytest

from cute_logger.replication.engine.recovery.forced_recovery import EVENTS, Recovery, force
from cute_logger.replication.engine.recovery.startup import Recovered, open_folder
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.streams.inspection.survey import replay
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped
from support.installs import CONFIG, HERE, THERE, grown, payload, read_all, values

OLD = "0" * 32
CLUSTER = {name: (name, 1) for name in ("n1", "n2", "n3")}


def crashed(seed: int) -> SimDisk:
    """Return the disk of a node with a checkpoint of entry `HERE`, and a log up to `THERE`."""
    disk, node = grown(seed, HERE)
    node.close()
    node = open_folder(CONFIG, disk)
    node.folder.keep_cluster_id(OLD)
    for index in range(HERE + 1, THERE + 1):
        node.wal.append(index, 1, COMMAND + bytes(payload(index)))
    flush = node.wal.begin_flush()
    assert flush is not None
    flush.run()
    node.wal.end_flush(flush)
    disk.lose_power()
    return disk


def forced(disk: SimDisk) -> Recovery:
    return force("/data", "n1", CLUSTER, OLD, files=disk)


def has_all(node: Recovered) -> bool:
    """Return whether all records are present, including those in the log after the checkpoint."""
    machine, files = node.machine, node.stream_files
    while machine.applied_index < node.wal.last_index:
        for entry in node.wal.load(machine.applied_index + 1, 1 << 20)():
            replay(machine, entry)
    files.write(machine.backlog.take_unwritten())
    return values(node) == [b"%06d" % number * 200 for number in range(2, THERE + 1)]


def put_back(disk: SimDisk) -> None:
    """Copy back the files that were saved, even if their backup was interrupted."""
    kept = f"/data/replaced-{OLD}"
    log = disk.listdir(f"{kept}/wal") if disk.exists(f"{kept}/wal") else []
    for name in ("node", "checkpoint", *(f"wal/{each}" for each in log)):
        if not disk.exists(f"{kept}/{name}"):
            continue
        if disk.exists(f"/data/{name}"):
            disk.remove(f"/data/{name}")
        disk.open(f"/data/{name}", create=True).write_at(0, [read_all(disk, f"{kept}/{name}")])


def is_undone(disk: SimDisk) -> bool:
    """Put the saved files back, and return whether the folder is the old cluster's, and whole."""
    put_back(disk)
    with closing(open_folder(CONFIG, disk)) as node:
        return node.members.cluster_id == OLD and node.folder.rollback is None and has_all(node)


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
def test_interrupted_forced_recovery_leaves_the_old_or_the_new_cluster(power: bool) -> None:
    disk = crashed(0)
    before = disk.changes
    forced(disk)
    total = disk.changes - before
    assert total > 20
    outcomes = set()
    for change in range(total + 1):
        disk = crashed(change)
        disk.stop_after = change
        has_returned = False
        try:
            forced(disk)
            has_returned = True
        except Stopped:
            pass
        if power:
            disk.lose_power()
        disk.end_process()
        node = open_folder(CONFIG, disk)
        is_new = EVENTS in node.machine.streams
        assert is_new or not has_returned, f"stopped at change {change}"
        assert (node.members.cluster_id == OLD) != is_new
        assert has_all(node), f"stopped at change {change}"
        node.close()
        disk.end_process()
        if not is_new:
            assert is_undone(disk), f"stopped at change {change}"
            assert forced(disk).last_index == THERE
        assert is_undone(disk), f"stopped at change {change}"
        outcomes.add(is_new)
    assert outcomes == {False, True}
