"""Seeded reads, valid and mistaken, get the same from this build as from the newest release.

One node of each forms a cluster, so both have the same batches. They are asked first with the
records in memory, and again after a restart. The end of a page that comes from files depends on
the cache, and that of a search on the clock, so such reads are continued to their limit.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import urlencode

import aiohttp
import msgpack
import pytest
from aiokafka import AIOKafkaProducer
from kafka.record import MemoryRecords
from yarl import URL

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.common.frames import CREDIT_MAX, FOLLOW, PAGE
from cute_logger.common.partitions import stored_name
from cute_logger.storage.batches.batch import parse_batch
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.door import door, frame
from support.extent import extent
from support.kafka import kafka, of, one
from support.kafka_batches import PACKED, forged, kafka_batch
from support.processes import PATIENT
from support.releases import BY_VERSION, NEWEST
from support.seeds import seeds
from support.waiting import until

HOST, RELEASED, NEW = "127.0.0.1", "n1", "n2"
READS = extent(120, 2_000)
"""Number of paged reads in each of the two rounds; the other protocols get a fifth each."""
TOGETHER = 8
"""Number of concurrent reads, which share pages and the heads of responses."""
JSON, MSGPACK, BATCHES = "application/json", "application/msgpack", "application/vnd.cute.batch"
STREAMING = "application/x-ndjson", "text/event-stream"
EPOCH_MS, SPREAD_MS = 1_700_000_000_000, 1_000
WRITTEN = "singles", "batches", "compressed", "kafka", "transactional", "compacted", "trimmed"
FILTERS = [
    ("key", "k1"),
    ("key", b"\xff"),
    ("contains", "n 1"),
    ("where", "service=s2"),
    ("level", "error"),
    ("from_time", EPOCH_MS + SPREAD_MS // 2),
    ("to_time", EPOCH_MS + SPREAD_MS // 2),
]
MISTAKES = [
    ("limit", 0),
    ("limit", 10_001),
    ("max_bytes", "much"),
    ("offset", "1.5"),
    ("offset", "2026-01-31T12:00:00Z"),
    ("until", EPOCH_MS),
    ("timestamp", EPOCH_MS // 1000),
    ("from_time", "soon"),
    ("order", "up"),
    ("level", "loud"),
    ("consistency", "bounded"),
    ("max_lag_ms", 5),
    ("stream_id", "another"),
    ("ofset", 1),
]
VARYING = {"request_id", "node", "leader", "term", "index", "lag_ms"}
"""Fields that depend on the node or the moment; only their presence is compared."""
VARYING_HEADERS = {"Date", "Content-Length", "Server"} | {
    f"Cute-{name.replace('_', '-').title()}" for name in VARYING
}


class Read(NamedTuple):
    stream: str
    parameters: list[tuple[str, Any]]
    accept: str = JSON


class Reply(NamedTuple):
    """A response without what varies. `facts` has the code of an error."""

    facts: dict[str, Any]
    records: list[Any]


Ask = Callable[[str, Read], Awaitable[Reply]]
"""A function that sends a read to the named node."""


@pytest.mark.parametrize("seed", seeds(extent(1, 3)))
async def test_reads_get_the_same_as_from_the_newest_release(seed: int, tmp_path: Path) -> None:
    random, seen = Random(seed), Counter[tuple[str, str]]()
    sites = {RELEASED: Site(HOST, tmp_path, command_of(BY_VERSION[NEWEST]))}
    cluster = ProcessCluster(tmp_path, 2, (*PATIENT, "--compaction-period=100ms"), sites)
    for is_in_memory in True, False:
        cluster.start()
        try:
            await cluster.leader()
            async with AsyncClient(cluster.urls) as log, aiohttp.ClientSession() as http:
                await lead(cluster, log, RELEASED if is_in_memory else NEW)
                if is_in_memory:
                    await fill(cluster, log, http, random)
                await compare_all(Readers(cluster, http, is_in_memory), log, random, seen)
        finally:
            cluster.stop()
    for protocol in JSON, MSGPACK, BATCHES, *STREAMING, "frames", "kafka":
        assert seen[protocol, "records"], seen
        assert seen[protocol, "errors"], seen
    assert all(seen[stream, "records"] for stream in WRITTEN), seen


async def compare_all(
    readers: Readers, log: AsyncClient, random: Random, seen: Counter[tuple[str, str]]
) -> None:
    async def replies(ask: Ask, node: str, reads: list[Read]) -> list[Reply]:
        found = []
        for first in range(0, len(reads), TOGETHER):
            found += await asyncio.gather(*(ask(node, r) for r in reads[first : first + TOGETHER]))
        return found

    def compare(reads: list[Read], released: list[Reply], new: list[Reply]) -> None:
        for read, expected, got in zip(reads, released, new, strict=True):
            assert got == expected, read
            outcome = "errors" if "code" in got.facts else "records" if got.records else "empty"
            seen.update([(read.accept, outcome), (read.stream, outcome)])

    for node in RELEASED, NEW:
        reply = await readers.page(node, Read("empty", [("consistency", "linearizable")]))
        assert reply.facts["why"] == "end_of_log"
    ends = {stored_name(info.name): info.high_watermark for info in await log.streams()}
    names = *WRITTEN, "empty", "topic", "topic@0", "topic@1", "missing"
    ends = {name: ends.get(stored_name(name), 0) for name in names}
    for ask, draw, count in (
        (readers.pages, paged_read, READS),
        (readers.events, streaming_read, 2 * READS // 5),
        (readers.frames, partial(read_from_offset, "frames"), READS // 5),
    ):
        reads = [draw(random, ends) for _ in range(count)]
        compare(reads, await replies(ask, RELEASED, reads), await replies(ask, NEW, reads))
    reads, fetched = [read_from_offset("kafka", random, ends) for _ in range(READS // 5)], []
    for node in RELEASED, NEW:
        await lead(readers.cluster, log, node)
        fetched.append(await replies(readers.fetches, node, reads))
    compare(reads, *fetched)


async def lead(cluster: ProcessCluster, log: AsyncClient, node: str) -> None:
    while await cluster.leader() != node:
        await log.transfer_leadership(node, timeout=60)


# ---- the streams


def some_records(random: Random, count: int) -> list[Record]:
    """Return mostly small log lines; a few are large, binary or tombstones."""
    records = []
    for _ in range(count):
        line = {
            "level": random.choice(["INFO", "INFO", "ERROR"]),
            "service": f"s{random.randrange(4)}",
            "message": f"n {random.randrange(100)} é\n" + "x" * random.choice([0] * 30 + [9_000]),
        }
        value = random.choice([json.dumps(line).encode()] * 12 + [b"\xff\0", b"", None])
        key = random.choice([b"\xff", b"k1", b"k2", b"k%d" % random.randrange(60)])
        headers = random.choice([{}, {}, {"trace": "t"}])
        records.append(
            Record(value, key, headers, timestamp=EPOCH_MS + random.randrange(SPREAD_MS))
        )
    return records


async def fill(
    cluster: ProcessCluster, log: AsyncClient, http: aiohttp.ClientSession, random: Random
) -> None:
    async def append(stream: str, counts: list[int], codecs: list[str | None]) -> None:
        for count in counts:
            codec = random.choice(codecs)
            await log.produce(stream, some_records(random, count), compression=codec)

    def mixed() -> list[int]:
        return random.choices([1, 1, 1, 2, 4, 10, 40], k=20)

    for stream in *WRITTEN, "empty":
        await log.create_stream(stream, {"segment.bytes": 16 << 10})
    await log.create_stream("topic", partitions=2)
    await append("compacted", mixed() + mixed(), [None, None, "zstd"])
    compact = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    await log.alter_stream("compacted", compact)
    await append("singles", [1] * 80, [None])
    await append("compressed", mixed(), ["zstd", "lz4"])
    for stream in "batches", "trimmed", "topic@0", "topic@1":
        await append(stream, mixed(), [None])
    await log.trim("trimmed", (await log.stream("trimmed")).high_watermark // 3)
    await produce_with_kafka(cluster.http[RELEASED], random, mixed())
    for count in mixed()[:5]:
        await log.transact([TxAppend("transactional", some_records(random, count))])

    async def is_compacted(node: str) -> bool:
        async with http.get(f"{cluster.url(node)}/metrics") as response:
            found = dict(re.findall(r"^cute_compaction_(\w+) (\S+)", await response.text(), re.M))
        is_idle = float(found["passes"]) == float(found["waiting_runs"]) == 0
        return is_idle and (node == NEW or float(found["removed_records_total"]) > 0)

    await until(partial(is_compacted, RELEASED))
    async with http.get(f"{cluster.url(NEW)}/v1/streams?consistency=linearizable") as response:
        assert response.status == 200
    await until(partial(is_compacted, NEW))


async def produce_with_kafka(port: int, random: Random, counts: list[int]) -> None:
    """Write batches of every codec, and transactions of which every third is aborted."""
    async with kafka((HOST, port)) as end:
        for count in counts:
            headers = random.choice([[], [("a", b"x")], [("a", b"\xff"), ("a", None)]])
            some = some_records(random, count)
            data = kafka_batch([(each.timestamp, each.key, each.value, headers) for each in some])
            if codec := random.choice([0, 0, *PACKED]):
                packed = PACKED[codec](data[KAFKA_HEADER_SIZE:])
                data = forged(data, records=packed, attributes=codec)
            topics = of("kafka", records=[data])
            response = await end.ask("Produce", 7, acks=-1, timeout_ms=60_000, topics=topics)
            assert one(response["topics"])["error"] == 0
    async with AIOKafkaProducer(bootstrap_servers=f"{HOST}:{port}", transactional_id="t") as writer:
        for number, count in enumerate(counts[:6]):
            await writer.begin_transaction()
            for each in some_records(random, count):
                await writer.send("transactional", each.value, each.key, timestamp_ms=EPOCH_MS)
            await writer.flush()
            await (writer.abort_transaction() if number % 3 == 1 else writer.commit_transaction())


# ---- the reads


def some_offset(random: Random, end: int) -> int:
    inside = random.randint(0, end)
    return random.choice([inside] * 8 + [0, max(0, end - 2), end, end + 1, -1, -inside, -end - 5])


def read_from_offset(protocol: str, random: Random, ends: dict[str, int]) -> Read:
    stream = random.choice([*ends])
    return Read(stream, [("offset", some_offset(random, ends[stream]))], protocol)


def streaming_read(random: Random, ends: dict[str, int]) -> Read:
    """Return a read that ends by itself."""
    stream, parameters, _ = paged_read(random, ends)
    parameters = [each for each in parameters if each[0] != "until"]
    end = random.choice([ends[stream], random.randint(0, ends[stream])])
    return Read(stream, [*parameters, ("until", end)], random.choice(STREAMING))


def paged_read(random: Random, ends: dict[str, int]) -> Read:
    stream = random.choice([*ends, *WRITTEN, "singles"])
    end, is_filtered = ends[stream], random.random() < 0.2
    size = random.choice([5_000, 20_000] if is_filtered else [1, 300, 1_000, 5_000, 20_000])
    limits = [1, 1, 1, 2, 3, 4, 10, 11] + ([] if size < 5_000 else [40, 10_000])
    parameters: list[tuple[str, Any]] = [("limit", random.choice(limits))]
    parameters += random.sample(FILTERS, random.randint(1, 2)) if is_filtered else []
    for chance, name, value in (
        (0.8, "offset", some_offset(random, end)),
        (0.1, "timestamp", EPOCH_MS + random.randrange(SPREAD_MS)),
        (0.4, "max_bytes", size),
        (0.2, "until", random.randint(0, end + 2)),
        (0.15, "order", "desc"),
        (0.1, "wait_ms", 1),
        (0.1, "append_time", 1),
        (0.1, "consistency", "linearizable"),
        (0.1, *random.choice(MISTAKES)),
    ):
        if random.random() < chance:
            parameters.append((name, value))
    if stream == "trimmed" and ("order", "desc") in parameters:
        # The release returns a short page for a removed `until`, which this build refuses.
        parameters = [each for each in parameters if each[0] != "until"]
    return Read(stream, parameters, random.choice([JSON, JSON, MSGPACK, BATCHES]))


# ---- the protocols


def steady(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a page or a problem, without the values that may differ."""
    found = {name: None if name in VARYING else value for name, value in fields.items()}
    if "unknown parameter" in found.get("detail", ""):
        del found["detail"]  # it lists the known ones, which may grow
    return found


def records_in(data: bytes, start: int, end: int) -> list[Any]:
    """Return the records of `[start, end)` in stored batches, each with its batch's checksum."""
    found, position = [], 0
    while position < len(data):
        batch = parse_batch(data, position)
        found += [(each, batch.crc) for each in batch.records() if start <= each.offset < end]
        position += batch.size
    return found


def kafka_records(batch: Any, start: int) -> list[Any]:
    """Return a Kafka batch's records from `start` on; a compressed one stands for its records."""
    assert batch.validate_crc()
    if batch.compression_type:  # it is sent as its writer built it
        return [(batch.base_offset, batch.crc)]
    rows = [(each.offset, each.timestamp, each.key, each.value, each.headers) for each in batch]
    return [row for row in rows if row[0] >= start]


class Readers:
    """A reader for each protocol."""

    def __init__(self, cluster: ProcessCluster, http: aiohttp.ClientSession, is_in_memory: bool):
        self.cluster = cluster
        self._http = http
        self._is_in_memory = is_in_memory

    async def _get(self, node: str, read: Read) -> tuple[dict[str, Any], bytes]:
        """Return the status, the headers and any problem as facts, and the body."""
        path = f"/v1/streams/{read.stream}/records?{urlencode(read.parameters)}"
        url = URL(self.cluster.url(node) + path, encoded=True)
        async with self._http.get(url, headers={"Accept": read.accept}) as response:
            headers, body = response.headers.items(), await response.read()
        facts = {name: None if name in VARYING_HEADERS else text for name, text in headers}
        facts |= {"status": response.status} if response.ok else steady(json.loads(body))
        return facts, body

    async def page(self, node: str, read: Read) -> Reply:
        facts, body = await self._get(node, read)
        if "code" in facts:
            return Reply(facts, [])
        if read.accept == BATCHES:
            end = facts["next_offset"] = int(facts.pop("Cute-Next-Offset"))
            return Reply(facts, records_in(body, int(facts["Cute-Offset"]), end))
        facts |= steady(json.loads(body) if read.accept == JSON else msgpack.unpackb(body))
        return Reply(facts, facts.pop("records"))

    async def pages(self, node: str, read: Read) -> Reply:
        """Return the first page if its end is determined; else all records up to the limit."""
        (facts, records), asked = await self.page(node, read), dict(read.parameters)
        is_search = bool(asked.keys() & {"contains", "where", "level"})
        is_exact = self._is_in_memory and read.stream != "compacted" and not is_search
        if is_exact or "code" in facts:
            return Reply(facts, records)
        if asked.get("order") != "desc":
            asked.pop("timestamp", None)
        start, end = None, facts.pop("next_offset")
        while len(records) < asked["limit"] and start != end:
            start = asked["offset"] = end
            following = await self.page(node, read._replace(parameters=[*asked.items()]))
            end = following.facts["next_offset"]
            records += following.records
        facts.pop("more", None)
        if records:
            facts.pop("why", None)
            facts.pop("Cute-Why", None)
        return Reply(facts, records[: asked["limit"]])

    async def events(self, node: str, read: Read) -> Reply:
        facts, body = await self._get(node, read)
        events = [] if "code" in facts else body.split(b"\n\n" if b"\ndata:" in body else b"\n")
        return Reply(facts, [each for each in events if each and b"scanned_to" not in each])

    async def frames(self, node: str, read: Read) -> Reply:
        """Follow a stream to its end."""
        wanted = {"stream": read.stream, "credit": CREDIT_MAX, **dict(read.parameters)}
        async with door((HOST, self.cluster.http[node])) as end:
            await end.frame()  # the greeting
            end.send(frame(1, FOLLOW, msgpack.packb(wanted)))
            start, records = None, []
            while (came := await end.frame()).kind == PAGE:
                head_end = 2 + int.from_bytes(came.payload[:2], "little")
                head = msgpack.unpackb(came.payload[2:head_end])
                start = head["offset"] if start is None else start
                records += records_in(came.payload[head_end:], head["offset"], head["next_offset"])
                if head["next_offset"] == head["high_watermark"]:
                    return Reply(steady(head) | {"offset": start}, records)
            return Reply(steady(came.problem()), records)

    async def fetches(self, node: str, read: Read) -> Reply:
        """Fetch a partition to its end, with limits and a version that depend on the offset."""
        topic, _, number = read.stream.partition("@")
        offset, records = dict(read.parameters)["offset"], []
        version, size = (4, 10, 12)[offset % 3], (1, 3_000, 30_000, 1 << 20)[offset % 4]
        limits = {"wait_ms": 0, "bytes_min": 1, "bytes_max": size, "isolation": offset % 2}
        limits |= {"replica": -1, "session": 0, "forgotten": [], "rack": ""}
        partition = {"index": int(number or 0), "log_start_offset": -1, "bytes_max": size}
        async with kafka((HOST, self.cluster.http[node])) as end:
            while True:
                topics = of(topic, offset=offset, **partition)
                response = await end.ask("Fetch", version, topics=topics, **limits)
                facts = one(response["topics"])
                batches = MemoryRecords(bytes(facts.pop("records")))
                if facts["error"] or not batches.has_next():
                    return Reply(
                        facts | ({"code": facts["error"]} if facts["error"] else {}), records
                    )
                while (batch := batches.next_batch()) is not None:
                    records += kafka_records(batch, offset)
                    offset = batch.base_offset + batch.last_offset_delta + 1
