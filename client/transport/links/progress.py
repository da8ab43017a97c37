"""The progress of a request or response that is on its way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final, TypeAlias

import msgspec

from ....common.platforms import tcp_send_state

STALL_S: Final = 3.0
"""Pause after which a transfer has stopped. TCP needs that long for repeated losses of a packet."""
UPLOAD_BYTES_MIN: Final = 32 * 1024
"""Smallest amount of data in flight whose upload can explain a late response."""
BROKEN_S: Final = 8.0
"""Time without an acknowledgment of sent packets after which their connection counts as broken."""


class Download(msgspec.Struct, frozen=True):
    """A response or pushed page of which a part has arrived."""

    arrived_bytes: int
    total_bytes: int | None
    """Its size; None if the sender has not announced it."""
    moved_at: float
    """Time at which the latest bytes arrived."""

    def __str__(self) -> str:
        total = "" if self.total_bytes is None else f" of {self.total_bytes}"
        return f"the link is slow: {self.arrived_bytes}{total} bytes of the response arrived"


class Upload(msgspec.Struct, frozen=True):
    """A request without a response, together with those ahead of it on its connection."""

    arrived_bytes: int | None
    """Bytes that the next host, which may be a proxy, has acknowledged; None if that is unknown."""
    total_bytes: int
    moved_at: float = -inf
    """Time of the latest visible progress."""
    first_bytes: int = 0
    """Size of the first request's body or frame, by which its node identifies the upload."""
    is_on_the_wire: bool = False
    """True if packets await their acknowledgment, so that a pause is the link's."""

    def __str__(self) -> str:
        if self.arrived_bytes in (None, self.total_bytes):
            return (
                f"the link may be slow: {self.total_bytes} bytes were sent, and it is unknown how"
                " many arrived"
            )
        return (
            f"the link is slow: {self.arrived_bytes} of {self.total_bytes} bytes of the request"
            " arrived"
        )


Progress: TypeAlias = Download | Upload
ExtraTime: TypeAlias = Callable[[Progress | None], float]
"""A function that returns the seconds by which a timeout is postponed; see `overtime.py`."""


def no_extra_time(_: Progress | None) -> float:
    return 0.0


class UploadMeter:
    """The bytes written to one connection, compared with those that its peer has acknowledged."""

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self.written_bytes = 0
        """The position in the connection's bytes; the writer advances it."""
        self._transport = transport
        self._uncounted_bytes = 0
        """Acknowledged bytes that `written_bytes` lacks, such as those that TLS adds."""

    def calibrate(self) -> None:
        """Note that all bytes written so far have arrived."""
        if state := tcp_send_state(self._transport.get_extra_info("socket")):
            self._uncounted_bytes = state.acked_bytes - self.written_bytes

    def progress(self, size: int, end: int, first_bytes: int) -> Upload | None:
        """Return the progress of the `size` bytes before position `end`; None if the connection is
        broken.
        """
        if self._transport.is_closing():
            return None
        state = tcp_send_state(self._transport.get_extra_info("socket"))
        if state is None:
            return Upload(None, size, first_bytes=first_bytes)
        if state.unacked_packets and state.since_ack_s >= BROKEN_S:
            return None
        buffered_bytes = state.unsent_bytes + self._transport.get_write_buffer_size()
        acked = min(state.acked_bytes - self._uncounted_bytes, self.written_bytes - buffered_bytes)
        if end <= acked and end < self.written_bytes:
            return Upload(size, size, first_bytes=first_bytes)  # only later requests are moving
        missing_bytes = min(size, max(0, end - acked))
        moved_at = monotonic() - state.idle_s
        return Upload(size - missing_bytes, size, moved_at, first_bytes, state.unacked_packets > 0)
