"""Simulated disks, and a fault at each step of a scenario."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from random import Random

from cute_logger.testing.sim.engine.world.disk import SimDisk

FAULTS = ["power loss", "kill", "disk error"]


def new_disk(seed: int = 0) -> SimDisk:
    disk = SimDisk(Random(seed))
    disk.is_usable = True
    return disk


def synced_copy(disk: SimDisk) -> SimDisk:
    """Return what is left after a power loss that drops all unsynced changes."""
    return disk.synced_only(without="")


def failing_disks(fault: str) -> Iterator[SimDisk]:
    """Yield disks without end: the first fails at its first change, the next at its second.

    After a disk error, the bytes of the failed fsync can be read, but no later fsync writes them.
    """
    for step in count():
        disk = new_disk(seed=step)
        if fault == "disk error":
            disk.fail_after = step
            disk.loses_on_failure = True
        else:
            disk.stop_after = step
        yield disk


def restart(disk: SimDisk, fault: str) -> None:
    """End the process that met `fault`."""
    if fault == "power loss":
        disk.lose_power()
    else:
        disk.end_process()


def read_file(disk: SimDisk, path: str) -> bytes:
    file = disk.open(path)
    return file.read_at(0, file.size())


def flip_bit(disk: SimDisk, path: str, position: int) -> None:
    file = disk.open(path)
    (byte,) = file.read_at(position, 1)
    file.write_at(position, [bytes([byte ^ 1])])
    file.sync()
