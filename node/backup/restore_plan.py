"""What all ways to restore a cluster have in common, and the simplest of them."""

from __future__ import annotations

from cute_logger.replication.engine.job_delays import wall_time_of
from cute_logger.replication.engine.recovery import Recovered
from cute_logger.replication.state.machine import StateMachine

from .catalog import Backup
from .location import BackupLocation


class RestorePlan:
    """A backup to unpack, and what to apply to it."""

    def __init__(self, location: BackupLocation, backup: Backup) -> None:
        self.location = location
        self.backup = backup
        self.warnings: list[str] = []
        """The ways in which the result may differ from what was asked for; `apply` adds some."""

    def apply(self, recovered: Recovered) -> None:
        """Add what came after the backup. Blocks; raises StorageError, OSError."""

    def state_time_ms(self, machine: StateMachine) -> int:
        """Return the wall time of the jobs in `machine`, after `apply`."""
        return wall_time_of(machine, self.backup.timestamp)

    def shared_index(self) -> int | None:
        """Return the Raft index after which records may be missing, after `apply`, if any."""
        return None


class BackupOnly(RestorePlan):
    """Restores a backup as it is."""
