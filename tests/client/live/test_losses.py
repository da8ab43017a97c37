"""A loss reaches the caller as an error, and the nearest correct use still works."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import sys
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    Gap,
    InvalidRequest,
    LogHandler,
    Record,
    TxAppend,
    UnknownStream,
)

from ...support.waiting import until_blocking

pytestmark = pytest.mark.slow

HOUR_S = 3600
WRONG_UNITS = [1_769_860_800, 1_769_860_800_000_000, 1_769_860_800_000_000_000]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        yield log


# ---- producers


async def test_flush_raises_an_unchecked_failure_once(log) -> None:
    async with log.producer("new") as producer:
        lost = [await producer.send("a"), await producer.send_many(["b", "c"])]
        with pytest.raises(UnknownStream):
            await producer.flush()
        await log.create_stream("new")
        stored = await producer.send("d")
        await producer.flush()
    assert all(isinstance(future.exception(), UnknownStream) for future in lost)
    assert stored.result() == 0


async def test_every_waiting_flush_raises(log) -> None:
    producer = log.producer("missing")
    await producer.send("a")
    results = await asyncio.gather(producer.flush(), producer.flush(), return_exceptions=True)
    assert [*map(type, results)] == [UnknownStream, UnknownStream]


async def test_checked_failure_is_not_raised_again(log) -> None:
    producer = log.producer("missing")
    with pytest.raises(UnknownStream):
        await (await producer.send("a"))
    await producer.flush()
    await log.close()


async def test_closing_the_client_raises_an_unchecked_failure(node) -> None:
    client = AsyncClient(node.config.http_url)
    await client.producer("missing").send("a")
    with pytest.raises(UnknownStream):
        await client.close()
    await client.close()


@pytest.mark.parametrize("leaving", [None, SystemExit(0), KeyError("own")])
async def test_blocking_client_does_not_hide_a_failure(node, leaving) -> None:
    def program() -> None:
        with Client(node.config.http_url) as client:
            producer = client.producer("missing")
            producer.send("a")
            if leaving is not None:
                raise leaving

    is_own = isinstance(leaving, KeyError)
    with pytest.raises(KeyError if is_own else UnknownStream, match="missing"):
        await asyncio.to_thread(program)


@pytest.mark.parametrize("is_checked", [False, True])
async def test_client_raises_the_failure_of_a_dropped_producer(node, is_checked) -> None:
    def program() -> None:
        client = Client(node.config.http_url)
        future = client.producer("missing").send("a")
        gc.collect()
        until_blocking(lambda: not client._client._producers)
        if is_checked:
            assert isinstance(future.exception(), UnknownStream)
            client.close()
        else:
            with pytest.raises(UnknownStream):
                client.close()

    await asyncio.to_thread(program)


async def test_log_handler_creates_its_stream(node, log) -> None:
    def program() -> None:
        handler = LogHandler(node.config.http_url, "logs")
        handler.handle(
            logging.makeLogRecord({"msg": "a line", "name": "shop", "levelname": "INFO"})
        )
        handler.close()

    await asyncio.to_thread(program)
    assert [record.value for record in await log.read("logs")] == [b"a line"]


# ---- timestamps


@pytest.mark.parametrize("timestamp", WRONG_UNITS)
async def test_new_timestamp_in_another_unit_is_refused(node, log, timestamp) -> None:
    with pytest.raises(ValueError, match="expected ms since the epoch"):
        await log.produce("orders", "a", timestamp=timestamp)
    with pytest.raises(ValueError, match="expected ms since the epoch"):
        await log.producer("orders").send("a", timestamp=str(timestamp))
    with pytest.raises(ValueError, match="expected ms since the epoch"):
        await log.transact([TxAppend("orders", Record("a", timestamp=timestamp))])
    records = [
        {"value": "a", "timestamp": 1_769_860_800_000},
        {"value": "", "timestamp": timestamp},
    ]
    for path, body in (
        ("/v1/streams/orders/records", {"records": records}),
        ("/v1/tx", {"appends": [{"stream": "orders", "records": records}]}),
    ):
        problem = await node.refused("POST", path, "invalid_request", json=body)
        assert problem["field"].endswith("records[1].timestamp")
    assert not await log.read("orders")


@pytest.mark.parametrize("timestamp", WRONG_UNITS)
async def test_copy_keeps_its_timestamp(log, timestamp) -> None:
    await log.produce("orders", Record(b"a", timestamp=timestamp, offset=7))
    (stored,) = await log.read("orders")
    await log.produce("orders", stored, delay=1)
    await log.transact([TxAppend("orders", stored), TxAppend("orders", stored, delay=1)])
    async with log.producer("orders", compression="zstd") as producer:
        await producer.send(stored)
        await producer.send_many([stored])
    assert [record.timestamp for record in await log.read("orders")] == [timestamp] * 6


async def test_date_in_early_1970_is_accepted(node, log) -> None:
    moment = datetime(1970, 2, 1, tzinfo=UTC)
    await log.produce("orders", Record.with_json(1, timestamp=moment))
    await log.produce("orders", "a", timestamp=moment.isoformat())
    body = {"records": [{"value": "a", "timestamp": moment.isoformat()}]}
    await node.call("POST", "/v1/streams/orders/records", status=200, json=body)
    assert [record.timestamp for record in await log.read("orders")] == [31 * 86_400_000] * 3


# ---- jobs


@pytest.mark.parametrize("partitions", [1, 3])
async def test_delay_beyond_retention_is_refused(cluster, partitions) -> None:
    async with AsyncClient([node.config.http_url for node in cluster]) as log:
        await log.create_stream("jobs", {"retention.ms": HOUR_S * 1000}, partitions=partitions)
        refused = pytest.raises(InvalidRequest, match=r"its retention\.ms is 3600000")
        for value in "small", "large" * 100_000:
            with refused:
                await log.produce("jobs", value, delay=2 * HOUR_S, compression="zstd")
        with refused:
            await log.transact([TxAppend("jobs", "a", delay=2 * HOUR_S)])
        async with log.producer("jobs") as producer:
            await producer.send("a", delay=2 * HOUR_S)
            with refused:
                await producer.flush()
            await producer.send("in time", delay=HOUR_S / 2)
        headers = {"cute-not-before": str(int(time.time() + 2 * HOUR_S) * 1000)}
        for node in cluster:
            body = {"records": [{"value": "a", "headers": headers}]}
            await node.refused("POST", "/v1/streams/jobs/records", "invalid_request", json=body)
        assert [record.value for record in await log.read("jobs@0")] == [b"in time"]


async def test_long_delay_is_accepted_in_a_copy_and_without_deletion(log) -> None:
    hour = {"retention.ms": HOUR_S * 1000}
    await log.create_stream("compacted", hour | {"cleanup.policy": "compact"})
    await log.create_stream("short", hour)
    for stream in "orders", "compacted":
        await log.produce(stream, "a", key="k", delay=2 * HOUR_S)
    await log.produce("short", await log.read("orders"))
    assert len(await log.read("short")) == 1


async def values_of(loop: Any) -> list[bytes]:
    """Run a consumer or a worker to its end."""
    values = []
    async with loop:
        async for item in loop:
            if isinstance(item, Record):
                values.append(item.value)
            else:
                async with item:
                    values.append(item.record.value)
    return values


GROUPS = [
    ("consume", "orders", {}),
    ("consume", "orders@0", {}),
    ("consume", "orders", {"partition": "all"}),
    ("consume_log", "orders", {}),
    ("work", "orders", {}),
    ("work", "orders", {"partition": "all"}),
]


@pytest.mark.parametrize("trimmed", [0, 2])
@pytest.mark.parametrize(("kind", "name", "options"), GROUPS)
async def test_group_that_has_run_on_an_empty_stream_has_a_start(
    log, kind, name, options, trimmed
) -> None:
    def loop(group: str = "billing", **more: str) -> Any:
        return getattr(log, kind)(name, group=group, until_empty=True, **options, **more)

    if trimmed:
        await log.produce("orders", ["old"] * trimmed)
        await log.trim("orders", trimmed)
    assert await values_of(loop()) == await values_of(loop("skipping")) == []
    await log.produce("orders", ["lost", "kept"])
    await log.trim("orders", trimmed + 1)
    with pytest.raises(Gap):
        await values_of(loop())
    assert await values_of(loop("skipping", on_gap="skip")) == [b"kept"]
    assert await values_of(loop("new")) == [b"kept"]


@pytest.mark.parametrize(("kind", "name", "options"), GROUPS[:4])
async def test_consumer_that_fails_at_its_first_record_has_a_start(
    log, kind, name, options
) -> None:
    def loop() -> Any:
        return getattr(log, kind)(name, group="billing", until_empty=True, **options)

    await log.produce("orders", "lost")
    async with loop() as records:
        await anext(records)
    await log.produce("orders", "kept")
    await log.trim("orders", 1)
    with pytest.raises(Gap):
        await values_of(loop())


async def test_stopped_worker_raises_the_gap_that_it_was_told_of(log) -> None:
    await log.produce("orders", ["running", "lost"])
    await log.produce("orders", "later", delay=HOUR_S)

    async def work() -> None:
        async with log.work("orders", group="mailers") as jobs, await anext(jobs):
            jobs.stop()
            await log.trim("orders", 3)

    with pytest.raises(Gap):
        await work()


BATCH = """
import os, sys
from cute_logger import Client
url, until_empty, number = sys.argv[1], sys.argv[2] == "True", int(sys.argv[3])
def handle(job):
    os.kill(os.getpid(), number) if number else jobs.stop()
    while not jobs.is_stopped:
        pass
with Client(url) as log, log.work("orders", group="printers", until_empty=until_empty) as jobs:
    jobs.run(handle)
"""


@pytest.mark.real
@pytest.mark.parametrize(
    ("until_empty", "number", "code"),
    [(True, signal.SIGTERM, 143), (True, signal.SIGINT, 130), (True, 0, 0), (False, 15, 0)],
)
async def test_exit_code_of_an_interrupted_batch(node, log, until_empty, number, code) -> None:
    await log.produce("orders", ["a", "b"])
    arguments = node.config.http_url, str(until_empty), str(int(number))
    program = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", BATCH, *arguments)
    assert await program.wait() == code
    assert await log.committed_offset("printers", "orders") == 1
