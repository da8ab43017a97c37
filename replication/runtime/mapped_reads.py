"""Short reads of memory-mapped files on the event loop, as long as their pages are in memory.

A thread switch costs ten times as much as a look-up in a mapped B+tree. But a page that the system
has evicted makes the reader wait for the disk, and that cannot be predicted. So each read's page
faults are counted: the loop waits for the disk in at most one read every `COLD_S`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from . import clock
from .platforms import page_faults

COLD_S: Final = 10.0
"""How long mapped reads stay off the event loop after a major page fault, in seconds."""


class MappedReads:
    def __init__(self) -> None:
        self._cold_until = -math.inf

    def attempt[T](self, read: Callable[[], T]) -> T | None:
        """Run `read` now and return its result; None if a worker thread must run it."""
        if clock.now() < self._cold_until:
            return None
        before = page_faults()
        try:
            return read()
        finally:
            if page_faults() != before:
                self._cold_until = clock.now() + COLD_S
