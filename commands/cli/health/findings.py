"""Released names of what is now in `common/health/` and `commands/health/`."""

from cute_logger.common.health.maintenance import (
    ARCHIVE_BEHIND_MS,
    ARCHIVE_GAP_MS,
    BACKUP_OLD_MS,
    UNSAVED_MS,
    VERIFIED_OLD_MS,
)
from cute_logger.common.health.model import CERTIFICATE_SOON_MS, Finding
from cute_logger.common.health.resources import (
    BEHIND_MS,
    CLOCK_OFF_MS,
    DISK_SOON_MS,
    FILES_MIN,
    FILES_USED_MAX,
    FSYNC_SLOW_MS,
    ROUND_TRIP_SLOW_MS,
)

from ...health.diagnosis import diagnose, group_gap_findings, notes, other_cluster_findings
from ...health.survey import Survey

__all__ = [
    "ARCHIVE_BEHIND_MS",
    "ARCHIVE_GAP_MS",
    "BACKUP_OLD_MS",
    "BEHIND_MS",
    "CERTIFICATE_SOON_MS",
    "CLOCK_OFF_MS",
    "DISK_SOON_MS",
    "FILES_MIN",
    "FILES_USED_MAX",
    "FSYNC_SLOW_MS",
    "ROUND_TRIP_SLOW_MS",
    "UNSAVED_MS",
    "VERIFIED_OLD_MS",
    "Finding",
    "Survey",
    "diagnose",
    "group_gap_findings",
    "notes",
    "other_cluster_findings",
]
