"""Revocations from after a restore point, which a restore must not undo.

The token that made a mistaken change has often been revoked because of it. A restore to an earlier
moment therefore leaves out the tokens that the cluster's later backups and archive show as revoked.
A backup does not say why it lacks a token, so one that a rollback of the disks has lost counts too.

Likewise, data from before the cluster required tokens is restored as requiring them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

from cute_logger.replication.engine.recovery.token_guard import Protection
from cute_logger.replication.state.commands import DeleteToken
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.tokens import Token
from cute_logger.storage.errors import StorageError

from .archive import Archive
from .catalog import (
    Backup,
    BadBackup,
    checkpoint_errors,
    load_known_state,
    load_manifest,
    read_sections,
)
from .fallback import locate_backup
from .location import BackupLocation, BrokenDownload
from .progress import NO_PROGRESS, Progress
from .replaying import commands_in


class Revocations:
    """Removes the tokens that were revoked later from a restored table."""

    def __init__(self, machine: StateMachine, progress: Progress) -> None:
        self.names: list[str] = []
        """The names of the tokens that were removed."""
        self._protection = Protection.of(machine)
        self.requires_tokens = self._protection.requires_tokens
        """True if the restored state or a later one is known to require tokens."""
        self._tokens = machine.tokens
        self._progress = progress
        self._failures: list[str] = []

    def apply(self, location: BackupLocation, backup: Backup, index: int) -> None:
        """Apply what follows Raft index `index` in the history of `backup`, and later histories.

        Blocks. A file that cannot be read is left out, and reported by `warnings`.
        """
        if self.requires_tokens and not self._valid_tokens():
            return
        try:
            if (found := locate_backup(location, backup)) is None:
                raise BadBackup(f"{location.url}/{backup.label} has been removed")
            own, _ = found
            self._apply_history(own, index)
            for history in Archive(location, backup.cluster_id).histories():
                if history.history > own.history:
                    self._apply_history(history, 0)
        except (StorageError, OSError) as error:
            self._failures.append(str(error))

    def warnings(self) -> Iterator[str]:
        """Yield a warning if the location may know of further revocations."""
        if self._failures and self._valid_tokens():
            yield (
                f"later revocations of tokens may be missing: {self._failures[0]}."
                " Check `cute token ls`, and revoke such tokens again"
            )

    def _valid_tokens(self) -> list[Token]:
        """Return the tokens that have not expired; a later state may lack the others anyway."""
        now_ms = time.time_ns() // 1_000_000
        return [
            each for each in self._tokens.dump() if each.ends_at is None or each.ends_at > now_ms
        ]

    def _remove(self, names: set[str]) -> None:
        self.names += [each.name for each in self._valid_tokens() if each.name in names]
        self._tokens.load([each for each in self._tokens.dump() if each.name not in names])

    def _apply_history(self, history: Archive, index: int) -> None:
        index = self._apply_newest_backup(history, index)
        self._apply_entries(history, index)
        holes = [(first, last) for first, last in history.missing_ranges() if last > index]
        self._failures += [history.describe_hole(*each) for each in holes]
        end = max([index, *(each.last for each in history.pieces)])
        if history.describe_lost_backup(end) is not None:
            self._failures.append("a later backup has lost its manifest, or is unfinished")

    def _apply_newest_backup(self, history: Archive, index: int) -> int:
        """Remove the tokens that the newest readable backup after `index` lacks.

        Return that backup's Raft index, or `index` if there is none.
        """
        for file in reversed([each for each in history.backups if each.raft_index > index]):
            try:
                backup = load_manifest(history.location, file.name)
                self._apply_backup(history.location, backup)
            except (BadBackup, BrokenDownload) as error:
                self._failures.append(str(error))
                continue
            return file.raft_index
        return index

    def _apply_backup(self, location: BackupLocation, backup: Backup) -> None:
        """Adopt a later backup's need for tokens, and its revocations.

        Raises BadBackup, BrokenDownload.
        """
        if not self.requires_tokens:
            with checkpoint_errors(location, backup):
                self._protection = Protection.of_checkpoint(read_sections(location, backup))
            self.requires_tokens = self._protection.requires_tokens
        if self._valid_tokens():
            with closing(load_known_state(location, backup)) as state:
                find = state.machine.tokens.find
                self._remove({each.name for each in self._valid_tokens() if not find(each.digest)})

    def _apply_entries(self, history: Archive, index: int) -> None:
        """Apply the archived revocations after `index`, also those beyond a gap."""
        files = [each for each in history.pieces if each.last > index]
        if not files:
            return
        self._progress.restart("checking tokens", sum(each.size for each in files))
        for file, piece in history.read_all(files, skips_broken=True):
            self._progress.advance(file.size)
            if isinstance(piece, BadBackup):
                self._failures.append(str(piece))
                continue
            entries = (entry for entry in piece.indexed_entries() if entry.index > index)
            for command in (command for entry in entries for command in commands_in(entry)):
                if isinstance(command, DeleteToken):
                    self._remove({command.name})
                self._protection.follow(command)
                self.requires_tokens |= self._protection.requires_tokens


def restore_requires_tokens(
    machine: StateMachine, location: BackupLocation, backup: Backup, index: int
) -> bool:
    """Return whether a restore of the state at Raft index `index` would require tokens. Blocks."""
    revocations = Revocations(machine, NO_PROGRESS)
    if not revocations.requires_tokens:
        revocations.apply(location, backup, index)
    return revocations.requires_tokens
