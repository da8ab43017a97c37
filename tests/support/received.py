"""Feeding bytes to a buffered asyncio protocol, as a transport does."""

from __future__ import annotations

import asyncio


def receive(protocol: asyncio.BufferedProtocol, data: bytes) -> None:
    """Feed `data` to `protocol`, in pieces that fit its buffer."""
    while data:
        room = memoryview(protocol.get_buffer(-1))
        assert room, "asyncio would end the connection"
        piece = data[: len(room)]
        room[: len(piece)] = piece
        protocol.buffer_updated(len(piece))
        data = data[len(piece) :]
