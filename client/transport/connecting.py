"""Opening TCP connections to nodes, using whichever address of a host name responds first."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar
from weakref import WeakSet

from aiohappyeyeballs import AddrInfoType, start_connection

from ..native import original

CONNECT_TIMEOUT_S: Final = 2.0
NEXT_ADDRESS_S: Final = 0.25
"""Delay before the next address of a host name is tried in parallel (Happy Eyeballs)."""
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}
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
        connection = await start_connection(
            addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=_new_socket
        )
        _enable_keepalive(connection)
        name = None if trust is None else host
        try:
            _, made = await loop.create_connection(
                protocol, sock=connection, ssl=trust, server_hostname=name
            )
        except asyncio.CancelledError:
            # After a completed handshake, asyncio would keep it open until the peer closes TLS.
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            raise
    return made


def _enable_keepalive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        if (option := getattr(socket, name, None)) is not None:  # not every system has all
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


_sockets: Final[WeakSet[socket.socket]] = WeakSet()


def _new_socket(address: AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address
    made: socket.socket = original("socket", "socket")(family, kind, protocol)
    _sockets.add(made)
    return made


def _release_in_child() -> None:
    """Give up a forked child's copies of the connections.

    A node notices a process's death when its connections close, which a copy would prevent. The
    descriptors stay allocated, because the inherited socket objects may still close them.
    """
    descriptors = [each.fileno() for each in _sockets if each.fileno() >= 0]
    _sockets.clear()
    if descriptors:
        with open(os.devnull, "rb") as null:
            for descriptor in descriptors:
                os.dup2(null.fileno(), descriptor, inheritable=False)


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_release_in_child)
