"""Returns freed memory to the system. By itself the C library returns only the end of a heap."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from .platforms import limit_heap_blocks, trim_heap
from .platforms import resident_bytes as _resident_bytes

BURST_BYTES: Final = 16 << 20
_KEPT_BYTES: Final = 4 << 20
"""Half of the free memory that glibc keeps at the end of a heap; the size of a full Fetch."""
_CHECK_S: Final = 1.0
_CROWD_CHECK_S: Final = 0.1
_CROWDED_CHECK_S: Final = 0.05
_CROWDED_BURST_BYTES: Final = 4 << 20
_CROWDED_BLOCK_BYTES: Final = 512 << 10
_USUAL_BLOCK_BYTES: Final = 16 << 20


def release_free_memory() -> None:
    """Release free memory after memory-heavy work. Takes a few milliseconds.

    Without glibc nothing happens. The GIL is released meanwhile.
    """
    trim_heap()


async def trim_after_bursts() -> None:
    """Release free memory whenever the process has grown by `BURST_BYTES`.

    Large messages get memory of their own, and the few objects that outlive them pin it.
    """
    # Freeing a large block raises glibc's dynamic thresholds (see mallopt(3)). Until then it
    # returns the buffers of each decompressed batch and each large response to the system, which
    # doubles a scan's cost.
    bytes(_KEPT_BYTES)
    await _trim_after_growth(BURST_BYTES, _CHECK_S)


async def spare_memory_in_crowds(is_crowded: Callable[[], bool]) -> None:
    """Keep little free memory while the node `is_crowded`, at the cost of page faults.

    A crowd's pages and bodies would leave gaps in the heap that stay resident. So large blocks are
    mapped separately, and the heap is trimmed after little growth.
    """
    while True:
        await asyncio.sleep(_CROWD_CHECK_S)
        if not is_crowded():
            continue
        limit_heap_blocks(_CROWDED_BLOCK_BYTES)
        trimming = asyncio.create_task(_trim_after_growth(_CROWDED_BURST_BYTES, _CROWDED_CHECK_S))
        try:
            while is_crowded():
                await asyncio.sleep(_CHECK_S)
        finally:
            trimming.cancel()
            limit_heap_blocks(_USUAL_BLOCK_BYTES)


async def _trim_after_growth(growth_bytes: int, check_s: float) -> None:
    needed = _resident_bytes()
    while True:
        await asyncio.sleep(check_s)
        needed = min(needed, _resident_bytes())
        if _resident_bytes() > needed + growth_bytes:
            await asyncio.to_thread(release_free_memory)
            needed = _resident_bytes()
