"""Whatever step a fault interrupts, a node's log keeps all that `sync` made durable."""

from __future__ import annotations

import pytest

from cute_logger.storage import LogState, compact
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped

from .disks import FAULTS, failing_disks, restart, synced_copy
from .logs import append, offsets, open_log

pytestmark = pytest.mark.quick_core


class CheckpointedScenario:
    """Appends, rolls, trims and a compaction, with checkpoints in between, as on a node."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.checkpoint = LogState()
        self.checkpointed_offsets: list[int] = []

    def run(self) -> None:
        self.log = log = open_log(self.disk, self.checkpoint)
        append(log, 4)
        self.take_checkpoint()
        append(log, 4)
        log.trim(4)
        log.remove_trimmed(self.checkpoint)
        self.take_checkpoint()
        log.roll(begins=True)
        self.take_checkpoint()
        compact(log)
        log.remove_trimmed(self.checkpoint)
        append(log, 1)
        self.take_checkpoint()
        log.trim(9, keeps_newest=False)
        self.take_checkpoint()
        append(log, 1)
        self.take_checkpoint()

    def take_checkpoint(self) -> None:
        self.checkpoint = self.log.sync()
        self.checkpointed_offsets = offsets(self.log)
        self.log.remove_trimmed(self.checkpoint)


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_at_any_step_leaves_the_log_of_the_last_checkpoint(fault: str) -> None:
    for disk in failing_disks(fault):
        scenario = CheckpointedScenario(disk)
        try:
            scenario.run()
        except Stopped, OSError:
            restart(disk, fault)
        else:
            if not disk.failures:
                break
            restart(disk, fault)  # the error hit an index, which holds only hints
        checkpoint, expected = scenario.checkpoint, scenario.checkpointed_offsets
        assert offsets(open_log(synced_copy(disk), checkpoint)) == expected
        log = open_log(disk, checkpoint)
        assert offsets(log) == expected

        append(log, 2)
        end = checkpoint.log_end_offset
        checkpoint = log.sync()
        assert offsets(open_log(synced_copy(disk), checkpoint)) == [*expected, end, end + 1]
    assert scenario.checkpointed_offsets == [9]


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_at_any_step_leaves_a_log_without_a_checkpoint_its_synced_records(fault: str) -> None:
    for disk in failing_disks(fault):
        synced_end = 0
        try:
            log = open_log(disk)
            for count in (2, 5, 1):
                append(log, count)
                synced_end = log.sync().log_end_offset
        except Stopped, OSError:
            restart(disk, fault)
        else:
            if not disk.failures:
                break
            restart(disk, fault)  # the error hit an index, which holds only hints
        assert open_log(synced_copy(disk)).log_end_offset >= synced_end
        log = open_log(disk)
        end = log.sync().log_end_offset
        assert end >= synced_end
        assert offsets(open_log(synced_copy(disk))) == list(range(end))

        append(log, 2)
        log.sync()
        assert offsets(open_log(synced_copy(disk))) == list(range(end + 2))
    assert synced_end == 8
