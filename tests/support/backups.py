"""Access to the backups that a test has made."""

from __future__ import annotations

from cute_logger.commands.backup.catalog import Backup, load_manifest, manifest_names
from cute_logger.commands.backup.location import BackupLocation


def newest_backup(location: BackupLocation, cluster_id: str) -> Backup:
    return load_manifest(location, manifest_names(location, cluster_id)[-1])
