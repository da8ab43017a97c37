"""The verdict on a cluster's health, as a pure function of its status.

`GET /v1/cluster`, the web UI, the log, the gauge `cute_finding` and `cute doctor` display it. A new
rule needs a fact in `status.py`, published by the code that decides it, and a code in `CODES`.
`tools/reference/findings.py` describes each code for the manual.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from . import availability, catch_up, held_level, load, maintenance, resources, rollbacks
from .model import Finding
from .status import ClusterInfo

VERDICTS: Final = ("fine", "attention", "down")
"""The verdict for each exit code of `cute doctor`."""
CODES: Final = (
    *("unreachable", "token_refused", "two_clusters", "fenced", "other_cluster"),
    *("not_founded", "no_leader", "voters_gone", "appends_refused", "appends_stalled"),
    rollbacks.CODE,
    *("not_a_member", "catch_up_no_space", "catch_up_blocked", "awaiting_voters"),
    *("disk_short", "node_down", "joining", "catching_up", "wrong_address"),
    *("clients_cut_off", "cannot_forward", "address_failed", "link_down"),
    *("certificate_files", "certificate", "certificate_chain", "token_expires"),
    *("backup_old", "no_backup", "backup_damaged", "verification_unconfirmed", "verification_old"),
    *("archive_behind", "archive_gap", "limit", "jobs_removed", "old_copy", "damage"),
    *("apply_paused", "transaction_waits", "disk_soon", "few_inodes", "clock_off", "behind"),
    *("memory_high", "hung_disk", "slow_disk", "slow_network", "files_used", "few_files"),
    *("versions_differ", "settings_differ", "drained", "work_stalled", "split_topic"),
    catch_up.CODE,
    "names_no_leader",
    *(held_level.NOT_HELD, held_level.HELD),
    *("bootstraps_alone", "address_differs"),
    "cpu_throttled",
    *load.CODES,
    "links_full",
    "dead_letters",
    "internal_addresses",
    *("tokens_off", "token_groups"),
    *("two_voters", "log_lines", "log_retention"),
    *("group_gap", "group_partitions", "group_retention", "group_waiting"),
    *("never_verified", "verified"),
)
"""All kinds of findings and notes, in the order in which they are listed: causes first."""


@dataclass(frozen=True, slots=True)
class Assessment:
    findings: list[Finding]
    notes: list[Finding]
    """Findings that do not affect the verdict."""
    may_fail: int = 0
    """Number of further voters that can fail before appends stop."""

    @property
    def level(self) -> int:
        """The index of the verdict in `VERDICTS`."""
        return max((2 if each.is_down else 1 for each in self.findings), default=0)

    @property
    def verdict(self) -> str:
        return VERDICTS[self.level]


def assess(status: ClusterInfo, now_ms: int, peers: Sequence[ClusterInfo] = ()) -> Assessment:
    """Return the findings and notes for `status`; `now_ms` is the time since the epoch.

    `peers` has the statuses of other nodes of the cluster, if they are at hand. They add what each
    node knows only of itself, such as its certificate.
    """
    if status.fenced_by is not None:
        return Assessment([availability.fenced_finding(status)], [])
    views = [status, *peers]
    spare = availability.tolerable_failures(status)
    findings = [
        *availability.findings(status, views, spare),
        *catch_up.findings(status, views),
        *rollbacks.findings(status, views),
        *resources.findings(status, views),
        *maintenance.findings(status, views, now_ms),
    ]
    notes = [
        *availability.notes(status),
        *catch_up.notes(status, views),
        *rollbacks.notes(status, views),
        *resources.notes(status, views),
        *load.notes(status, views),
        *maintenance.notes(status, views, now_ms),
        *held_level.notes(held_level.with_own_settings(status, views)),
    ]
    is_down = any(each.is_down for each in findings)
    may_fail = 0 if is_down else max(0, spare)
    return Assessment(ranked(findings), ranked(notes), may_fail)


def kind_of(finding: Finding) -> str:
    """Return the finding's entry in `CODES`; all limits share one."""
    return "limit" if finding.code.startswith("limit_") else finding.code


def ranked(findings: Iterable[Finding]) -> list[Finding]:
    return sorted(findings, key=lambda each: (*CODES, kind_of(each)).index(kind_of(each)))
