"""Searches for text: their CPU time per line, and their effect on appends."""

from __future__ import annotations

import asyncio
import json
import statistics
import time
from collections.abc import Awaitable, Callable
from itertools import count

from aiokafka import AIOKafkaProducer

from benchmarks.tools.calls import BATCH_RECORDS, fill, latencies, probe
from benchmarks.tools.processes import cpu_s
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

LINE_US_MAX = 1.0
P99_RATIO_MAX = 1.5
HIT_EVERY = 1000
"""One in this many lines matches, which is one per batch."""
SEARCHES = 3
SINGLE, SINGLE_SHARE = "appended one at a time", 50
"""The name of the case that searches one-record batches; its stream has 1/50 of the lines."""
ALONE, BESIDE = "appends alone", "appends during searches"


def plain(number: int) -> Record:
    event = "Timeout for Müller" if number % HIT_EVERY == 7 else "request completed"
    stamp = f"2026-01-31T12:{number // 60 % 60:02}:{number % 60:02}.{number % 997:03}Z"
    where = f"path=/v1/orders/{number * 7919 % 10**7} status=200 ms={number % 113}"
    return Record(f"{stamp} INFO web-{number % 9} {event} {where}".encode())


def as_json(number: int) -> Record:
    """Return `plain(number)` as a JSON record with headers; every tenth has additional escapes."""
    stamp, level, host, message = plain(number).value.decode().split(" ", 3)
    message += ' user="Jürgen"\n' if number % 10 == 0 else ""
    value = json.dumps({"time": stamp, "level": level, "host": host, "message": message})
    return Record(value.encode(), headers={"level": level, "logger": "shop.orders"})


def in_cyrillic(number: int) -> Record:
    """Return a JSON log line of 240 bytes, mostly Cyrillic text written as Unicode escapes."""
    event = "ошибка оплаты" if number % HIT_EVERY == 7 else "заказ оплачен"
    line = {"n": number, "level": "INFO", "message": f"запрос пользователя: {event}"}
    return Record(json.dumps(line).encode())


async def contains(
    trial: Trial, lines: int = 1_000_000, rounds: int = 5, seconds: float = 5.0, rate: float = 200.0
) -> None:
    """Measure the leader's CPU time to search for text that one line in 1,000 contains.

    Lines have about 100 bytes, or 150 and two headers as JSON, in batches of 1,000. A search may
    take 1 µs per line; that limit does not apply to lines that were appended one at a time. Then
    1 KB appends run at a fixed rate, with and without continuous searches, which may raise their
    p99 latency by at most half.
    """
    async with cute_cluster(trial.folder) as cluster:
        leader = await cluster.leader()
        async with AsyncClient(leader.place.http, timeout=600) as log:
            log._caller._endpoints._add_endpoint = lambda url: None
            await _fill(log, leader.place.http, lines)
            for name, search in _searches(log).items():
                costs, size = [], lines // SINGLE_SHARE if name == SINGLE else lines
                for _ in range(rounds):
                    before_s = cpu_s(leader.process.pid)
                    for _ in range(SEARCHES):
                        hits = len(await search())
                        trial.expect(hits == len(range(7, size, HIT_EVERY)), f"{name}: {hits} hits")
                    costs.append(1e6 * (cpu_s(leader.process.pid) - before_s) / SEARCHES / size)
                    trial.note(name, {"µs of node CPU per line": costs[-1]})
                is_fast = statistics.median(costs) <= LINE_US_MAX
                trial.expect(is_fast or name == SINGLE, f"{name} exceeds 1 µs")
            await _beside_appends(trial, log, rounds, seconds, rate)


async def _fill(log: AsyncClient, url: str, lines: int) -> None:
    for stream, record, config in (
        ("text", plain, {}),
        ("json", as_json, {}),
        ("cyrillic", in_cyrillic, {}),
        ("zstd", plain, {"compression.type": "zstd"}),
    ):
        await log.create_stream(stream, config)
        await fill(log, stream, range(lines), record)
    await log.create_stream("single")
    for number in range(lines // SINGLE_SHARE):
        await log.produce("single", [plain(number)])
    await log.create_stream("kafka")
    server = url.removeprefix("http://")
    async with AIOKafkaProducer(bootstrap_servers=server, max_batch_size=1 << 20) as producer:
        for first in range(0, lines, BATCH_RECORDS):
            batch = producer.create_batch()
            for number in range(first, min(lines, first + BATCH_RECORDS)):
                batch.append(key=None, value=plain(number).value, timestamp=None)
            await (await producer.send_batch(batch, "kafka", partition=0))


def _searches(log: AsyncClient) -> dict[str, Callable[[], Awaitable[list[Record]]]]:
    exact, folded = {"contains": "for Müller"}, {"contains": "FOR MÜLLER", "ignore_case": True}

    def read(stream: str, **options: object) -> Callable[[], Awaitable[list[Record]]]:
        async def search() -> list[Record]:
            return [each async for each in log.read_iter(stream, **options)]

        return search

    async def query() -> list[Record]:
        return (await log.query("text", **exact)).records

    return {
        "text": read("text", **exact),
        "text, ignoring case": read("text", **folded),
        "text, newest first": read("text", order="desc", **exact),
        "text, as a query": query,
        "text, by a pattern": lambda: log.read_log("te*", **exact),
        "JSON with escapes": read("json", **exact),
        "JSON with escapes, ignoring case": read("json", **folded),
        "escaped Cyrillic": read("cyrillic", contains="ошибка"),
        "escaped Cyrillic, ignoring case": read("cyrillic", contains="ОШИБКА", ignore_case=True),
        SINGLE: read("single", **exact),
        "compressed with zstd": read("zstd", **exact),
        "written by a Kafka client": read("kafka", **exact),
    }


async def _beside_appends(
    trial: Trial, log: AsyncClient, rounds: int, seconds: float, rate: float
) -> None:
    append, search, ratios = await probe(log), _searches(log)["text"], []

    async def appends(name: str) -> float:
        taken, began = [], time.monotonic()

        async def one(due: float) -> None:
            await append()
            taken.append(time.monotonic() - due)

        async with asyncio.TaskGroup() as group:
            for due in count(began, 1 / rate):
                if due > began + seconds:
                    break
                await asyncio.sleep(due - time.monotonic())
                group.create_task(one(due))
        trial.note(name, figures := latencies(taken))
        return figures["p99"]

    async def keep_searching() -> None:
        while True:
            await search()

    for _ in range(rounds):
        alone = await appends(ALONE)
        async with asyncio.TaskGroup() as group:
            searching = group.create_task(keep_searching())
            ratios.append(await appends(BESIDE) / alone)
            searching.cancel()
    trial.compare(BESIDE, ALONE)
    trial.expect(statistics.median(ratios) <= P99_RATIO_MAX, "the p99 rose by more than half")
