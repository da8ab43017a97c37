"""A test fixture with a state machine, its files and its indexes, but no cluster or threads."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import msgspec

from cute_logger.replication.errors import OffsetTrimmed, UnknownKey
from cute_logger.replication.model.metrics import Counters
from cute_logger.replication.model.types import AskedItems
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from cute_logger.replication.state.commands import (
    CompactStream,
    CreateIndex,
    CreateStream,
    DropIndex,
    EndSegment,
    TrimStream,
)
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.compaction.merging import Outcome, PassWork, RunWork
from cute_logger.replication.streams.compaction.schedule import Pass
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.indexes.files import IndexFiles
from cute_logger.replication.streams.indexes.indexer import Indexer
from cute_logger.replication.streams.search.parts import Page
from cute_logger.replication.streams.search.query_pages import QueryRequest, query_page
from cute_logger.replication.streams.search.searches import Searches
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE, compress
from cute_logger.storage.batches.kafka import parse_kafka_batch
from cute_logger.storage.batches.record import Record, StoredRecord, encode_records
from cute_logger.storage.errors import DamagedBatch, OffsetOutOfRange
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .applied import Applied
from .in_turn import AtOnce

CONFIG: dict[str, int | str | bool] = {"segment.bytes": 600}


class NoDamages:
    def report(self, stream_id: int, damage: DamagedBatch) -> None:
        raise damage

    def is_damaged(self, stream_id: int, offset: int) -> bool:
        return False


class Indexed:
    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.applied = Applied()
        disk = SimDisk(Random(0))
        disk.is_usable = True
        self._data = DataFolder.open("/data", "n1", disk)
        self.files = StreamFiles(self._data, disk)
        self.is_short = False
        self.measures = Counters()
        self.now = clock.now()
        self.open()

    # ---- the process

    def open(self) -> None:
        self.index_files = IndexFiles(self.folder, "disk_id", durable=False)
        self.indexer = Indexer(
            jobs=Jobs(AtOnce(), lambda step, *arguments: step(*arguments)),
            machine=self.applied.machine,
            stream_files=self.files,
            files=self.index_files,
            measures=self.measures,
            damages=NoDamages(),
            is_short=lambda: self.is_short,
        )
        self.searches = Searches(self.indexer, self)

    def crash(self) -> None:
        """Simulate a crash, which loses everything that is only in memory."""
        self.index_files.close()

    def turn(self, count: int = 1) -> None:
        for _ in range(count):
            self.now += 1
            self.indexer.poll(self.now, is_synced=True)

    def settle(self) -> None:
        """Poll the indexer 200 times, which is enough to finish its background work."""
        self.turn(200)

    # ---- commands

    @property
    def stream(self) -> Stream:
        return self.applied.machine.streams["s"]

    def create(self, **config: int | str | bool) -> None:
        self.applied(CreateStream("s", CONFIG | config, 1))
        self._write()

    def append(self, *records: Record, codec: int = CODEC_NONE) -> None:
        batch = self.applied.batch(*[b""] * len(records))
        codec, body = compress(codec, encode_records(list(records)))
        self.applied(msgspec.structs.replace(batch, body=body, codec=codec))
        self._write()

    def append_kafka(self, data: bytes) -> None:
        """Append a batch as a Kafka client sent it."""
        batch = self.applied.batch(*[b""] * parse_kafka_batch(data).count)
        self.applied(msgspec.structs.replace(batch, body=data, codec=CODEC_KAFKA))
        self._write()

    def trim(self, before: int) -> None:
        self.applied(TrimStream("s", before, 1))
        self._write()

    def seal(self) -> None:
        """Seal the newest segment."""
        self.applied(EndSegment("s", self.stream.id, self.stream.next_offset, self.applied.now))
        self._write()

    def compact(self, before_swap: Callable[[], None] = lambda: None) -> None:
        """Compact the whole stream.

        `before_swap` is called after each compaction run is applied, before its files are swapped
        in.
        """
        stream, now = self.stream, self.applied.now
        self.seal()
        end = stream.next_offset
        plan = Pass("s", stream.id, stream.cleaned_until, end, 0, stream.number("segment.bytes"), 1)
        work = PassWork(self.files, plan, 10**6)
        while (step := work.step()) is not None and step.below is None:
            if step.run is not None:
                assert self.applied(CompactStream("s", stream.id, step.run, 0, now)) is True
                before_swap()
                swap = RunWork(self.files, stream.id, step.run, work.detach())
                assert swap.step()[1] is Outcome.DONE
                self.applied.machine.mark_compacted(stream.id, lambda run: True)
        self.applied(CompactStream("s", stream.id, None, end, now))

    def pass_time(self, ms: int) -> None:
        """Advance the log time."""
        self.applied.now += ms
        self.applied()

    def define(self, name: str, kind: str, on: str) -> Any:
        return self.applied(CreateIndex("s", name, kind, on, 1))

    def drop(self, name: str) -> Any:
        return self.applied(DropIndex("s", name, 1))

    def _write(self) -> None:
        machine = self.applied.machine
        created, machine.backlog.created = machine.backlog.created, []
        for stream in created:
            self.files.create(stream.id)
        taken = machine.backlog.take_unwritten()
        self.files.write(taken)
        machine.backlog.mark_written(taken)
        self.files.sync()
        self.files.remove([])

    # ---- searches

    def find(self, index: str, asked: SearchRequest, limit: int = 3) -> list[int]:
        """Return the offsets from all pages of a search."""
        offsets: list[int] = []
        cursor: str | None = None
        while True:
            records, cursor = drive(
                self.searches.search(
                    self.stream,
                    index,
                    asked,
                    limit=limit,
                    bytes_max=200,
                    cursor=cursor,
                    applied_index=1,
                )
            )
            offsets += [record.offset for record in records]
            if cursor is None:
                return offsets

    def query(self, asked: QueryRequest, limit: int = 3) -> list[int]:
        """Return the offsets from all pages of a search by query."""
        offsets: list[int] = []
        cursor: str | None = None

        async def find_timestamp(ms: int) -> int:
            return 0

        while True:
            options = {"cursor": cursor, "applied_index": 1, "find_timestamp": find_timestamp}
            page = query_page(self.searches, self.stream, asked, Page(limit, 200), **options)
            records, cursor, _ = drive(page)
            offsets += [record.offset for record in records]
            if cursor is None:
                return offsets

    def first_match(self, items: AskedItems, after: int) -> int | None:
        """Return the first offset above `after` that matches the condition `items`, or None."""
        query, end = self.searches.query(self.stream, items).as_condition(), self.stream.next_offset
        return drive(self.searches.first_match(self.stream, query, range(after + 1, end)))

    def newest(self, key: bytes, as_of: int | None = None) -> StoredRecord:
        return drive(self.searches.newest(self.stream, key, as_of))

    def find_key(self, key: bytes) -> int | None:
        """Return the offset of the key's newest record."""
        try:
            return self.newest(key).offset
        except UnknownKey:
            return None

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        recent = self.applied.machine.cache.read(stream.id, offset, bytes_max)
        if offset < stream.log_start_offset:
            raise OffsetTrimmed("trimmed")
        if recent is not None:
            return recent
        try:
            return self.files.read(stream.id, offset, bytes_max)
        except OffsetOutOfRange as error:
            raise OffsetTrimmed("trimmed") from error

    @property
    def swaps(self) -> int:
        return self.applied.machine.cache.swaps

    def cached(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        return self.applied.machine.cache.read(stream.id, offset, bytes_max) or []

    async def run[T](self, job: Callable[[], T]) -> T:
        return job()

    async def run_cpu_bound[T](self, job: Callable[[], T]) -> T:
        return job()

    async def run_in_turn[T](self, job: Callable[[], T]) -> T:
        return await self.run(job)

    async def run_together[T](self, job: Callable[[], T]) -> T:
        return await self.run(job)

    def read_file(self, stream: Stream, offset: int) -> list[Batch]:
        return self.files.read(stream.id, offset, 1)

    async def sleep(self, seconds: float) -> None:
        self.turn()


def drive[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never has to wait, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it waits")
