"""Sending a large response from its parts, without joining them first.

asyncio's `writelines` has defects: see node/DESIGN.md.
"""

from __future__ import annotations

import asyncio
import os
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from ...common.units import KiB, MiB
from ...storage.filesystem import Buffer

PARTS_MAX: Final = 1024
"""Most buffers that one system call takes (IOV_MAX)."""
BYTES_MIN: Final = 128 * KiB
"""Size below which joining the parts is cheaper."""
BYTES_MAX: Final = 5 * MiB
"""Most bytes for one system call, which goes on for as long as the peer keeps up."""


def send_gathered[B: Buffer](
    transport: asyncio.Transport, parts: Sequence[B]
) -> Sequence[B | memoryview]:
    """Send as much of `parts` as the socket takes in one system call, and return the rest.

    The caller writes the rest to the transport, which handles a full or broken socket. Nothing is
    sent with TLS, or while the transport has earlier bytes to send.
    """
    starts = [0, *accumulate(map(len, parts[:PARTS_MAX]))]
    if starts[-1] < BYTES_MIN or transport.is_closing() or transport.get_write_buffer_size():
        return parts
    connected = transport.get_extra_info("socket")
    if connected is None or transport.get_extra_info("sslcontext") is not None:
        return parts
    try:
        sent = os.writev(connected.fileno(), parts[: bisect_right(starts, BYTES_MAX) - 1])
    except OSError:
        return parts
    done = bisect_right(starts, sent) - 1
    if sent == starts[done]:
        return parts[done:]
    return [memoryview(parts[done])[sent - starts[done] :], *parts[done + 1 :]]
