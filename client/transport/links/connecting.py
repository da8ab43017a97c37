"""Opening TCP connections to nodes, using whichever address of a host name responds first."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from aiohappyeyeballs import AddrInfoType, start_connection

from ....common.platforms import enable_keepalive, set_tcp_options, tcp_option
from ...host.forks import after_fork
from ...host.native import is_patched, unpatched_attribute
from ...host.platforms import has_hung_up

CONNECT_TIMEOUT_S: Final = 2.0
UNACKNOWLEDGED_MS: Final = 2_000
"""Time after which unacknowledged bytes end a patient request. They suspend TCP's keepalive."""
NEXT_ADDRESS_S: Final = 0.25
"""Delay before the next address of a host name is tried in parallel (Happy Eyeballs)."""
QUIET_S: Final = 0.002
"""Idle time after which a connection is checked with `is_closed_by_peer` before it is reused."""
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}
"""TCP keepalive options: a machine that vanishes is noticed within 3 s, even while a request waits
there. The peer's kernel answers the probes, however busy its programs are.
"""


def is_closed_by_peer(transport: asyncio.Transport) -> bool:
    """Return whether the peer has closed the connection, even if the event loop has yet to notice.

    A request sent there would count as possibly applied. False where the system cannot tell.
    """
    connection = transport.get_extra_info("socket")
    if connection is None or connection.fileno() < 0 or is_patched():
        return False
    return has_hung_up(connection.fileno())


async def connect_protocol[P: asyncio.BaseProtocol](
    protocol: Callable[[], P],
    host: str,
    port: int,
    trust: ssl.SSLContext | None,
    *,
    is_patient: bool = False,
) -> P:
    """Return a connected `protocol`, with TLS if `trust` is given.

    With `is_patient`, the time limit covers resolving the host instead of the TLS
    handshake, and lost packets end the connection until `allow_lost_packets`. Raises OSError,
    including TimeoutError.
    """
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(CONNECT_TIMEOUT_S if is_patient else None):
        addresses = await _resolve_host(host, port)
    deadline = loop.time() + CONNECT_TIMEOUT_S
    async with asyncio.timeout_at(deadline):
        connection = await _connect_to_one(addresses)
    if is_patient:
        set_tcp_options(connection, TCP_USER_TIMEOUT=UNACKNOWLEDGED_MS)
    async with asyncio.timeout_at(None if is_patient else deadline):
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


def notices_lost_packets() -> bool:
    """Return whether this system can limit the time for which bytes stay unacknowledged."""
    return tcp_option("TCP_USER_TIMEOUT") is not None


def allow_lost_packets(transport: asyncio.Transport) -> None:
    """Lift that limit, which is too short for an upload on a bad link."""
    if not transport.is_closing() and (connection := transport.get_extra_info("socket")):
        set_tcp_options(connection, TCP_USER_TIMEOUT=0)


async def connected_socket(host: str, port: int, trust: ssl.SSLContext | None) -> socket.socket:
    """Return a connected non-blocking socket; with `trust`, one that awaits its TLS handshake.

    Raises OSError, including TimeoutError.
    """
    addresses = await _resolve_host(host, port)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        connection = await _connect_to_one(addresses)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if trust is not None:
        connection = trust.wrap_socket(
            connection, server_hostname=host, do_handshake_on_connect=False
        )
        _sockets.add(connection)
    return connection


async def _resolve_host(host: str, port: int) -> Sequence[AddrInfoType]:
    """Resolve `host`, without a time limit: resolvers wait 5 s for a dead name server before they
    ask the next.
    """
    loop = asyncio.get_running_loop()
    if loop in _inherited_loops:
        # Its executor would leave the work to a thread that stayed in the parent.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    _loops.add(loop)
    return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)


async def _connect_to_one(addresses: Sequence[AddrInfoType]) -> socket.socket:
    try:
        connection = await start_connection(
            addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=_new_socket
        )
    except OSError as error:
        # The library's frame holds the error: a cycle that would keep the callers' request body.
        error.__traceback__ = None
        raise
    enable_keepalive(connection, **_KEEPALIVE)
    return connection


_sockets: Final[WeakSet[socket.socket]] = WeakSet()
_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()
"""The event loops that have resolved a name."""
_inherited_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()


def _new_socket(address: AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address
    made: socket.socket = unpatched_attribute("socket", "socket")(family, kind, protocol)
    _sockets.add(made)
    return made


def _release_in_child() -> None:
    """Give up a forked child's copies of the connections.

    A node notices a process's death when its connections close, which a copy would prevent. The
    descriptors stay allocated, because the inherited socket objects may still close them.
    """
    descriptors = [each.fileno() for each in _sockets if each.fileno() >= 0]
    _sockets.clear()
    _inherited_loops.update(_loops)
    if descriptors:
        with open(os.devnull, "rb") as null:
            for descriptor in descriptors:
                os.dup2(null.fileno(), descriptor, inheritable=False)


after_fork(_release_in_child)
