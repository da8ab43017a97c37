"""The reads that have outlasted a shared response; see `shared_reads.py`.

They are not cancelled: that would free their slots at a worker thread, but not end their jobs.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Hashable, Iterable
from typing import Final, TypeAlias

import msgspec

LATE_MAX: Final = 64
"""Number of late reads from which no further read shares a request."""
KEEP_S: Final = 1.0
"""Time within which a client has to present its handle."""

Read: TypeAlias = asyncio.Future[msgspec.Raw | None]
"""One read, whose result is its encoded body, or None if that is large."""
Reads: TypeAlias = dict[int, Read]
"""Reads by their position in the request."""


class LateReads:
    """The late reads that still run, and those that their clients are about to collect."""

    def __init__(self) -> None:
        self._running: set[Read] = set()
        self._kept: dict[tuple[str, Hashable], Reads] = {}

    @property
    def is_full(self) -> bool:
        kept = (reads.values() for reads in self._kept.values())
        return len(self._running.union(*kept)) >= LATE_MAX

    def add(self, reads: Iterable[Read]) -> None:
        """Count those of `reads` that are unfinished, until they end."""
        for read in reads:
            if not read.done() and read not in self._running:
                self._running.add(read)
                read.add_done_callback(self._on_done)

    def keep(self, reads: Reads, scope: Hashable) -> str:
        """Return a handle with which a request of the same `scope` can take `reads`."""
        handle = secrets.token_hex(16)
        self._kept[handle, scope] = reads
        asyncio.get_running_loop().call_later(KEEP_S, self.take, handle, scope)
        return handle

    def take(self, handle: str, scope: Hashable) -> Reads:
        """Return the reads of a handle, once; none if it has expired or is another node's."""
        return self._kept.pop((handle, scope), {})

    def cancel(self) -> None:
        for read in self._running:
            read.cancel()

    def _on_done(self, read: Read) -> None:
        self._running.discard(read)
        if not read.cancelled() and (error := read.exception()) is not None:
            error.__traceback__ = None
