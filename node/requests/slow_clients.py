"""The difference between a client on a slow link and one that only holds the node's memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from cute_logger.common.platforms import tcp_send_state
from cute_logger.common.units import KiB

PROGRESS_BYTES: Final = 128 * KiB
"""Bytes that a transfer must move within its time limit, to get that time again."""


def delivered_bytes(transport: asyncio.WriteTransport | None) -> int:
    """Return a count that grows with the bytes that reach the client.

    The transport's buffer is only a substitute: it hides megabytes in the kernel and beneath TLS.
    """
    if transport is None:
        return 0
    state = tcp_send_state(transport.get_extra_info("socket"))
    if state is not None:
        return state.acked_bytes
    return 0 if transport.is_closing() else -transport.get_write_buffer_size()


def is_sending(transport: asyncio.WriteTransport | None) -> bool:
    """Return whether packets are on their way to the client; False if the system cannot tell."""
    state = None if transport is None else tcp_send_state(transport.get_extra_info("socket"))
    return state is not None and state.unacked_packets > 0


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
