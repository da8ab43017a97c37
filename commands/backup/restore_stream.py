"""Sending one saved stream to a running cluster, which stages it and then publishes it at once.

The requests are idempotent, and all progress is in the replicated state. So a change of leader
costs a retry, and another run continues after the batches that the cluster has.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec

from cute_logger.client.api.backups import BackupCalls, RestoreStep
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import CuteError
from cute_logger.replication.model.restores import Piece, RestoreProgress, StreamOutline
from cute_logger.replication.state.restores import IDLE_MS

KEEP_ALIVE_S: Final = IDLE_MS / 1000 / 12
"""Longest time without a piece; a topic's partitions are all read before its first batch is due."""


class StreamRestore:
    """One run of a restore, into the stream `target`. Each call raises what the client raises."""

    def __init__(self, client: AsyncClient, target: str, outline: StreamOutline) -> None:
        self._calls = BackupCalls(client)
        self._target = target
        self._outline = outline
        self._run = secrets.token_hex(16)
        self._piece_count = 0

    async def begin(self, *, requires_tokens: bool = False) -> RestoreProgress:
        """Take the restore over from any earlier run. Raises StreamExists.

        With `requires_tokens`, an open cluster refuses with the reason `NO_TOKENS`.
        """
        response = await self._request(
            "begin", outline=self._outline, requires_tokens=requires_tokens
        )
        return msgspec.convert(response, RestoreProgress)

    async def stage(self, pieces: Iterator[Piece]) -> None:
        """Send all pieces. A thread makes each one while the previous one is sent."""
        making = asyncio.create_task(asyncio.to_thread(next, pieces, None))
        try:
            while (piece := await self._wait_for_piece(making)) is not None:
                making = asyncio.create_task(asyncio.to_thread(next, pieces, None))
                await self._send(piece)
        finally:
            # The thread cannot be stopped, and reads files that the caller is about to close.
            await asyncio.gather(making, return_exceptions=True)

    async def _wait_for_piece(self, making: asyncio.Task[Piece | None]) -> Piece | None:
        while True:
            done, _ = await asyncio.wait([making], timeout=KEEP_ALIVE_S)
            if done:
                return making.result()
            await self._send(Piece())

    async def _send(self, piece: Piece) -> None:
        await self._request("stage", sequence=self._piece_count, piece=piece)
        self._piece_count += 1

    async def publish(self) -> None:
        """Make the staged pieces the stream. Raises StreamExists."""
        await self._request("publish", source=self._outline.source, pieces=self._piece_count)

    async def discard(self) -> None:
        """Free what is staged now. If that fails, it expires."""
        with suppress(CuteError):
            await self._request("discard")

    async def _request(self, step: RestoreStep, **fields: Any) -> object:
        body = msgspec.msgpack.encode({"stream": self._target, "run": self._run, **fields})
        return await self._calls.restore(step, body)
