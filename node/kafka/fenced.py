"""A node that is fenced, or whose cluster awaits voters, resets Kafka connections, as if dead.

A client replaces its bootstrap servers with the brokers in the first response, and such a node
knows no usable broker. After a reset the client tries its next bootstrap server.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final

from .calls import Call

_PAUSE_S: Final = 0.1
"""Delay before a reset, since kafka-python backs off only when a connection is refused."""
_NO_LINGER: Final = struct.pack("ii", 1, 0)


async def reset_if_fenced(call: Call) -> None:
    """If this node is fenced, reset the connection, which cancels the request."""
    if call.broker.context.fenced_by is not None:
        await reset(call)


async def reset_if_awaiting_voters(call: Call) -> None:
    """Reset the connection while a restored or recovered cluster waits for its voters."""
    replica = call.broker.context.replica
    if replica is not None and replica.status.awaits_voters:
        await reset(call)


async def reset(call: Call) -> None:
    """Reset the connection, which cancels the request."""
    await asyncio.sleep(_PAUSE_S)
    # After an orderly close, kafkajs would try the same bootstrap server again.
    with suppress(OSError):  # the client has left
        if (sock := call.transport.get_extra_info("socket")) is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    call.transport.abort()
    await asyncio.Event().wait()
