"""Returns freed memory to the system. By itself the C library returns only the end of a heap."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from .platforms import resident_bytes as _resident_bytes
from .platforms import trim_heap

BURST_BYTES: Final = 16 << 20
_KEPT_BYTES: Final = 4 << 20
"""Half of the free memory that glibc keeps at the end of a heap; the size of a full Fetch."""
_CHECK_S: Final = 1.0
_CROWDED_CHECK_S: Final = 0.05
_CROWDED_BURST_BYTES: Final = 4 << 20


def release_free_memory() -> None:
    """Release free memory after memory-heavy work. Takes a few milliseconds.

    Without glibc nothing happens. The GIL is released meanwhile.
    """
    trim_heap()


async def trim_after_bursts(is_crowded: Callable[[], bool] = lambda: False) -> None:
    """Release free memory whenever the process has grown by `BURST_BYTES`.

    Large messages get memory of their own, and the few objects that outlive them pin it. While the
    node `is_crowded`, the checks are stricter and more frequent: it then has less to spare.
    """
    # Freeing a large block raises glibc's dynamic thresholds (see mallopt(3)). Until then it
    # returns the buffers of each decompressed batch and each large response to the system, which
    # doubles a scan's cost.
    bytes(_KEPT_BYTES)
    needed = _resident_bytes()
    while True:
        was_crowded = is_crowded()
        await asyncio.sleep(_CROWDED_CHECK_S if was_crowded else _CHECK_S)
        needed = min(needed, _resident_bytes())
        if _resident_bytes() > needed + (_CROWDED_BURST_BYTES if was_crowded else BURST_BYTES):
            await asyncio.to_thread(release_free_memory)
            needed = _resident_bytes()
