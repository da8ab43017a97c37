"""The layer between a client's socket and its protocol, which holds and counts unsent bytes."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, cast

from cute_logger.common.units import KiB, MiB
from cute_logger.storage.filesystem import Buffer

from .budgets import ResponseBudget
from .gathered_writes import send_gathered

PIECE_BYTES: Final = 128 * KiB
"""Size of the pieces in which unsent bytes are kept, encrypted and freed."""
PAUSE_BYTES: Final = 64 * KiB
"""Unsent bytes above which the protocol is told to pause writing, until all are sent."""
_STEP_BYTES: Final = 4 * MiB
"""Bytes that are passed on in one iteration of the event loop, to a client that keeps up."""
_RECEIVED_BYTES_MAX: Final = 64 * KiB
"""Size of one read. asyncio otherwise allocates 256 KiB per read, which fragments the heap."""


class MeteredTransport(asyncio.Transport, asyncio.Protocol):
    """The transport of every protocol for clients, and the protocol of the socket or of TLS.

    What the kernel does not take at once is copied into pieces, so the writer can free its records.
    Each piece counts against the response budget until the kernel has it, or the connection is
    lost. A write is never refused: the writer of a large response has checked that there is room.

    The transport below must pause as soon as it buffers anything, and so holds one piece at most.
    """

    def __init__(self, budget: ResponseBudget, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._budget = budget
        self._below: asyncio.Transport
        self._protocol: asyncio.Protocol
        self._pieces: deque[bytes] = deque()
        self._unsent_bytes = 0
        """Size of `_pieces`, and of what the transport below holds."""
        self._below_bytes = 0
        self._is_blocked = False
        """Whether the transport below has paused writing."""
        self._is_step_due = False
        self._is_paused = False
        """Whether the protocol was told to pause writing."""
        self._is_closed = False
        self._is_lost = False
        self.hand_over(protocol)

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Give the connection to `protocol`."""
        self._protocol = protocol
        self.data_received = protocol.data_received  # type: ignore[method-assign]  # saves a call

    # ---- as the protocol of the transport below

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        below = self._below = cast("asyncio.Transport", transport)
        self.is_closing = below.is_closing  # type: ignore[method-assign]  # saves a call
        if below.get_extra_info("sslcontext") is None:
            below.set_write_buffer_limits(0)
            cast("Any", below).max_size = _RECEIVED_BYTES_MAX
        else:  # `ClientTlsProtocol` has set the socket's limits
            cast("Any", below).set_read_buffer_limits(1)
        self._protocol.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = self._is_lost = True
        self._pieces.clear()
        self._count(-self._unsent_bytes)
        protocol = self._protocol
        self.hand_over(asyncio.Protocol())  # a cycle would keep the connection until the next GC
        protocol.connection_lost(exc)

    def eof_received(self) -> None:
        """Let the connection close. A client that has only stopped sending gets its response."""
        self._pass_on_all()

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked = False
        if not self._is_closed:
            self._count(-self._below_bytes)
            self._below_bytes = 0
            self._continue_soon()  # asyncio fails if a write within this callback does

    # ---- writing

    def write(self, data: Buffer) -> None:
        if self._unsent_bytes or len(data) > PIECE_BYTES:
            self._write_in_pieces([data])
            return
        self._below.write(data)
        if self._is_blocked:
            self._below_bytes = len(data)
            self._count(len(data))
            self._pause_if_full()

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        """Write the concatenation of the parts, without joining what the kernel takes at once."""
        parts = list(list_of_data)
        if sum(map(len, parts)) <= PIECE_BYTES:
            self.write(b"".join(parts))
        else:
            self._write_in_pieces(parts)

    def _write_in_pieces(self, parts: list[Buffer]) -> None:
        if self._is_closed or self._below.is_closing():
            return
        if self._unsent_bytes:
            pieces = _pieces_of(parts)
        else:
            pieces = _pieces_of(send_gathered(self._below, parts))
            self._count(self._send(pieces))
        for piece in pieces:
            self._pieces.append(piece)
            self._count(len(piece))
        self._continue_soon()
        self._pause_if_full()

    def _send(self, pieces: Iterator[bytes]) -> int:
        """Write pieces while the kernel takes them; return the bytes of one that it did not."""
        for _, piece in zip(range(_STEP_BYTES // PIECE_BYTES), pieces, strict=False):
            self._below.write(piece)
            if self._is_blocked:
                self._below_bytes = len(piece)
                return len(piece)
            if self._below.is_closing():
                break
        return 0

    def _send_pieces(self) -> None:
        self._is_step_due = False
        if self._is_blocked or self._is_closed or self._below.is_closing():
            return
        self._count(self._send(self._take_pieces()))
        if self._unsent_bytes:
            self._continue_soon()
        elif self._is_paused:
            self._is_paused = False
            self._protocol.resume_writing()

    def _take_pieces(self) -> Iterator[bytes]:
        while self._pieces:
            self._count(-len(self._pieces[0]))
            yield self._pieces.popleft()

    def _continue_soon(self) -> None:
        """Schedule `_send_pieces`, unless it has nothing to do before the next `resume_writing`."""
        if (self._pieces or self._is_paused) and not (self._is_blocked or self._is_step_due):
            self._is_step_due = True
            asyncio.get_running_loop().call_soon(self._send_pieces)

    def _pause_if_full(self) -> None:
        if self._unsent_bytes > PAUSE_BYTES and not self._is_paused:
            self._is_paused = True
            self._protocol.pause_writing()

    def _count(self, change: int) -> None:
        self._unsent_bytes += change
        self._budget.count_unsent(change)

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    # ---- closing

    def close(self) -> None:
        """Close the connection once the client has received what was written."""
        if not self._is_closed:
            self._pass_on_all()
            self._below.close()

    def _pass_on_all(self) -> None:
        """Leave all pieces to the transport below; they count until the connection is lost."""
        self._is_closed = True
        while self._pieces and not self._below.is_closing():
            self._below.write(self._pieces.popleft())

    def abort(self) -> None:
        if not self._is_lost:  # asyncio would fail if it had closed the connection in order
            self._below.abort()

    # ---- left to the transport below

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._below.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def is_reading(self) -> bool:
        return self._below.is_reading()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Put a stand-in below this layer, such as a `Skipper`, or this layer itself back."""
        self._below.set_protocol(protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._below.get_protocol()


def _pieces_of(parts: Iterable[Buffer]) -> Iterator[bytes]:
    """Yield the concatenation of `parts` in pieces that refer to no larger buffer."""
    joined: list[Buffer] = []
    room = PIECE_BYTES
    for part in parts:
        while len(part) >= room:
            view = memoryview(part)
            yield b"".join((*joined, view[:room]))
            part, joined, room = view[room:], [], PIECE_BYTES
        joined.append(part)
        room -= len(part)
    if room < PIECE_BYTES:
        yield b"".join(joined)
