"""The CPU quota that control groups give this process, and how often it has run out.

A group may use its quota of CPU time in each period. Once that is used up, the kernel stops all its
threads until the next period. A missing or malformed file sets no limit.

Only the group whose own quota ran out counts the period as throttled, and a container cannot see
its pod's group. Since Linux 6.6, `cpu.stat.local` has the time for which any quota stopped a group.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from .control_groups import KernelFiles, group_folders

_CORES_MAX: Final = 100_000
"""A larger quota limits no machine, and its millicores could overflow a report."""
_QUOTA_AND_PERIOD: Final = re.compile(r"\s*([1-9][0-9]{0,19})\s+([1-9][0-9]{0,19})\s*")
_PERIODS: Final = re.compile(r"^nr_periods ([0-9]+)\nnr_throttled ([0-9]+)$", re.MULTILINE)
_STOPPED: Final = re.compile(r"^throttled_(usec|time) ([0-9]{1,20})$", re.MULTILINE)


class CpuGroups(NamedTuple):
    folders: tuple[Path, ...]
    """The folders of the groups that can have a quota."""
    texts: Mapping[Path, str]
    """The contents of the files from which they were found."""


class Quota(NamedTuple):
    cores: float
    period_s: float


class Periods(NamedTuple):
    """Numbers of periods: those in which a group ran, and those in which its quota ran out."""

    active: int = 0
    throttled: int = 0
    stopped_s: float = 0.0
    """Time for which that quota stopped the group, added up over all processors."""


class QuotaReading(NamedTuple):
    quotas: Mapping[Path, Quota]
    """The quota of each visible group that has one. Any of them can run out first."""
    periods: Mapping[Path, Periods]
    """The counts of those groups."""
    stopped_s: float = 0.0
    """Like `Periods.stopped_s`, for the process's own group and any quota, visible or not."""


def find_groups(root: Path, last_texts: Mapping[Path, str]) -> CpuGroups:
    """Find the groups. This reads the table of mounts, which can be long."""
    files = KernelFiles(last_texts)
    folders = dict.fromkeys(group_folders(root, files, "cpu"))
    return CpuGroups(tuple(folders), files.texts)


def read_quota(folders: Sequence[Path], files: KernelFiles) -> QuotaReading:
    """Read a few small files in the kernel's memory. The process's own folder must come first."""
    quotas = {folder: quota for folder in folders if (quota := _quota_of(folder, files))}
    periods = {folder: _periods_of(folder, files) for folder in quotas}
    local_texts = (files.read(folder / "cpu.stat.local") for folder in folders)
    return QuotaReading(quotas, periods, _stopped_s(next(filter(None, local_texts), "")))


def _quota_of(folder: Path, files: KernelFiles) -> Quota | None:
    """Return a group's own quota. Without one, version 2 shows `max`, and version 1 shows -1."""
    text = files.read(folder / "cpu.max")
    if not text:
        quota_us = files.read(folder / "cpu.cfs_quota_us")
        period_us = files.read(folder / "cpu.cfs_period_us")
        text = f"{quota_us} {period_us}"
    found = _QUOTA_AND_PERIOD.fullmatch(text)
    if found is None:
        return None
    quota = Quota(int(found[1]) / int(found[2]), int(found[2]) / 1e6)
    return quota if quota.cores <= _CORES_MAX else None


def _periods_of(folder: Path, files: KernelFiles) -> Periods:
    text = files.read(folder / "cpu.stat")
    found = _PERIODS.search(text)
    return Periods(int(found[1]), int(found[2]), _stopped_s(text)) if found else Periods()


def _stopped_s(text: str) -> float:
    """Parse the throttled time, which version 2 gives in microseconds, and version 1 in ns."""
    found = _STOPPED.search(text)
    if found is None:
        return 0.0
    return int(found[2]) / (1e6 if found[1] == "usec" else 1e9)
