"""The memory that the operating system allows this process, and the part that it uses.

The smallest of the machine's size and its control groups' limits applies. A missing or malformed
file sets no limit.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from .control_groups import KernelFiles, group_folders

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


class LimitReading(NamedTuple):
    limit_bytes: int | None
    """The bytes that the container, the service and the machine allow; None if unknown."""
    texts: Mapping[Path, str]
    """The contents of the files from which the limit was found."""


def read_limit(root: Path, last_texts: Mapping[Path, str]) -> LimitReading:
    """Read the limit; `last_texts` are those of the previous reading."""
    files = KernelFiles(last_texts)
    limits = [*_machine_sizes(root, files)]
    for folder in group_folders(root, files, "memory"):
        for name, pattern in _LIMIT_FILES.items():
            if found := pattern.search(files.read(folder / name)):
                limits.append(int(found[1]))
    smallest = min((limit for limit in limits if 0 < limit < _UNLIMITED), default=None)
    return LimitReading(smallest, files.texts)


def anonymous_bytes(root: Path = Path("/")) -> int | None:
    """Return the process's resident memory that no file backs; None if that is unknown.

    The kernel can drop the other pages, such as those of mapped indexes, when memory is scarce.
    """
    try:
        found = _RSS_ANON.search(os.fsdecode((root / "proc/self/status").read_bytes()))
    except OSError:
        return None
    return int(found[1]) * 1024 if found else None


def _machine_sizes(root: Path, files: KernelFiles) -> Iterator[int]:
    with suppress(OSError, ValueError):
        yield os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    # LXC shows a container's limit only here.
    if found := _MEM_TOTAL.search(files.read(root / "proc/meminfo")):
        yield int(found[1]) * 1024
