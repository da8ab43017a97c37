"""Clients that repeat one large call for as long as they run, on each way."""

from __future__ import annotations

import json
from contextlib import aclosing
from typing import ClassVar

import msgpack

from cute_logger.common.units import KiB, MiB
from support import door
from support.write_routes import post

from .client import Client
from .connection import FAST, Connection, Link
from .mixed import Mixed
from .nodes import Nodes
from .protocols import FOLLOW, Refused, body_of, fetch, get, greet_with_frames, next_frame
from .records import INDEX
from .writers import WRITERS, Writer

PAGE_BYTES = 4 * MiB


class Replay(Client):
    """A reader of a stream's first `size` bytes, again and again."""

    accept: ClassVar[str] = "application/json"

    def __init__(
        self, nodes: Nodes, number: int, stream: Mixed, size: int = PAGE_BYTES, link: Link = FAST
    ) -> None:
        super().__init__(nodes, number, link)
        self._stream = stream
        self._size = size
        self._received_bytes = 0

    @property
    def is_done(self) -> bool:
        return False

    @property
    def moved_bytes(self) -> int:
        return self._received_bytes

    def _path(self) -> str:
        return f"/v1/streams/{self._stream.name}/records?offset=0&{self._limits()}"

    def _limits(self) -> str:
        return f"limit=10000&max_bytes={self._size}"

    def _request(self) -> bytes:
        return get(self._path(), self.accept)

    async def _step(self, connection: Connection) -> None:
        async with aclosing(body_of(connection, self._request())) as body:
            async for piece in body:
                self._received_bytes += len(piece)


class BatchReplay(Replay):
    accept = "application/vnd.cute.batch"


class FilterReplay(Replay):
    def _path(self) -> str:
        return f"{super()._path()}&contains=trace"


class PatternReplay(Replay):
    def _path(self) -> str:
        return f"/v1/log?streams={self._stream.name}*&{self._limits()}"


class SearchReplay(Replay):
    def _path(self) -> str:
        return f"/v1/streams/{self._stream.name}/search?index={INDEX}&prefix=key&limit=10000"


class BackupReplay(Replay):
    accept = "*/*"

    def _path(self) -> str:
        segment = f"stream={self._stream.number}&base_offset=0"
        return f"/v1/backup/segment?{segment}&max_bytes={self._size}"


class EventReplay(Replay):
    accept = "text/event-stream"

    def _path(self) -> str:
        return f"/v1/streams/{self._stream.name}/records?offset=0&until={self._stream.count}"


class FilteredEventReplay(EventReplay):
    def _path(self) -> str:
        return f"{super()._path()}&contains=trace"


class JobReplay(Replay):
    """The only worker of its group, whose jobs expire at once."""

    role = "leader"

    def _request(self) -> bytes:
        path = f"/v1/groups/replay-{self._number}/streams/{self._stream.name}/jobs"
        return post(path, json.dumps({"take": 1_000, "ttl_ms": 1}).encode()).data


class ForwardedJobReplay(JobReplay):
    role = "follower"


class FrameReplay(Replay):
    async def _begin(self, connection: Connection) -> None:
        await greet_with_frames(connection)

    async def _step(self, connection: Connection) -> None:
        follow = {"stream": self._stream.name, "offset": 0, "credit": self._size}
        await connection.send(door.frame(1, FOLLOW, msgpack.packb(follow)))
        end = self._received_bytes + self._size
        while self._received_bytes < end:
            _, size = await next_frame(connection)
            async for piece in connection.pieces(size):
                self._received_bytes += len(piece)
        self.close()


class KafkaReplay(Replay):
    role = "leader"

    async def _step(self, connection: Connection) -> None:
        # Kafka's clients ask for 1 MiB. With larger responses, fewer would reach the decoder.
        bytes_max = MiB if self._link == FAST else self._size
        size = await fetch(connection, self._stream.name, 0, bytes_max)
        if size < KiB:
            raise Refused(429)
        self._received_bytes += size


class _Endless(Writer):
    """The part of a writer that repeats its append."""

    _appends = 0

    @property
    def is_done(self) -> bool:
        return False

    @property
    def moved_bytes(self) -> int:
        return self._appends * len(self.request)

    async def _step(self, connection: Connection) -> None:
        await self._append(connection)
        self._appends += 1


REPLAYS: dict[str, type[Replay]] = {
    "pages": Replay,
    "batches": BatchReplay,
    "filters": FilterReplay,
    "patterns": PatternReplay,
    "searches": SearchReplay,
    "events": EventReplay,
    "filtered-events": FilteredEventReplay,
    "frames": FrameReplay,
    "jobs": JobReplay,
    "forwarded-jobs": ForwardedJobReplay,
    "kafka": KafkaReplay,
    "backups": BackupReplay,
}
ENDLESS_WRITERS: dict[str, type[Writer]] = {
    way: type(writer.__name__, (_Endless, writer), {}) if writer is not Writer else _Endless
    for way, writer in WRITERS.items()
}
LOADS: dict[str, type[Client]] = {**REPLAYS, **ENDLESS_WRITERS}
