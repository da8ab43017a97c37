"""The import paths of earlier releases, and where their code is now. All are below `cute_logger`.

Only the public modules (`tools/reference/modules.py`) need a new entry when they move.
"""

from typing import Final

MOVED: Final = {
    "commands.cli.bench": "commands.bench",
    "commands.cli.certs.authority": "commands.certs.authority",
    "commands.cli.local_cluster": "commands.local_cluster",
    "commands.cli.transfer.format_detection": "commands.formats.detection",
    "commands.cli.transfer.kcat": "commands.formats.kcat",
    "node.backup": "commands.backup",
    "node.bench": "commands.bench",
    "node.certs": "commands.certs",
    "node.cli": "commands.cli",
    "node.formats": "commands.formats",
    "node.health": "commands.health",
    "node.history": "commands.history",
    "node.local_cluster": "commands.local_cluster",
    "node.released_names": "common.compat.importer",
    "node.requests.admission.binary_connection": "node.requests.binary_connection",
    "node.requests.admission.context": "node.requests.context",
    "node.requests.admission.slot": "node.requests.slot",
    "node.ship": "commands.ship",
}
"""The new path of a module, or of a package with its modules. It may have moved again."""

SHIMS: Final = {
    "commands.cli.bench": {
        "commands.bench": ["case", "histogram", "loads", "results", "runner", "target", "worker"],
    },
    "commands.cli.health.findings": {
        "commands.health.diagnosis": [
            "diagnose",
            "group_gap_findings",
            "notes",
            "other_cluster_findings",
        ],
        "commands.health.survey": ["Survey"],
        "common.health.maintenance": [
            "ARCHIVE_BEHIND_MS",
            "ARCHIVE_GAP_MS",
            "BACKUP_OLD_MS",
            "UNSAVED_MS",
            "VERIFIED_OLD_MS",
        ],
        "common.health.model": ["CERTIFICATE_SOON_MS", "Finding"],
        "common.health.resources": [
            "BEHIND_MS",
            "CLOCK_OFF_MS",
            "DISK_SOON_MS",
            "FILES_MIN",
            "FILES_USED_MAX",
            "FSYNC_SLOW_MS",
            "ROUND_TRIP_SLOW_MS",
        ],
    },
    "commands.cli.health.quorum": {
        "commands.health.quorum": ["Verdict", "stop_verdict"],
        "common.health.availability": ["tolerable_failures"],
        "common.health.status": ["quorum_size", "voters_of"],
    },
}
"""Modules that only re-export: their names, by the module that has them now.

A shim takes precedence over an entry of `MOVED`, which then applies to the modules below it.
"""
