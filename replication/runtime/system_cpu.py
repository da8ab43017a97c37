"""The CPU quota that control groups give this process, and how often it has run out.

A group may use its quota of CPU time in each period. Once that is used up, the kernel stops all its
threads until the next period. A missing or malformed file sets no limit.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from .control_groups import KernelFiles, group_folders

_CORES_MAX: Final = 100_000
"""A larger quota limits no machine, and its millicores could overflow a report."""
_QUOTA_AND_PERIOD: Final = re.compile(r"\s*([1-9][0-9]{0,19})\s+([1-9][0-9]{0,19})\s*")
_PERIODS: Final = re.compile(r"^nr_periods ([0-9]+)\nnr_throttled ([0-9]+)$", re.MULTILINE)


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


class QuotaReading(NamedTuple):
    quota: Quota | None
    """The smallest quota; None if there is none."""
    periods: Mapping[Path, Periods]
    """The counts of each group with that quota: a pod and its container may both have it."""


def find_groups(root: Path, last_texts: Mapping[Path, str]) -> CpuGroups:
    """Find the groups. This reads the table of mounts, which can be long."""
    files = KernelFiles(last_texts)
    folders = dict.fromkeys(group_folders(root, files, "cpu"))
    return CpuGroups(tuple(folders), files.texts)


def read_quota(folders: Iterable[Path], files: KernelFiles) -> QuotaReading:
    """Read the quota from a few small files in the kernel's memory."""
    quotas = {folder: quota for folder in folders if (quota := _quota_of(folder, files))}
    if not quotas:
        return QuotaReading(None, {})
    smallest = min(quotas.values())
    binding = (folder for folder, quota in quotas.items() if quota == smallest)
    return QuotaReading(smallest, {folder: _periods_of(folder, files) for folder in binding})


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
    found = _PERIODS.search(files.read(folder / "cpu.stat"))
    return Periods(int(found[1]), int(found[2])) if found else Periods()
