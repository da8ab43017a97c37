"""The base class of the ways to restore a cluster, and the simplest of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from cute_logger.replication.engine.health.clocks import wall_time_of
from cute_logger.replication.engine.recovery.startup import Recovered
from cute_logger.replication.state.machine import StateMachine

from .catalog import Backup, BadBackup
from .fallback import locate_backup, suggest_alternative
from .location import BackupLocation


class RestorePlan:
    """A backup to unpack, and what to apply to it."""

    def __init__(self, location: BackupLocation, backup: Backup) -> None:
        self.location = location
        self.backup = backup
        self.warnings: list[str] = []
        """The ways in which the result may differ from what was asked for; `apply` adds some."""
        self.revoked_tokens: list[str] = []
        """The names of the tokens that the restore has left out, since they were revoked later."""
        self.requires_tokens = False
        """True if the restored node starts only with a root token."""

    def apply(self, recovered: Recovered) -> None:
        """Add what came after the backup. Blocks; raises StorageError, OSError."""

    def replace_backup(self, damage: BadBackup) -> None:
        """Switch to a backup that gives the same result, or raise BadBackup with what is left."""
        with self._suggest_alternative(self.backup):
            raise damage

    @contextmanager
    def _suggest_alternative(self, backup: Backup) -> Iterator[None]:
        """Add the options that avoid `backup` to a BadBackup."""
        try:
            yield
        except BadBackup:
            if (found := locate_backup(self.location, backup)) is None:
                raise
            with suggest_alternative(*found):
                raise

    def state_time_ms(self, machine: StateMachine) -> int:
        """Return the wall time of the jobs in `machine`, after `apply`."""
        return wall_time_of(machine, self.backup.timestamp)

    def tokens_index(self, machine: StateMachine) -> int:
        """Return the Raft index that the tokens in `machine` are from, after `apply`."""
        return self.backup.index

    def shared_index(self) -> int | None:
        """Return the Raft index after which records may be missing, after `apply`, if any."""
        return None


class BackupOnly(RestorePlan):
    """Restores a backup as it is."""
