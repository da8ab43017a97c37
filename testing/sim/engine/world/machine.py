"""A machine's disks, and the operations on them while no process runs there."""

from __future__ import annotations

import shutil
from random import Random

from cute_logger.replication.engine.recovery.forced_recovery import force

from .disk import SimDisk
from .process import Process
from .world import World

DATA = "/data"


class Machine:
    def __init__(self, node_id: str, world: World) -> None:
        self.id = node_id
        self.process: Process | None = None
        self.disks = 0
        self.disk_id = ""
        """The disk id stored in the node's data folder; empty until the node starts on this disk.
        """
        self.has_gone_back = False
        """True once a fault has taken the newest durable contents from one of its disks."""
        self.disk: SimDisk
        self._unmounted: SimDisk | None = None
        """The disk with the node's data, while an empty one is in its place."""
        self._index_folder = f"{world.scratch}/{node_id}"
        """The folder of secondary indexes, on the real disk; a simulated power loss deletes it."""
        self._world = world
        self.new_disk(world.seed)

    def new_disk(self, seed: int) -> None:
        """Replace the disk by an empty one, and lose the secondary indexes."""
        assert self.process is None
        self.disks += 1
        self.disk_id = ""
        self._lose_indexes()
        self.disk = SimDisk(Random(f"disk {self.id} {self.disks} {seed}"))

    def empty_disk(self) -> None:
        """Replace the disk with an empty one, but keep the secondary indexes."""
        assert self.process is None
        self.disk = SimDisk(Random(f"disk {self.id} emptied {self._world.seed}"))

    def restore(self, copy: SimDisk, cluster_id: str) -> None:
        """Install `copy`, a backup of this machine's disk, and run a forced recovery on it."""
        self.new_disk(self._world.seed)
        self.disk, copy.is_usable = copy, True
        cluster = {node: (node, 0) for node in self._world.initial_members}
        force(DATA, self.id, cluster, cluster_id, files=copy)
        copy.is_usable = False

    def unmount(self) -> None:
        """Replace the disk with an empty one until `mount` is called."""
        unmounted = self._unmounted or self.disk
        self.new_disk(self._world.seed)
        self._unmounted = unmounted

    def mount(self) -> None:
        """Restore the disk that `unmount` removed, discarding the temporary one."""
        assert self.process is None
        if self._unmounted is not None:
            self.disk, self._unmounted = self._unmounted, None
            self._lose_indexes()

    @property
    def is_mounted(self) -> bool:
        return self._unmounted is None

    def _lose_indexes(self) -> None:
        shutil.rmtree(self._index_folder, ignore_errors=True)
