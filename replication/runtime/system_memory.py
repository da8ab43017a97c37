"""The memory that the operating system allows this process, and the part that it uses.

Containers and systemd services both set their limits through control groups. A limit on any
ancestor binds too, and a machine may mount both versions of the hierarchy, so the smallest of all
values applies. A missing or malformed file sets no limit.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, TypeAlias

_NUMBER: Final = re.compile(r"\A([0-9]+)$")
_LIMIT_FILES: Final = {
    "memory.max": _NUMBER,
    "memory.high": _NUMBER,  # above it, the kernel all but stops a process that cannot swap
    "memory.limit_in_bytes": _NUMBER,
    # Version 1 also reveals the limits of ancestors that are outside a container's mount.
    "memory.stat": re.compile(r"^hierarchical_memory_limit ([0-9]+)$", re.MULTILINE),
}
_MEM_TOTAL: Final = re.compile(r"^MemTotal: +([0-9]+) kB$", re.MULTILINE)
_RSS_ANON: Final = re.compile(r"^RssAnon:\s+([0-9]+) kB$", re.MULTILINE)
_UNLIMITED: Final = 1 << 60
"""Version 1 shows the absence of a limit as a number above this, which depends on the page size."""

_Read: TypeAlias = Callable[[Path], str]


class LimitReading(NamedTuple):
    limit_bytes: int | None
    """The bytes that the container, the service and the machine allow; None if unknown."""
    texts: Mapping[Path, str]
    """The contents of the files from which the limit was found."""


def read_limit(root: Path, last_texts: Mapping[Path, str]) -> LimitReading:
    """Read the limit. A file that exists but yields nothing counts with its last contents.

    So a passing error, such as a lack of descriptors, does not lift a limit.
    """
    texts: dict[Path, str] = {}

    def read(path: Path) -> str:
        try:
            text = os.fsdecode(path.read_bytes())
        except FileNotFoundError:
            return ""
        except OSError:
            text = ""
        texts[path] = text or last_texts.get(path, "")
        return texts[path]

    limits = [*_machine_sizes(root, read)]
    for folder in _cgroup_folders(root, read):
        for name, pattern in _LIMIT_FILES.items():
            if found := pattern.search(read(folder / name)):
                limits.append(int(found[1]))
    smallest = min((limit for limit in limits if 0 < limit < _UNLIMITED), default=None)
    return LimitReading(smallest, texts)


def anonymous_bytes(root: Path = Path("/")) -> int | None:
    """Return the process's resident memory that no file backs; None if that is unknown.

    The kernel can drop the other pages, such as those of mapped indexes, when memory is scarce.
    """
    try:
        found = _RSS_ANON.search(os.fsdecode((root / "proc/self/status").read_bytes()))
    except OSError:
        return None
    return int(found[1]) * 1024 if found else None


def _machine_sizes(root: Path, read: _Read) -> Iterator[int]:
    with suppress(OSError, ValueError):
        yield os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    # LXC shows a container's limit only here.
    if found := _MEM_TOTAL.search(read(root / "proc/meminfo")):
        yield int(found[1]) * 1024


def _cgroup_folders(root: Path, read: _Read) -> Iterator[Path]:
    """Yield the folders of the process's control groups, and of their visible ancestors."""
    groups = _own_groups(root, read)
    for line in read(root / "proc/self/mountinfo").splitlines():
        match line.split(" "):
            case [_, _, _, mounted, mount_point, *_, "-", kind, _, _] if kind in groups:
                group = groups[kind]
                top = _unescape(mounted)
                if group.is_relative_to(top) and ".." not in group.parts:
                    below = group.relative_to(top)
                    folder = root / _unescape(mount_point).lstrip("/")
                    yield from (folder / path for path in (below, *below.parents))


def _own_groups(root: Path, read: _Read) -> dict[str, PurePosixPath]:
    """Return the groups that can limit the process's memory, by the type of their file system."""
    groups = {}
    for line in read(root / "proc/self/cgroup").splitlines():
        match line.split(":", 2):  # the path may contain colons
            case ["0", "", path]:
                groups["cgroup2"] = PurePosixPath(path)
            case [_, controllers, path] if "memory" in controllers.split(","):
                groups["cgroup"] = PurePosixPath(path)
    return groups


def _unescape(path: str) -> str:
    """Decode the octal escapes of a path in `mountinfo`."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)
