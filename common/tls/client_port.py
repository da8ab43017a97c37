"""TLS for the port of clients, where thousands of connections must each keep little memory."""

from __future__ import annotations

import asyncio
import ssl
from asyncio.sslproto import SSLProtocolState
from typing import Any, Final, cast

from .handshakes import ServerTlsProtocol
from .protocol import RECORD_BYTES

READ_BYTES: Final = 4 * RECORD_BYTES
"""Size of a request's first reads; a connection that has to wait holds that much."""
_ADMITTED_BYTES: Final = 2 * READ_BYTES
"""Bytes since the last response after which reads fill the port's buffer: that request is not
waiting. Under overload, few uploads would complete if each took four times as many turns."""
_SHORT_READ_BYTES: Final = RECORD_BYTES
"""Size of a read that OpenSSL gets whole: in the handshake, and the last one before a pause."""


class ClientTlsProtocol(ServerTlsProtocol):
    """A TLS protocol that buffers next to nothing.

    OpenSSL's memory buffers never shrink, so they get one record at a time. Encrypted bytes go
    straight to the socket's transport, and the protocol inside pauses while that holds any.

    Peers do without it: they are few, and each call of OpenSSL may have to wait for the GIL.
    """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).set_write_buffer_limits(0)
        self._first_reads_view = self._ssl_buffer_view[:READ_BYTES]
        self._unanswered_bytes = 0
        super().connection_made(transport)

    # ---- receiving

    def get_buffer(self, n: int) -> memoryview:
        if self._app_reading_paused or self._state is not SSLProtocolState.WRAPPED:
            return self._ssl_buffer_view[:_SHORT_READ_BYTES]
        if self._unanswered_bytes < _ADMITTED_BYTES:
            return self._first_reads_view
        return self._ssl_buffer_view

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes <= _SHORT_READ_BYTES:
            super().buffer_updated(nbytes)
            return
        self._unanswered_bytes += nbytes
        records = _record_sized(self._ssl_buffer_view[:nbytes])
        if self._app_protocol_is_buffer:
            for record in records:
                self._incoming.write(record)
                self._do_read()
            return
        try:
            self._deliver_decrypted(records)
        except Exception as error:
            self._fatal_error(error, "error while receiving TLS data")

    def _deliver_decrypted(self, records: list[memoryview]) -> None:
        """Pass on all that `records` complete in one call, after which the protocol may pause."""
        incoming, read, decrypted = self._incoming, self._sslobj.read, []
        has_ended = False
        for record in records:
            incoming.write(record)
            try:
                while incoming.pending and not has_ended:
                    decrypted.append(read(RECORD_BYTES))
                    has_ended = not decrypted[-1]
            except ssl.SSLWantReadError:
                pass  # OpenSSL has the start of the next record
        if data := b"".join(decrypted):
            self._app_protocol.data_received(data)
        if has_ended or self._outgoing.pending or self._write_backlog:
            self._do_read()

    def eof_received(self) -> None:
        """Tell the protocol inside first, while what it has not sent yet can still be encrypted."""
        if self._state is SSLProtocolState.WRAPPED:
            self._app_protocol.eof_received()
        super().eof_received()

    # ---- sending

    def pause_writing(self) -> None:
        self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._app_protocol.resume_writing()

    def _write_appdata(self, list_of_data: Any) -> None:
        (data,) = list_of_data
        self._unanswered_bytes = 0
        if self._state is not SSLProtocolState.WRAPPED:
            return  # asyncio would log each such write
        if len(data) <= RECORD_BYTES or self._write_backlog or self._transport.is_closing():
            super()._write_appdata(list_of_data)
            return
        write, read, encrypted = self._sslobj.write, self._outgoing.read, []
        records = _record_sized(memoryview(data))
        try:
            for record in records:
                write(record)
                encrypted.append(read())
        except ssl.SSLError:
            pass  # asyncio tries the rest again, and knows what to do
        self._transport.write(b"".join(encrypted))
        if rest := records[len(encrypted) :]:
            super()._write_appdata(rest)


def _record_sized(data: memoryview) -> list[memoryview]:
    return [data[start : start + RECORD_BYTES] for start in range(0, len(data), RECORD_BYTES)]
