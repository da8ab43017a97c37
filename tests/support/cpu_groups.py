"""Real control groups with a CPU quota, below the test's own group."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cute_logger.replication.runtime.system_cpu import find_groups

PERIOD_US = 800_000
"""A long period, whose stops stand out from those of a busy machine, or of the tests' own quota."""


class CpuGroup:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.prefix = "sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(folder)
        """The start of a command that runs in this group."""

    def limit(self, cores: float | None) -> None:
        quota_us = cores and round(cores * PERIOD_US)
        if (self.folder / "cpu.max").exists():
            (self.folder / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
        else:
            (self.folder / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self.folder / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def throttled_periods(self) -> int:
        words = (self.folder / "cpu.stat").read_text().split()
        return int(words[words.index("nr_throttled") + 1])


@contextmanager
def cpu_group() -> Iterator[CpuGroup]:
    """Yield a new group, whose processes must end before it; skip the test if there can be none."""
    if os.geteuid():
        pytest.skip("a control group needs root")
    parent = next(filter(_can_limit_children, find_groups(Path("/"), {}).folders), None)
    if parent is None:
        pytest.skip("this kernel has no writable control group for the CPU")
    folder = Path(tempfile.mkdtemp(prefix="cute-test-", dir=parent))
    try:
        yield CpuGroup(folder)
    finally:
        folder.rmdir()


def _can_limit_children(folder: Path) -> bool:
    """Accept only the test's own group: elsewhere, a node would escape the test's limits."""
    if not os.access(folder, os.W_OK):
        return False
    if str(os.getpid()) not in (folder / "cgroup.procs").read_text().split():
        return False
    controllers = folder / "cgroup.subtree_control"
    if controllers.exists():
        return "cpu" in controllers.read_text().split()
    return (folder / "cpu.cfs_quota_us").exists()
