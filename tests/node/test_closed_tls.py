"""A node can still use a TLS connection between its end and the call of `connection_lost`."""

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager

import pytest

from cute_logger.common.tls.handshakes import Handshakes, PendingConnection, listen
from cute_logger.node.requests.slow_clients import delivered_bytes, is_sending
from support.certificates import certified, files_of
from support.departing import DepartingClient
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.interpreter


class Accepted(asyncio.Protocol):
    def __init__(self):
        self.made = asyncio.Future()
        self.lost = asyncio.Event()

    def connection_made(self, transport):
        self.made.set_result(transport)

    def connection_lost(self, error):
        self.lost.set()


@asynccontextmanager
async def server_transport(folder):
    certified(folder, "n1")
    files = files_of(folder, "n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    handshakes, accepted = Handshakes(lambda: context, print, in_flight_max=1), Accepted()
    server = await listen(lambda: PendingConnection(handshakes, accepted), "127.0.0.1", 0)
    client = DepartingClient(ssl.create_default_context(cafile=files.ca))
    async with asyncio.timeout(DEADLINE_S), server:
        with client.socket:
            await client.connect(server.sockets[0].getsockname())
            yield await accepted.made
        await accepted.lost.wait()


async def test_writes_to_a_broken_connection_log_nothing(tmp_path, caplog):
    async with server_transport(tmp_path) as transport:
        transport.get_extra_info("socket").shutdown(socket.SHUT_WR)
        for _ in range(20):
            transport.write(b"a part of a response")
    assert not caplog.messages


async def test_connection_that_was_closed_twice_makes_no_progress(tmp_path):
    async with server_transport(tmp_path) as transport:
        transport.close()
        transport.close()
        assert (delivered_bytes(transport), is_sending(transport)) == (0, False)
