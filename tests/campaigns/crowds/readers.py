"""Each way to read. A reader is done once it has every record of its source."""

from __future__ import annotations

import json
import re
import struct
from contextlib import aclosing
from urllib.parse import quote

import msgpack

from cute_logger.common.units import MiB
from support import door
from support.write_routes import post

from .client import Client
from .connection import FAST, Connection, Link
from .nodes import Nodes
from .protocols import (
    CREDIT,
    FOLLOW,
    Refused,
    body_of,
    call,
    fetch_request,
    get,
    greet_with_frames,
    next_frame,
)
from .records import BATCH_RECORDS, INDEX, Tally, WrongResult

PAGE_BYTES = 4 * MiB


class Reader(Client):
    def __init__(self, nodes: Nodes, number: int, link: Link = FAST) -> None:
        super().__init__(nodes, number, link)
        self._source = nodes.sources[number % len(nodes.sources)]
        self._path = f"/v1/streams/{self._source.name}"
        self._tally = Tally(self._source)

    @property
    def is_done(self) -> bool:
        return self._tally.is_complete

    @property
    def moved_bytes(self) -> int:
        return self._tally.received_bytes

    def close(self) -> None:
        super().close()
        self._tally.drop_partial_record()

    def _check_complete(self) -> None:
        if not self.is_done:
            raise WrongResult(f"a read has ended without offset {self._tally.next_offset}")


class PageReader(Reader):
    accept = "application/json"

    async def _step(self, connection: Connection) -> None:
        path = f"{self._path}/records?offset={self._tally.next_offset}&max_bytes={PAGE_BYTES}"
        await call(connection, get(path, self.accept), self._tally.feed)


class BatchReader(PageReader):
    accept = "application/vnd.cute.batch"


class PatternReader(Reader):
    _after = 0

    async def _step(self, connection: Connection) -> None:
        path = f"/v1/log?streams={self._source.name}*&after={self._after}&max_bytes={PAGE_BYTES}"
        fields = await call(connection, get(path), self._tally.feed)
        self._after = int(re.search(rb'"next":(\d+)', fields)[1])
        if b'"more":false' in fields:
            self._check_complete()


class Searcher(Reader):
    _cursor = ""

    async def _step(self, connection: Connection) -> None:
        path = f"{self._path}/search?index={INDEX}&prefix=key{self._cursor}"
        fields = await call(connection, get(path), self._tally.feed)
        if cursor := re.search(rb'"cursor":"(.*?)"', fields):
            self._cursor = f"&cursor={quote(cursor[1])}"
        else:
            self._check_complete()


class BackupReader(Reader):
    _position = 0

    async def _begin(self, connection: Connection) -> None:
        self._position = 0

    async def _step(self, connection: Connection) -> None:
        segment = f"stream={self._source.number}&base_offset=0"
        path = f"/v1/backup/segment?{segment}&position={self._position}&max_bytes={PAGE_BYTES}"
        before = self.moved_bytes
        await call(connection, get(path, "*/*"), self._tally.feed)
        self._position += self.moved_bytes - before
        if self.moved_bytes - before < PAGE_BYTES:
            self._check_complete()


class EventSubscriber(Reader):
    async def _step(self, connection: Connection) -> None:
        path = f"{self._path}/records?offset={self._tally.next_offset}"
        async with aclosing(body_of(connection, get(path, "text/event-stream"))) as body:
            async for piece in body:
                self._tally.feed(piece)
                if self.is_done:
                    return
        self.events["ended subscriptions"] += 1
        raise Refused


class FrameSubscriber(Reader):
    async def _begin(self, connection: Connection) -> None:
        await greet_with_frames(connection)

    async def _step(self, connection: Connection) -> None:
        follow = {"stream": self._source.name, "offset": self._tally.next_offset, "credit": MiB}
        await connection.send(door.frame(1, FOLLOW, msgpack.packb(follow)))
        await self._read_page(connection)
        try:
            while not self.is_done:
                await self._read_page(connection)
        except Refused:
            self.events["ended subscriptions"] += 1
            raise

    async def _read_page(self, connection: Connection) -> None:
        _, size = await next_frame(connection)
        async for piece in connection.pieces(size):
            self._tally.feed(piece)
        await connection.send(door.frame(1, CREDIT, struct.pack("<I", size)))


class KafkaConsumer(Reader):
    role = "leader"

    async def _step(self, connection: Connection) -> None:
        name, offset = self._source.name, self._tally.next_offset
        await connection.send(fetch_request(name, offset, PAGE_BYTES))
        size = int.from_bytes(await connection.read(4))
        head = await connection.read(24 + len(name))  # up to the partition's error code
        async for piece in connection.pieces(size - len(head)):
            self._tally.feed(piece)
        if self._tally.next_offset == offset:
            raise Refused(int.from_bytes(head[-2:]) or 429)


class Worker(Reader):
    """The only worker of a group of its own."""

    role = "leader"

    def __init__(self, nodes: Nodes, number: int, link: Link = FAST) -> None:
        super().__init__(nodes, number, link)
        self._done: list[dict[str, object]] = []
        """The report of the jobs in the last response."""

    @property
    def is_done(self) -> bool:
        return super().is_done and not self._done

    async def _step(self, connection: Connection) -> None:
        work = {
            "take": 0 if self._tally.is_complete else BATCH_RECORDS,
            "wait_ms": 1_000,
            # The jobs of an interrupted worker must soon be there for its next connection.
            "ttl_ms": 1_000 if self._link.is_interrupted else 120_000,
            "done": self._done,
        }
        path = f"/v1/groups/{group_of(self._number)}/streams/{self._source.name}/jobs"
        first = len(self._tally.offsets)
        fields = await call(connection, post(path, json.dumps(work).encode()).data, self._feed)
        self._done = []
        if lease := re.search(rb'"lease":(\d+)', fields):
            self._done = [{"lease": int(lease[1]), "offsets": self._tally.offsets[first:]}]

    def _feed(self, piece: bytes) -> None:
        self._tally.feed(piece)
        self.events["lost attempts"] += len(re.findall(rb'"attempt":(?:[2-9]|1\d)', piece))


class FollowerWorker(Worker):
    role = "follower"


def group_of(number: int) -> str:
    return f"workers-{number}"


READERS: dict[str, type[Reader]] = {
    "pages": PageReader,
    "batches": BatchReader,
    "patterns": PatternReader,
    "searches": Searcher,
    "events": EventSubscriber,
    "frames": FrameSubscriber,
    "jobs": Worker,
    "forwarded-jobs": FollowerWorker,
    "kafka": KafkaConsumer,
    "backups": BackupReader,
}
