"""Discarding the rest of a refused request.

Under overload most bytes that arrive are refused. While a thread decodes, each system call of the
event loop also waits for the GIL, so they must go in few reads, and without being parsed.
"""

from __future__ import annotations

import asyncio
import mmap
from typing import Final

from ....common.units import MiB

_SINK: Final = memoryview(mmap.mmap(-1, MiB))
"""The buffer of all connections, which nobody reads. A mapping takes no memory until it is used."""


class Skipper(asyncio.BufferedProtocol):
    """A stand-in for a transport's protocol, until `size` bytes have arrived."""

    def __init__(self, transport: asyncio.Transport, size: int) -> None:
        assert size > 0
        self.left = size
        self.ended = asyncio.Event()
        """Set once the original protocol is back, or the connection is lost."""
        self._transport = transport
        self._original = transport.get_protocol()
        transport.set_protocol(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _SINK[: self.left]

    def buffer_updated(self, nbytes: int) -> None:
        self.left -= nbytes
        if not self.left:
            self._transport.set_protocol(self._original)
            self._end()

    def pause_writing(self) -> None:
        self._original.pause_writing()

    def resume_writing(self) -> None:
        self._original.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._original.connection_lost(exc)
        self._end()

    def _end(self) -> None:
        del self._transport, self._original  # TLS keeps this object, which would close a cycle
        self.ended.set()
