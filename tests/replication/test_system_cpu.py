"""Detection of the CPU limit and its throttling, on file trees like those of containers."""

from __future__ import annotations

import logging
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from cute_logger.common.health.resources import THROTTLING_WINDOW_S
from cute_logger.replication.engine.health import cpu_watch
from cute_logger.replication.engine.health.cpu_watch import CpuWatch
from cute_logger.replication.engine.health.flush_times import HORIZONS_S
from cute_logger.replication.engine.health.memory_watch import LIMIT_CHECK_S
from cute_logger.replication.model.metrics import Counters, CpuLimit, Throttling
from cute_logger.replication.runtime.control_groups import KernelFiles
from cute_logger.replication.runtime.system_cpu import read_quota
from support.waiting import until

V2 = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = "35 30 0:31 / /cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"
CPUSET = "36 30 0:32 / /cpuset rw - cgroup cgroup rw,cpuset\n"
NAMED = "37 30 0:33 / /systemd rw - cgroup systemd rw,name=systemd\n"
QUARTER = "25000 100000"


def version_1(folder: str, quota_us: int, period_us: int = 100_000) -> dict[str, int]:
    return {f"{folder}/cpu.cfs_quota_us": quota_us, f"{folder}/cpu.cfs_period_us": period_us}


LIMITED = {
    "container with a namespace": ("0::/", V2, {"cg/cpu.max": QUARTER}),
    "container without one": ("0::/pods/a", V2, {"cg/pods/a/cpu.max": QUARTER}),
    "short period": ("0::/", V2, {"cg/cpu.max": "2500 10000"}),
    "ancestor": (
        "0::/a/b/c",
        V2,
        {"cg/a/cpu.max": QUARTER, "cg/a/b/cpu.max": "50000 100000", "cg/a/b/c/cpu.max": "max 1000"},
    ),
    "root of the mount, without the controller below": ("0::/a/b", V2, {"cg/cpu.max": QUARTER}),
    "smaller share of a longer period": (
        "0::/a",
        V2,
        {"cg/cpu.max": "250000 1000000", "cg/a/cpu.max": "5000 10000"},
    ),
    "colons": ("0::/pod:cri:1", V2, {"cg/pod:cri:1/cpu.max": QUARTER}),
    "version 1": ("3:cpu,cpuacct:/a", V1, version_1("cpu,cpuacct/a", 12_500, 50_000)),
    "version 1, ancestor": (
        "3:cpuacct,cpu:/a/b",
        V1,
        version_1("cpu,cpuacct/a", 25_000) | version_1("cpu,cpuacct/a/b", -1),
    ),
    "mounted subtree": (
        "3:cpu,cpuacct:/docker/1",
        V1.replace(" / ", " /docker/1 "),
        version_1("cpu,cpuacct", 25_000),
    ),
    "a second mount of another group": (
        "3:cpu,cpuacct:/a",
        V1 + V1.replace(" / /cpu,cpuacct", " /b /other"),
        version_1("cpu,cpuacct/a", 25_000) | version_1("other", 1000),
    ),
    "hybrid": (
        "4:cpu,cpuacct:/a\n3:cpuset:/b\n1:name=systemd:/c\n0::/c",
        V2 + NAMED + V1 + CPUSET,
        version_1("cpu,cpuacct/a", 25_000) | version_1("cpuset/a", 1000),
    ),
    "version 2 beside a named hierarchy": (
        "1:name=systemd:/\n0::/",
        NAMED + V2,
        {"cg/cpu.max": QUARTER},
    ),
}
UNLIMITED = {
    "max": ("0::/", V2, {"cg/cpu.max": "max 100000"}),
    "version 1": ("3:cpu,cpuacct:/", V1, version_1("cpu,cpuacct", -1)),
    "only a request": ("0::/", V2, {"cg/cpu.weight": 10}),
    "root group": ("0::/", V2, {"cg/cpu.stat": "usage_usec 1"}),
    "sibling": ("0::/a", V2, {"cg/b/cpu.max": QUARTER}),
    "outside the namespace": ("0::/../a", V2, {"cg/cpu.max": QUARTER}),
    "not mounted": ("0::/", "", {"cg/cpu.max": QUARTER}),
    "no period": ("3:cpu,cpuacct:/", V1, {"cpu,cpuacct/cpu.cfs_quota_us": 25_000}),
    "period of zero": ("3:cpu,cpuacct:/", V1, version_1("cpu,cpuacct", 25_000, 0)),
    "quota of zero": ("0::/", V2, {"cg/cpu.max": "0 100000"}),
    "absurd quota": ("0::/", V2, {"cg/cpu.max": f"{2**64 - 1} 1000"}),
    "absurd quota in version 1": ("3:cpu,cpuacct:/", V1, version_1("cpu,cpuacct", 2**63 - 1)),
    "malformed": ("?\n0::/", f"- -\n{V2}", {"cg/cpu.max": "1x 100000"}),
    "never readable": ("0::/", V2, {"cg/cpu.max/a folder": ""}),
}


def write(root: Path, files: dict[str, object]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


def detect(root: Path, groups: str, mounts: str, files: dict[str, object]) -> CpuLimit:
    write(root, {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts, **files})
    CpuWatch(measures := Counters(), root).start()
    return measures.cpu_limit


@pytest.mark.parametrize("case", LIMITED)
def test_the_smallest_limit_applies(tmp_path: Path, case: str) -> None:
    assert detect(tmp_path, *LIMITED[case]) == CpuLimit(0.25)


@pytest.mark.parametrize("case", UNLIMITED)
def test_no_limit(tmp_path: Path, case: str) -> None:
    assert detect(tmp_path, *UNLIMITED[case]).millicores == 0


def test_a_system_without_proc(tmp_path: Path) -> None:
    CpuWatch(measures := Counters(), tmp_path).start()
    assert measures.cpu_limit == CpuLimit(math.inf)


class Pod:
    """A watched process in the group `pod/node`, whose counts began long before it."""

    def __init__(self, root: Path, patch: pytest.MonkeyPatch) -> None:
        self.root, self.now, self.cpu_s = root, 0.0, 0.0
        self.stopped_us = dict.fromkeys(("pod", "pod/node"), 0)
        self.local_us = 0
        self.totals = dict.fromkeys(("pod", "pod/node"), (9000, 8000))
        clock = SimpleNamespace(now=lambda: self.now, cpu_s=lambda: self.cpu_s)
        patch.setattr(cpu_watch, "clock", clock)
        write(root, {"proc/self/cgroup": "0::/pod/node", "proc/self/mountinfo": V2})
        self.limit(QUARTER)
        for group in self.totals:
            self.count(group, 0, 0)
        self.measures = Counters()
        self.watch = CpuWatch(self.measures, root)
        self.watch.start()

    def limit(self, text: str, group: str = "pod/node") -> None:
        write(self.root, {f"cg/{group}/cpu.max": text})

    def count(self, group: str, active: int, throttled: int) -> None:
        active, throttled = active + self.totals[group][0], throttled + self.totals[group][1]
        self.totals[group] = active, throttled
        text = f"usage_usec 1\nnr_periods {active}\nnr_throttled {throttled}\n"
        write(self.root, {f"cg/{group}/cpu.stat": f"{text}throttled_usec {self.stopped_us[group]}"})

    def stop(self, milliseconds: int, by: str | None = None) -> None:
        """Count stopped time as Linux 6.6 does; without `by`, the quota's group is invisible."""
        self.local_us += 1000 * milliseconds
        if by is not None:
            self.stopped_us[by] += 1000 * milliseconds
        write(self.root, {"cg/pod/node/cpu.stat.local": f"throttled_usec {self.local_us}"})

    def run(
        self, seconds: int = 1, throttled: int = 0, cores: float = 0.25, group: str = "pod/node"
    ) -> CpuLimit:
        """Let seconds pass, each with ten periods, of which `throttled` run out."""
        for _ in range(seconds):
            self.now += 1
            self.cpu_s += cores
            self.count(group, 10, throttled)
            self.watch.poll()
        return self.measures.cpu_limit


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pod:
    return Pod(tmp_path, monkeypatch)


async def test_throttling_is_counted_from_the_start_and_then_forgotten(pod) -> None:
    limit = pod.run(2, throttled=8)
    short, long = limit.throttling
    assert (limit.throttled_share, long.exhausted_s, short) == (0.8, 1.6, long)
    assert 0.075 < long.stopped_s < 0.1
    assert pod.run(math.ceil(HORIZONS_S[-1])).throttling == (Throttling(), long)
    assert pod.run(THROTTLING_WINDOW_S) == CpuLimit(0.25)
    assert (pod.measures.cpu_periods, pod.measures.cpu_throttled_periods) == (300, 16)


async def test_a_longer_period_stops_the_process_for_longer(pod) -> None:
    pod.limit("250000 1000000")
    assert 0.75 < pod.run(throttled=1).throttling[0].stopped_s < 1


@pytest.mark.parametrize("group", ["pod", "pod/node"])
async def test_either_of_two_groups_with_the_same_limit_may_throttle(pod, group) -> None:
    pod.limit(QUARTER, "pod")
    pod.run(THROTTLING_WINDOW_S, group=group)
    assert pod.run(THROTTLING_WINDOW_S, throttled=6, group=group).throttled_share == 0.6


async def test_a_larger_quota_of_an_ancestor_may_run_out_first(pod) -> None:
    pod.limit("30000 100000", "pod")
    pod.run(THROTTLING_WINDOW_S, group="pod")
    limit = pod.run(THROTTLING_WINDOW_S, throttled=6, group="pod", cores=0.2)
    assert (limit.cores, limit.throttled_share) == (0.25, 0.6)
    assert limit.throttling[0].exhausted_s >= 1


async def test_a_neighbor_that_uses_up_an_ancestors_quota_excuses_nothing(pod) -> None:
    pod.limit("90000 100000", "pod")
    for _ in range(THROTTLING_WINDOW_S):
        pod.stop(800, by="pod")
        limit = pod.run(throttled=10, group="pod", cores=0.2)
    assert limit == CpuLimit(0.25, throttled_share=1.0)


@pytest.mark.parametrize(("cores", "is_excused"), [(0.2, True), (0.02, False)])
async def test_stops_by_an_invisible_quota_count_as_periods(pod, cores, is_excused) -> None:
    for _ in range(THROTTLING_WINDOW_S):
        pod.stop(600)
        limit = pod.run(cores=cores)
    assert (limit.throttled_share, pod.measures.cpu_throttled_periods) == (0.6, 90)
    assert (limit.throttling[0].exhausted_s >= 1) == is_excused


async def test_short_stops_add_up(pod) -> None:
    for _ in range(10):
        pod.stop(40)
        pod.run()
    assert pod.measures.cpu_throttled_periods == 4


async def test_stops_on_many_processors_count_once_for_each_period(pod) -> None:
    pod.stop(600, by="pod/node")
    pod.run(throttled=2)
    assert pod.measures.cpu_throttled_periods == 2
    pod.stop(4000)
    pod.run(2)
    assert pod.measures.cpu_throttled_periods == 12


async def test_a_stop_between_the_reads_of_two_files_is_not_counted_twice(pod) -> None:
    pod.stop(1)
    pod.stopped_us["pod/node"] += 90_000
    pod.run(throttled=1)
    pod.stop(90)
    pod.run()
    assert pod.measures.cpu_throttled_periods == 1


async def test_an_invisible_quota_shows_without_a_visible_one_but_excuses_nothing(pod) -> None:
    pod.limit("max 100000")
    pod.stop(900)  # by the lifted limit
    assert pod.run() == CpuLimit(math.inf)
    pod.stop(500)
    assert pod.run() == CpuLimit(math.inf, throttled_share=0.5)


def test_version_1_counts_stops_in_nanoseconds(tmp_path: Path) -> None:
    write(tmp_path, {"cpu.stat.local": "throttled_time 1500000000"})
    assert read_quota([tmp_path], KernelFiles({})).stopped_s == 1.5


async def test_a_new_limit_and_its_throttling_show_in_the_next_reading(pod, caplog) -> None:
    caplog.set_level(logging.INFO)
    pod.run(5)
    pod.limit("10000 100000", "pod")
    limit = pod.run(throttled=10, group="pod")
    assert (limit.millicores, limit.throttled_share) == (100, 1.0)
    assert limit.throttling[0].exhausted_s == 1.0
    assert [(line.previous_millicores, line.millicores) for line in caplog.records] == [(250, 100)]


async def test_a_lifted_limit_still_explains_the_last_seconds(pod) -> None:
    pod.run(3, throttled=10)
    pod.limit("max 100000")
    limit = pod.run()
    assert (limit.cores, limit.throttled_share) == (math.inf, 0.0)
    assert [each.exhausted_s for each in limit.throttling] == [3, 3]


async def test_a_quota_that_other_processes_use_up_excuses_nothing(pod) -> None:
    assert pod.run(5, throttled=10, cores=0.05) == CpuLimit(0.25, throttled_share=1.0)


@pytest.mark.parametrize("cores", [1, 2.5])
async def test_a_limit_of_a_core_or_more_excuses_nothing(pod, cores) -> None:
    pod.limit(f"{int(cores * 100_000)} 100000")
    assert pod.run(5, throttled=10, cores=cores) == CpuLimit(cores, throttled_share=1.0)


async def test_counts_that_begin_again_are_not_negative(pod) -> None:
    pod.totals["pod/node"] = 0, 0
    pod.run(2, throttled=5)
    assert (pod.measures.cpu_periods, pod.measures.cpu_throttled_periods) == (10, 5)


async def test_a_failed_read_keeps_the_limit(pod) -> None:
    file = pod.root / "cg/pod/node/cpu.max"
    file.unlink()
    file.mkdir()
    assert pod.run(2).cores == 0.25
    file.rmdir()
    assert pod.run().cores == math.inf


async def test_a_move_to_another_group_is_noticed(pod) -> None:
    write(pod.root, {"proc/self/cgroup": "0::/other", "cg/other/cpu.max": "50000 100000"})
    pod.now += LIMIT_CHECK_S
    await until(lambda: pod.run().cores == 0.5, "the other group's limit")
