"""Connections that the node ends, so that their clients look for the right node again."""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
import time
from contextlib import suppress
from typing import Final, cast

from ..requests.admission.binary_connection import BinaryConnection
from ..requests.admission.context import Context
from .protocol.messages import Message
from .transactions import Holder

logger = logging.getLogger(__name__)

START_S: Final = 5.0
"""Time from the node's start in which a new client is kept waiting for the first election."""
OFFSETS_S: Final = 3.0
"""Time within which offsets have to follow their announcement. librdkafka asks for a group's
coordinator again only after a second."""
_POLL_S: Final = 0.02
_RESET_S: Final = 0.1
"""Pause before a reset: kafka-python backs off only from a node that refuses to connect."""
_NO_LINGER: Final = struct.pack("ii", 1, 0)


class Hangups:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._waits_until = time.monotonic() + START_S
        self._logged_reason = ""
        self._awaited: dict[Holder, asyncio.TimerHandle] = {}
        """The timers of the producers that have announced offsets, and sent none yet."""

    async def check_serving(self, transport: asyncio.Transport, message: Message) -> None:
        """Return if the request is to be answered; else reset the connection, as if the node died.

        A client forgets its bootstrap servers for the brokers that the first answer names. A node
        that is fenced, or has not caught up since its start, may name none that leads anywhere.
        """
        context = self._context
        is_greeting = message.name == "ApiVersions"
        while not context.has_caught_up:
            replica = context.replica
            if replica is not None and context.fenced_by:
                await self._reset(transport, replica.status.why_leaderless)
            if not is_greeting:
                return
            if replica is None or time.monotonic() >= self._waits_until:
                await self._reset(transport, "this node has not caught up since it started")
            await asyncio.sleep(_POLL_S)

    async def _reset(self, transport: asyncio.Transport, reason: str) -> None:
        if reason != self._logged_reason:
            self._logged_reason = reason
            logger.info("turns Kafka's clients away", extra={"reason": reason})
        await asyncio.sleep(_RESET_S)
        # After an orderly close, kafkajs would try the same bootstrap server again.
        with suppress(OSError):  # the client has left
            if (sock := transport.get_extra_info("socket")) is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        transport.abort()
        await asyncio.Event().wait()  # the lost connection cancels its request

    def expect_offsets(self, holder: Holder, transport: asyncio.Transport) -> None:
        """Drop the connection, if it is idle, unless the offsets come within `OFFSETS_S`.

        librdkafka sends a transaction's offsets to the group's coordinator that it remembers. If it
        has dropped that broker, it looks for another only when some connection opens or closes.
        With one broker left, as after a take-over, it would wait for ever and say nothing.
        """

        def wake() -> None:
            del self._awaited[holder]
            if not transport.is_closing():
                cast("BinaryConnection", transport.get_protocol()).drop_if_idle()

        self.stop_expecting(holder)
        self._awaited[holder] = asyncio.get_running_loop().call_later(OFFSETS_S, wake)

    def stop_expecting(self, holder: Holder) -> None:
        if holder in self._awaited:
            self._awaited.pop(holder).cancel()
