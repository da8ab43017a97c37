"""The layer between a client's socket and its protocol, which holds and counts unsent bytes."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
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
        self._protocol: asyncio.BaseProtocol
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
        self._adopt(protocol)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._adopt(protocol)
        if isinstance(protocol, asyncio.BufferedProtocol):
            self._below.set_protocol(_BufferedReceiver(self, protocol))
        else:
            self._below.set_protocol(self)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def _adopt(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol
        if isinstance(protocol, asyncio.Protocol):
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
        self._is_blocked = False  # later writes are discarded, and must not count
        self._pieces.clear()
        self._count(-self._unsent_bytes)
        protocol = self._protocol
        self._adopt(asyncio.Protocol())  # a cycle would keep the connection until the next GC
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
        if not self._is_lost:  # asyncio would fail if it had closed the connection in order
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
        if self._is_closed:
            return
        self._pass_on_all()
        if not self._below.is_closing():  # closing an ended TLS transport makes its methods raise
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

    def get_read_buffer_size(self) -> int:
        """Return the bytes that wait to be decrypted; only for a connection with TLS."""
        return int(cast("Any", self._below).get_read_buffer_size())

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def is_reading(self) -> bool:
        return self._below.is_reading()


class _BufferedReceiver(asyncio.BufferedProtocol):
    """The protocol of the transport below, while the one above receives into its own buffer."""

    def __init__(self, metered: MeteredTransport, above: asyncio.BufferedProtocol) -> None:
        self.get_buffer = above.get_buffer  # type: ignore[method-assign]  # TLS keeps these two
        self.buffer_updated = above.buffer_updated  # type: ignore[method-assign]  # likewise
        self._metered = metered

    def pause_writing(self) -> None:
        self._metered.pause_writing()

    def resume_writing(self) -> None:
        self._metered.resume_writing()

    def eof_received(self) -> None:
        self._metered.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._metered.connection_lost(exc)


def _pieces_of(parts: Sequence[Buffer]) -> Iterator[bytes]:
    """Yield the concatenation of `parts` in pieces that refer to no larger buffer."""
    starts = [0, *accumulate(map(len, parts))]
    for start in range(0, starts[-1], PIECE_BYTES):
        end = min(start + PIECE_BYTES, starts[-1])
        first, last = bisect_right(starts, start) - 1, bisect_left(starts, end) - 1
        covered = list(parts[first : last + 1])
        covered[-1] = memoryview(covered[-1])[: end - starts[last]]
        covered[0] = memoryview(covered[0])[start - starts[first] :]
        yield b"".join(covered)
