"""A request is not sent on a connection that the node closed while the event loop was busy.

Such a request would count as possibly applied, and turn a later refusal into OutcomeUnknown.
"""

from __future__ import annotations

import asyncio
import select
import socket
import time

import pytest

from cute_logger.client.transport.links.connecting import connect_protocol
from cute_logger.client.transport.links.framed import FramedConnection
from cute_logger.client.transport.links.http import HttpConnection
from cute_logger.common import frames

pytestmark = [
    pytest.mark.interpreter,
    pytest.mark.skipif(not hasattr(select, "POLLRDHUP"), reason="needs POLLRDHUP"),
]


def close_unnoticed(peer: socket.socket, connection: FramedConnection | HttpConnection) -> None:
    peer.close()
    assert select.select([connection._transport.get_extra_info("socket")], [], [], 60)[0]
    time.sleep(0.01)


async def test_closed_http_connection_is_not_reused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = await connect_protocol(HttpConnection, *server.getsockname(), None)
        peer, _ = server.accept()
        await asyncio.sleep(0.01)
        was_usable = connection.is_usable
        close_unnoticed(peer, connection)
        assert (was_usable, connection.is_usable) == (True, False)
        connection.abort()
        await connection.closed.wait()


async def test_closed_framed_connection_is_not_reused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = await connect_protocol(FramedConnection, *server.getsockname(), None)
        peer, _ = server.accept()
        hello = frames.Hello(1, "n1", "n1")
        peer.sendall(frames.frame(frames.HELLO, 0, hello))
        await connection.hello
        assert connection.is_usable(time.monotonic() + 1)
        close_unnoticed(peer, connection)
        assert not connection.is_usable(time.monotonic())
        await connection.close()
