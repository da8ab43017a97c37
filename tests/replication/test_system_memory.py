"""Detection of the memory limit, on file trees like those of containers and services."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cute_logger.replication.runtime.system_memory import read_limit

LIMIT = 200 << 20
NO_LIMIT_V1 = 9223372036854771712
V2 = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = "35 30 0:31 / /v1 rw - cgroup cgroup rw,cpu,memory\n"
SERVICE = "0::/system.slice/cute.service"
LIMITED = {
    "container": ("0::/", V2, {"cg/memory.max": LIMIT}),
    "service": (SERVICE, V2, {"cg/system.slice/cute.service/memory.max": LIMIT}),
    "MemoryHigh": (SERVICE, V2, {"cg/system.slice/cute.service/memory.high": LIMIT}),
    "ancestor": (
        "0::/a/b/c",
        V2,
        {"cg/a/memory.max": LIMIT, "cg/a/b/memory.max": 2 * LIMIT, "cg/a/b/c/memory.max": "max"},
    ),
    "colons": ("0::/pod:cri:1", V2, {"cg/pod:cri:1/memory.max": LIMIT}),
    "escaped mount": ("0::/", V2.replace("/cg", r"/c\040g"), {"c g/memory.max": LIMIT}),
    "hybrid": (
        "0::/a\n4:cpu,memory:/b\n3:pids:/c",
        V2 + V1,
        {"cg/a/memory.max": "max", "v1/b/memory.limit_in_bytes": LIMIT},
    ),
    "mounted subtree": (
        "4:memory:/docker/1/inner",
        V1.replace(" / ", " /docker/1 "),
        {"v1/inner/memory.limit_in_bytes": LIMIT},
    ),
    "hidden ancestor": (
        "4:memory:/",
        V1,
        {
            "v1/memory.limit_in_bytes": NO_LIMIT_V1,
            "v1/memory.stat": f"rss 1\nhierarchical_memory_limit {LIMIT}\ntotal_rss 1",
        },
    ),
    "LXC": ("0::/", V2, {"proc/meminfo": f"MemTotal:   {LIMIT // 1024} kB\nMemFree: 1 kB"}),
}
UNLIMITED = {
    "max": ("0::/", V2, {"cg/memory.max": "max"}),
    "version 1": ("4:memory:/", V1, {"v1/memory.limit_in_bytes": NO_LIMIT_V1}),
    "above the machine": ("0::/", V2, {"cg/memory.max": 1 << 55}),
    "sibling": ("0::/a", V2, {"cg/b/memory.max": LIMIT}),
    "another group's mount": ("0::/ab", V2.replace(" / ", " /a "), {"cg/memory.max": LIMIT}),
    "outside the namespace": ("0::/../a", V2, {"cg/memory.max": LIMIT}),
    "not mounted": (SERVICE, "", {}),
    "malformed": ("?\n0::/", f"- -\n{V2}", {"cg/memory.max": "1x", "cg/memory.high": ""}),
}


def detect(root: Path, groups: str, mounts: str, files: dict[str, object]) -> int | None:
    for name, text in {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return read_limit(root, {}).limit_bytes


def machine_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("case", LIMITED)
def test_the_smallest_limit_applies(tmp_path: Path, case: str) -> None:
    assert detect(tmp_path, *LIMITED[case]) == LIMIT


@pytest.mark.parametrize("case", UNLIMITED)
def test_without_a_limit_the_machine_decides(tmp_path: Path, case: str) -> None:
    assert detect(tmp_path, *UNLIMITED[case]) == machine_bytes()


def test_a_system_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert read_limit(tmp_path, {}).limit_bytes == machine_bytes()
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": -1, "SC_PAGE_SIZE": 4096}.get)
    assert read_limit(tmp_path, {}).limit_bytes is None
