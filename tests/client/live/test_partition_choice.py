"""Calls that use one partition of a topic: which one, and the warning about the others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from confluent_kafka import Producer

from cute_logger.client import AsyncClient, Client, TxAppend, UnknownStream
from cute_logger.client.partitions import _silenced_streams

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    _silenced_streams.clear()
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders", partitions=6)
        yield log


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if "uses only the first" in line]


async def test_crc32_agrees_with_librdkafka(node, log) -> None:
    producer = Producer({"bootstrap.servers": node.config.http_url.removeprefix("http://")})
    for number in range(40):
        producer.produce("orders", b"x", f"{'é' * number}{number}")
    assert await asyncio.to_thread(producer.flush, 120) == 0
    records = await log.read_log("orders")
    assert len(records) == 40
    for record in records:
        assert await log.partition("orders", record.key, partitioner="crc32") == record.stream
    assert await log.partition("orders", "", partitioner="crc32") == "orders"
    with pytest.raises(ValueError, match="partitioner"):
        await log.partition("orders", "k", partitioner="md5")


async def test_each_group_is_warned_once_even_after_a_choice_by_key(log, caplog) -> None:
    await log.partition("orders", "k")
    for partition in "all", None, None:
        for call, group in (log.consume, "a"), (log.work, "b"):
            async with call("orders", group=group, until_empty=True, partition=partition) as items:
                assert await anext(items, None) is None
    consumer, worker = warnings(caplog)
    assert 'for group a, consume with partition="all"' in consumer
    assert 'for group b, work and wait_for_jobs with partition="all"' in worker


@pytest.mark.parametrize("until_empty", [False, True])
async def test_consumer_of_a_grown_topic_is_warned_once(node, log, caplog, until_empty) -> None:
    await log.produce("mails", b"x", create=True)
    async with log.consume("mails", group="a", until_empty=until_empty) as mails:
        await node.replica.writes.add_partitions("mails", 2, timeout_s=60)
        await anext(mails)
        (line,) = warnings(caplog)
    assert 'for group a, consume with partition="all"' in line
    assert warnings(caplog) == [line]


async def test_warning_names_the_call_for_all_partitions(log, caplog) -> None:
    for call, advice in (
        (lambda: log.produce("orders", b"x", key="k"), "log.partition"),
        (lambda: log.produce("orders", b"x", idempotency_key="framed"), "log.partition"),
        (lambda: log.read("orders"), "read_log"),
        (lambda: log.get("orders", "k"), 'get with partition="all"'),
        (lambda: log.transact([TxAppend("orders", b"x")]), "log.partition"),
    ):
        _silenced_streams.clear()
        caplog.clear()
        await call()
        (line,) = warnings(caplog)
        assert advice in line


async def test_check_for_trimmed_records_does_not_switch_the_warning_off(log, caplog) -> None:
    await log.produce("orders", [b"a", b"b"])
    await log.trim("orders", 1)
    await log.read_log("orders", timestamp="-1h")
    _silenced_streams.clear()
    caplog.clear()
    await log.read("orders", 1)
    assert len(warnings(caplog)) == 1


async def test_get_takes_the_number_of_a_partition(node, log) -> None:
    for name in "orders", "orders@4":
        await log.produce(name, name, key="k")
    _silenced_streams.clear()

    def get(number: int) -> tuple[str, bytes]:
        with Client(node.config.http_url) as client:
            client.read("orders@1")
            record = client.get("orders", "k", partition=number)
        return record.stream, record.value

    assert await asyncio.to_thread(get, 0) == ("orders", b"orders")
    assert await asyncio.to_thread(get, 4) == ("orders@4", b"orders@4")
    assert not _silenced_streams
    with pytest.raises(UnknownStream, match="orders@6"):
        await log.get("orders", "k", partition=6)
