"""The difference between a client on a slow link and one that only holds the node's memory."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any, Final

from cute_logger.common.platforms import TcpSendState, tcp_send_state
from cute_logger.common.units import KiB
from cute_logger.common.uploads import RECENT_S

PROGRESS_BYTES: Final = 128 * KiB
"""Bytes that a transfer must move within its time limit, to get that time again."""
SLOW_UPLOAD_S: Final = 0.25
"""Time after which a request that is still arriving counts as slow."""
SLOW_UPLOADS_MAX: Final = 4096


def delivered_bytes(transport: asyncio.WriteTransport | None) -> int:
    """Return a count that grows with the bytes that reach the client.

    The transport's buffer is only a substitute: it hides megabytes in the kernel and beneath TLS.
    """
    if transport is None:
        return 0
    state = _send_state(transport)
    if state is not None:
        return state.acked_bytes
    return 0 if transport.is_closing() else -transport.get_write_buffer_size()


def is_sending(transport: asyncio.WriteTransport | None) -> bool:
    """Return whether packets are on their way to the client; False if the system cannot tell."""
    state = None if transport is None else _send_state(transport)
    return state is not None and state.unacked_packets > 0


def _send_state(transport: asyncio.WriteTransport) -> TcpSendState | None:
    try:
        connection = transport.get_extra_info("socket")
    except AttributeError:  # from a TLS transport that was closed twice, or by both ends
        return None
    return tcp_send_state(connection)


class ProgressTimeout:
    """A block that raises TimeoutError once too few bytes move in an interval of `seconds`."""

    def __init__(self, seconds: float, moved_bytes: Callable[[], int]) -> None:
        self._seconds = seconds
        self._moved_bytes = moved_bytes
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._schedule_check(self._moved_bytes())

    async def __aexit__(self, *failure: Any) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(*failure)

    def _schedule_check(self, moved: int) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._seconds, self._check, moved)

    def _check(self, before: int) -> None:
        moved = self._moved_bytes()
        if moved - before >= PROGRESS_BYTES:
            self._schedule_check(moved)
        else:
            self._timeout.reschedule(0)


class SlowUploads:
    """The requests that are arriving slowly, identified by their size.

    Their clients ask for them, because a tunnel or a proxy hides an upload's progress.
    """

    def __init__(self) -> None:
        self._moved_at: OrderedDict[int, float] = OrderedDict()

    def record_bytes(self, size: int, began: float) -> None:
        """Note that more has arrived of a request of `size` bytes."""
        now = monotonic()
        if now - began < SLOW_UPLOAD_S:
            return
        self._moved_at[size] = now
        self._moved_at.move_to_end(size)
        if len(self._moved_at) > SLOW_UPLOADS_MAX:
            self._moved_at.popitem(last=False)

    def is_arriving(self, size: int) -> bool:
        return monotonic() - self._moved_at.get(size, -inf) < RECENT_S
