"""TCP connections to nodes: to whichever of a name's addresses responds."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Final, TypeVar

from aiohappyeyeballs import start_connection

CONNECT_TIMEOUT_S: Final = 2.0
NEXT_ADDRESS_S: Final = 0.25
"""Head start of a name's first address, before its next one is tried too."""
_PROBES: Final = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}
"""TCP keepalive options: a machine that vanishes is noticed within 3 s, even while a request waits
there. The peer's kernel answers the probes, however busy its programs are.
"""

P = TypeVar("P", bound=asyncio.BaseProtocol)


async def connected(
    protocol: Callable[[], P], host: str, port: int, trust: ssl.SSLContext | None
) -> P:
    """Return a connected `protocol`, with TLS if `trust` is given.

    Raises OSError, including TimeoutError.
    """
    loop = asyncio.get_running_loop()
    # Outside the time limit: resolvers wait 5 s for a dead name server before they ask the next.
    addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        connection = await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S)
        _have_probed(connection)
        _, made = await loop.create_connection(
            protocol, sock=connection, ssl=trust, server_hostname=None if trust is None else host
        )
    return made


def _have_probed(connection: socket.socket) -> None:
    """Turn TCP keepalive on."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _PROBES.items():
        if (option := getattr(socket, name, None)) is not None:  # not every system has all
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
