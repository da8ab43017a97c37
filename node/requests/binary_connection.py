"""The base of framed and Kafka connections: flow control, and closing those that are stuck."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, cast

from cute_logger.common.units import KiB
from cute_logger.replication.runtime import clock
from cute_logger.storage.filesystem import Buffer

from .activity.summary import RequestSummary, UnsentResponse
from .admission.access import ANYBODY, STRANGER
from .admission.fitness import GRACE_S
from .context import Context
from .slot import ConnectionSlot
from .slow_clients import PROGRESS_BYTES, delivered_bytes

HEAD_BYTES_MAX: Final = 64 * KiB
"""Bytes by which a request may exceed `body_bytes_max`; also the limit before authentication."""
WATCH_S: Final = 30.0
"""Interval of the watchdog, which closes a connection whose request or response made no
progress."""
IDLE_S: Final = 600.0
"""Time without a request after which a connection is closed."""


class BinaryConnection(asyncio.Protocol, ABC):
    def __init__(self, context: Context, slot: ConnectionSlot) -> None:
        self._context = context
        self._slot = slot
        self._transport: asyncio.Transport
        self._caller = ANYBODY if context.access.is_open else STRANGER
        self._latest_read: RequestSummary | None = None
        """The read whose records were written last, and for which unsent bytes count."""
        self._is_read_paused = False
        self._is_write_paused = False
        self._is_closing = False
        self._watchdog: asyncio.TimerHandle
        self._moves = 0
        """Count of whole requests received, plus times that the client drained the write buffer."""
        self._seen = (-1, 0)
        """The values of `_moves` and `_partial_progress` at the watchdog's last check."""
        self._delivered_bytes = 0
        """The value of `delivered_bytes` at that check."""
        self._idle_s = 0.0
        self._opened_at = asyncio.get_running_loop().time()

    @abstractmethod
    def close_if_waiting(self) -> None:
        """Close the connection if its client waits for something that this unfit node lacks."""

    def unsent_response(self) -> UnsentResponse | None:
        """Return what waits for the client, if that has read records."""
        read, size = self._latest_read, self._slot.unsent_bytes
        return UnsentResponse(read, size) if read is not None and size else None

    @property
    def _is_new(self) -> bool:
        return asyncio.get_running_loop().time() - self._opened_at < GRACE_S

    @property
    @abstractmethod
    def _is_full(self) -> bool:
        """Whether reading from the socket has to pause."""

    @abstractmethod
    def _is_in_use(self) -> bool:
        """Return whether the connection has a pending request or an open subscription."""

    @abstractmethod
    def _partial_progress(self) -> int:
        """Return 0 if no request is partly received, else a value that changes on progress."""

    @abstractmethod
    def _close_stalled(self, detail: str) -> None:
        """Close the connection because the rest of a request does not arrive."""

    @property
    def _size_max(self) -> int:
        return self._context.body_bytes_max + HEAD_BYTES_MAX

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._context.connections.binary[self] = None
        self._watchdog = asyncio.get_running_loop().call_later(WATCH_S, self._check_progress)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._is_closing = True
        self._context.connections.non_http.discard(self._transport)
        self._context.connections.binary.pop(self, None)
        self._slot.release()
        self._watchdog.cancel()

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._apply_backpressure()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._moves += 1

    def _write(self, data: bytes) -> None:
        """Send `data`, unless the connection has ended: asyncio would log each such write."""
        if not (self._is_closing or self._transport.is_closing()):
            self._transport.write(data)

    def _write_parts(self, parts: Sequence[Buffer]) -> None:
        """Like `_write`, for the concatenation of `parts`, which may be large."""
        if not (self._is_closing or self._transport.is_closing()):
            self._transport.writelines(parts)

    def _close_transport(self) -> None:
        """Close the connection once the client has read what was written."""
        self._is_closing = True
        self._transport.close()

    def _apply_backpressure(self) -> None:
        """Pause reading from the socket while `_is_full` is true, and resume it otherwise."""
        if self._is_closing or self._is_full == self._is_read_paused:
            return
        self._is_read_paused = not self._is_read_paused
        if self._is_read_paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _may_stay_stalled(self) -> bool:
        """Return whether a client that reads nothing is spared, as with TLS in all releases.

        Kafka's consumers leave a prefetched response unread until their next poll. They are spared
        only while no other client lacks room.
        """
        is_room_short = clock.now() < self._context.responses.refused_at + WATCH_S
        has_tls = self._context.certificates is not None
        return has_tls and not (is_room_short or self._is_closing) and self._idle_s < IDLE_S

    def _check_progress(self) -> None:
        partial = self._partial_progress()
        before, self._seen = self._seen, (self._moves, partial)
        awaits_client = self._is_write_paused or self._is_closing or self._transport.is_closing()
        delivered = delivered_bytes(self._transport)
        is_reading = delivered - self._delivered_bytes >= PROGRESS_BYTES
        self._delivered_bytes = delivered
        if self._seen != before or is_reading or (self._is_in_use() and not awaits_client):
            self._idle_s = 0.0
        elif awaits_client and not partial and self._may_stay_stalled():
            self._idle_s += WATCH_S
        elif awaits_client:
            self._transport.abort()  # `close` would wait for the buffer that nobody reads
        elif partial:
            self._close_stalled(f"did not arrive within {WATCH_S:.0f} s")
        else:
            self._idle_s += WATCH_S
            if self._idle_s >= IDLE_S:
                self._close_transport()
        self._watchdog = asyncio.get_running_loop().call_later(WATCH_S, self._check_progress)
