"""The process's resources, which Linux and macOS report differently.

Windows only imports this module, for the commands that use this package's types.
"""

from __future__ import annotations

import ctypes
import os
import sys

if sys.platform != "win32":
    import resource

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


def file_limit() -> int:
    """Return the number of files that this process may open."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def page_faults() -> int:
    """Return the number of major page faults of this thread (of the process, if unsupported)."""
    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_majflt


def trim_heap() -> None:
    """Have the C library return its free memory to the system, which only glibc can."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def use_one_heap() -> None:
    """Have all threads allocate from one heap, where glibc would give each its own."""
    _set_heap_option(_M_ARENA_MAX, 1)


def limit_heap_blocks(size: int) -> None:
    """Have glibc map blocks of `size` bytes or more separately, rather than grow its heap.

    That ends glibc's own adjustment of both thresholds, so this keeps them in its ratio.
    """
    _set_heap_option(_M_MMAP_THRESHOLD, size)
    _set_heap_option(_M_TRIM_THRESHOLD, 2 * size)


def _set_heap_option(option: int, value: int) -> None:
    if sys.platform == "linux" and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(option, value)


def resident_bytes() -> int:
    """Return the process's resident memory; 0 where the system does not report it.

    Mapped files do not count, because the system can drop their pages.
    """
    try:
        with open("/proc/self/statm", "rb") as statm:
            resident_pages, file_pages = map(int, statm.read().split()[1:3])
    except OSError:
        return 0
    return (resident_pages - file_pages) * os.sysconf("SC_PAGE_SIZE")
