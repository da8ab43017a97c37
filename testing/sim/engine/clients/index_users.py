"""Clients that define secondary indexes and search: they must find what was written.

Their stream has keys and JSON values, and is trimmed now and then; its indexes come, change and go
while nodes crash. A search runs page by page, as in `Replica`, and is compared with all that was
committed: every record found matches, in order and once, and none is missing that was there before
the search began and still is.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any

import msgspec

from cute_logger.replication.errors import (
    BadSearch,
    NotReady,
    OffsetTrimmed,
    UnknownIndex,
    UnknownKey,
    UnknownStream,
)
from cute_logger.replication.state.commands import (
    Command,
    CreateIndex,
    CreateStream,
    DropIndex,
    TrimStream,
)
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search.terms import SearchRequest, Terms
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE
from cute_logger.storage.batches.record import Record, StoredRecord, decode_rows, encode_records
from cute_logger.storage.indexes.values import encode, parse_source

from ..cluster import Cluster
from ..world.node import SimNode
from ..world.process import Process
from .callers import Caller, build_untracked_append
from .kafka_bodies import kafka_body

STREAM = "indexed"
CONFIG: dict[str, int | str | bool] = {"segment.bytes": 1 << 10, "retention.records": 150}
NAMES = ("i", "j")
TERMS = {
    "key": (b"k", b"k1", b"k3", b"k5", b"l"),
    "value:/n": (b"1", b"2.5", b"%d" % (2**60), b"%d" % (2**60 + 1), b"%d" % (2**60 + 3)),
    "value:/t": (b"", b"t", b"tt", b"ttt", b"u"),
    "value:/l/*": (b"0", b"1", b"2", b"3"),
    "header:h": (b"", b"x", b"y"),
}
KEYS = 7
WRITE_EVERY_S = 0.15
SEARCH_EVERY_S = 0.15
PAGE_BYTES = 400
GIVES_UP = (NotReady, OffsetTrimmed, UnknownIndex, UnknownStream, BadSearch)
"""The errors that may end a search, because the stream and its indexes change meanwhile."""


class IndexUser(Caller):
    """A client that appends, defines indexes and trims; its searches run on any node."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        super().__init__(world, rng)
        self._searcher = Searcher(world, rng)

    def begin(self) -> None:
        self._write()
        self._searcher.begin()

    def _write(self) -> None:
        if not self.world.is_healing:
            makes = (
                self._create_command,
                self._fill_command,
                self._define_command,
                self._drop_command,
                self._trim_command,
            )
            (make,) = self.rng.choices(makes, (2, 20, 4, 1, 1))
            self.call(make, self._on_written)

    def _on_written(self, outcome: Any) -> None:
        self.call_later(self.rng.expovariate(1 / WRITE_EVERY_S), self._write)

    def _create_command(self, node: SimNode) -> Command:
        return CreateStream(STREAM, CONFIG, node.wall_ms())

    def _define_command(self, node: SimNode) -> Command:
        rng = self.rng
        kind = rng.choice(("btree", "btree", "bloom"))
        name, on = rng.choice(NAMES), rng.choice(tuple(TERMS))
        return CreateIndex(STREAM, name, kind, on, node.wall_ms())

    def _drop_command(self, node: SimNode) -> Command:
        return DropIndex(STREAM, self.rng.choice(NAMES), node.wall_ms())

    def _trim_command(self, node: SimNode) -> Command:
        return TrimStream(STREAM, self.rng.randrange(200), node.wall_ms())

    def _fill_command(self, node: SimNode) -> Command:
        records = [self._random_record() for _ in range(self.rng.choice((1, 3, 10)))]
        codec, body = CODEC_NONE, encode_records(records)
        if self.rng.random() < 0.5:
            codec, body = CODEC_KAFKA, kafka_body(records)
        return build_untracked_append(STREAM, body, 200, node, count=len(records), codec=codec)

    def _random_record(self) -> Record:
        rng = self.rng
        value = {"n": rng.choice((1, 2.5, 2**60 + rng.randrange(3))), "t": "t" * rng.randrange(4)}
        listed = {"l": rng.choices(range(4), k=rng.randrange(4))}
        return Record(
            None if rng.random() < 0.1 else json.dumps(value | listed).encode(),
            b"k%d" % rng.randrange(KEYS),
            {"h": "x"} if rng.random() < 0.5 else {},
        )


class Searcher:
    """A client that searches on random nodes, and checks the results against committed records."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        self._world = world
        self._rng = rng

    def begin(self) -> None:
        world = self._world
        if world.is_healing:
            return
        world.scheduler.after(self._rng.expovariate(1 / SEARCH_EVERY_S), self.begin)
        node = world.nodes[self._rng.choice(world.node_ids)]
        node.enter(partial(self._search_node, node))

    def _search_node(self, node: SimNode) -> None:
        process = node.process
        assert process is not None
        stream = process.recovered.machine.streams.get(STREAM)
        if not process.core.synced or stream is None:
            return
        name, limit = self._rng.choice(NAMES), self._rng.choice((1, 5, 50))
        definition = stream.indexes.get(name)
        if definition is None or self._rng.random() < 0.2:
            key = b"k%d" % self._rng.randrange(KEYS + 1)
            node.run(self._check_newest(node, process, stream, key))
            return
        asked = self._random_search(definition.on)
        if definition.kind == "btree" or asked.eq is not None:
            node.run(self._search(node, process, stream, name, asked, limit))

    def _random_search(self, on: str) -> SearchRequest:
        rng = self._rng
        low, high = sorted(rng.choices(TERMS[on], k=2))
        shape, is_descending = rng.randrange(4), rng.random() < 0.5
        if shape == 0:
            return SearchRequest(ge=low, lt=high, is_descending=is_descending)
        if shape == 1:
            return SearchRequest(prefix=low, is_descending=is_descending)
        return SearchRequest(eq=low, is_descending=is_descending)

    async def _search(
        self,
        node: SimNode,
        process: Process,
        stream: Stream,
        name: str,
        asked: SearchRequest,
        limit: int,
    ) -> None:
        definition, end = stream.indexes[name], stream.next_offset
        searches = process.reads.searches
        found: list[StoredRecord] = []
        cursor: str | None = None
        try:
            while True:
                records, cursor = await searches.search(
                    stream,
                    name,
                    asked,
                    limit=limit,
                    bytes_max=PAGE_BYTES,
                    cursor=cursor,
                    applied_index=process.core.applied_index(),
                )
                found += records
                if cursor is None:
                    break
        except GIVES_UP as error:
            self._world.trace.add(f"{node.id} gives up a search: {error.code}")
            return
        self._world.checks.reads += 1
        self._check(node, stream, definition.on, asked, end, found)

    def _check(
        self,
        node: SimNode,
        stream: Stream,
        on: str,
        asked: SearchRequest,
        end: int,
        found: list[StoredRecord],
    ) -> None:
        terms = Terms(asked, parse_source(on))
        first = max if asked.is_descending else min
        written = {record.offset: record for record in self._committed_records(stream)}
        text = f"{node.id}: {asked} on {on} of stream {stream.id} to {end}"
        places = []
        for record in found:
            values = list(terms.matching_values(terms.source.values(record)))
            is_it = written.get(record.offset) == msgspec.structs.replace(record, timestamp=0)
            if not is_it or not values:
                self._world.checks.violate("wrong search", f"{text} finds {record}")
                return
            places.append((first(map(encode, values)), record.offset))
        if places != sorted(set(places), reverse=asked.is_descending):
            self._world.checks.violate("search out of order", f"{text} finds {places}")
        offsets = {record.offset for record in found}
        for record in written.values():
            is_due = stream.log_start_offset <= record.offset < end
            is_match = any(terms.matching_values(terms.source.values(record)))
            if is_match and is_due and record.offset not in offsets:
                self._world.checks.violate("search misses", f"{text} lacks {record.offset}")
                return

    async def _check_newest(
        self, node: SimNode, process: Process, stream: Stream, key: bytes
    ) -> None:
        end = stream.next_offset
        searches = process.reads.searches
        found: int | None = None
        try:
            found = (await searches.newest(stream, key, None)).offset
        except UnknownKey:
            pass
        except GIVES_UP:
            return
        self._world.checks.reads += 1
        records = [record for record in self._committed_records(stream) if record.offset < end]
        newest = max(
            (record for record in records if record.key == key),
            key=lambda record: record.offset,
            default=None,
        )
        if newest is not None and newest.offset < stream.log_start_offset:
            return
        expected = None if newest is None or newest.value is None else newest.offset
        if found != expected:
            text = f"{node.id}: {key!r} of stream {stream.id} is at {expected}, found at {found}"
            self._world.checks.violate("wrong key", text)

    def _committed_records(self, stream: Stream) -> Iterator[StoredRecord]:
        """Yield all records of the stream that were ever committed."""
        for first, body in self._world.checks.bodies_of(stream.id):
            for offset, (key, value, headers, _) in enumerate(decode_rows(body), first):
                yield StoredRecord(offset, 0, key, value, headers or {})
