"""TLS for a connection: asyncio's protocol, with a fast path for small messages."""

from __future__ import annotations

import asyncio
import ssl
from asyncio.sslproto import SSLProtocol, SSLProtocolState
from collections.abc import Callable
from typing import Any, Final

RECORD_BYTES: Final = 16 * 1024
"""Size of the largest TLS record."""


class TlsProtocol(SSLProtocol):
    """asyncio's TLS protocol, with a fast path for messages that are read or written whole.

    asyncio makes a dozen calls for each message received and seven for each one sent, which is most
    of what TLS costs small appends. Here it takes three, unless other messages wait.
    """

    max_size = RECORD_BYTES

    # Attributes of asyncio's that typeshed leaves out:
    _state: SSLProtocolState
    _transport: asyncio.Transport
    _sslobj: Any
    _incoming: ssl.MemoryBIO
    _outgoing: ssl.MemoryBIO
    _ssl_buffer: bytearray
    _ssl_buffer_view: memoryview
    _ssl_reading_paused: bool
    _ssl_writing_paused: bool
    _app_reading_paused: bool
    _app_writing_paused: bool
    _app_protocol_get_buffer: Callable[[int], memoryview]
    _app_protocol_buffer_updated: Callable[[int], None]
    _app_protocol: Any
    _do_read: Callable[[], None]

    def buffer_updated(self, nbytes: int) -> None:
        if (
            nbytes > RECORD_BYTES
            or self._state is not SSLProtocolState.WRAPPED
            or self._app_reading_paused
            or self._ssl_reading_paused
        ):
            super().buffer_updated(nbytes)
            return
        self._incoming.write(self._ssl_buffer_view[:nbytes])
        try:
            if self._app_protocol_is_buffer:
                room = self._app_protocol_get_buffer(nbytes)
                count = self._sslobj.read(len(room), room)
                is_all = 0 < count < len(room)
                if count:
                    self._app_protocol_buffer_updated(count)
            else:
                data = self._sslobj.read(RECORD_BYTES)
                is_all = bool(data)
                if data:
                    self._app_protocol.data_received(data)
        except ssl.SSLWantReadError:
            is_all = True  # a part of a message, or one for TLS itself
        except Exception as error:
            self._fatal_error(error, "error while receiving TLS data")
            return
        if not is_all or self._incoming.pending or self._outgoing.pending:
            self._do_read()

    def eof_received(self) -> None:
        """Deliver the received data, even if reading is paused, and close the connection.

        asyncio would stay open until reading resumes, and meanwhile discard and log every write.
        """
        self._app_reading_paused = False
        super().eof_received()

    def _write_appdata(self, list_of_data: Any) -> None:
        # asyncio would log each write to a broken socket.
        if self._transport is None or self._transport.is_closing():
            return
        if (
            isinstance(list_of_data, tuple)  # `writelines` takes anything that can be iterated
            and len(list_of_data) == 1
            and self._state is SSLProtocolState.WRAPPED
            and not self._write_backlog
            and not self._ssl_writing_paused
            and not self._app_writing_paused
        ):
            try:
                self._sslobj.write(list_of_data[0])
            except ssl.SSLError:
                pass  # asyncio tries again, and knows what to do
            else:
                self._transport.write(self._outgoing.read())
                return
        super()._write_appdata(list_of_data)


async def connect(
    accept: Callable[[], asyncio.BaseProtocol],
    address: tuple[str, int],
    context: ssl.SSLContext | None,
    name: str | None = None,
) -> None:
    """Connect to `address`, by TLS if there is a context, and return after the handshake.

    `name` is the host name for TLS, if `address` was resolved from one. Raises OSError; ValueError
    if it cannot be an address.
    """
    loop, name = asyncio.get_running_loop(), name or address[0]
    if context is None:
        await loop.create_connection(accept, *address)
        return
    shaken: asyncio.Future[None] = loop.create_future()
    transport, _ = await loop.create_connection(
        lambda: TlsProtocol(loop, accept(), context, shaken, server_hostname=name), *address
    )
    try:
        await shaken
    except BaseException:
        transport.abort()
        raise
