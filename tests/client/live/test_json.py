"""The Python client's `json=` and batches, against a real node."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import pydantic
import pytest

from cute_logger import AsyncClient, Client, Record, TxAppend


@dataclass
class Order:
    count: int


class UpstreamField(pydantic.BaseModel):
    apples: str = "7"


class Frame:
    """Iterates over its column names, like a pandas DataFrame."""

    columns = ("apples",)

    def __iter__(self) -> Any:
        return iter(self.columns)


async def test_every_append_takes_json(node: Any) -> None:
    def append_blocking() -> None:
        with Client(node.config.http_url) as log:
            log.produce("s", json=Order(7))
            with log.producer("s") as producer:
                producer.send(json=Order(8))
                producer.send_many(json=[Order(9)])

    async with AsyncClient(node.config.http_url) as log:
        await log.produce("s", json=Order(0), key="k", headers={"h": "x"}, create=True)
        await log.produce("s", deque([Record.with_json(Order(1), "k"), '{"count": 2}']))
        async with log.producer("s") as producer:
            await producer.send(json={"count": 3})
            await producer.send_many(json=(Order(count) for count in (4, 5)))
        await log.transact([TxAppend("s", json=Order(6))])
        await asyncio.to_thread(append_blocking)
        records = await log.read("s")
    assert [record.json(Order) for record in records] == [*map(Order, range(10))]
    assert (records[0].key, records[0].headers, records[1].key) == (b"k", {"h": "x"}, b"k")


async def test_json_none_is_no_tombstone_and_a_json_list_is_one_record(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await log.produce("s", json=None, key="k", create=True)
        await log.produce("s", None, key="k")
        await log.produce("s", json=["a", "b"])
        assert [record.value for record in await log.read("s")] == [b"null", None, b'["a","b"]']


async def test_job_with_invalid_json_becomes_a_dead_letter(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("dead")
        await log.create_stream("results")
        await log.produce("s", ["{", Record.with_json(Order(2))], create=True)
        async with log.work("s", group="g", attempts=1, dead_letters="dead") as jobs:
            async for job in jobs:
                with job:
                    await jobs.transact(job, [TxAppend("results", json=job.json(Order).count)])
                    jobs.stop()
        [result], [letter] = await log.read("results"), await log.read("dead", wait_ms=30_000)
    assert result.json() == 2
    assert "record at offset 0: invalid JSON for Order" in str(letter.headers)


async def test_mapping_as_a_batch_is_refused_and_nothing_is_written(node: Any) -> None:
    stock = {"apples": "7"}
    async with AsyncClient(node.config.http_url) as log, log.producer("s") as producer:
        await log.create_stream("s")
        for single in (stock, {}, MappingProxyType(stock), UpstreamField(), Frame(), Order(1)):
            with pytest.raises(TypeError, match="values: expected an iterable of values"):
                await producer.send_many(single)
            with pytest.raises(TypeError, match="json: expected an iterable of values"):
                await producer.send_many(json=single)
            with pytest.raises(TypeError, match="use json="):
                await log.produce("s", single)
            with pytest.raises(TypeError, match="use json="):
                await log.transact([TxAppend("s", single)])
        await producer.flush()
        assert await log.read("s") == []


async def test_append_needs_exactly_one_of_value_and_json(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log, log.producer("s") as producer:
        for value in (b"a", None, ["a"], Record(b"a")):
            for call in (log.produce("s", value, json=None), producer.send(value, json=1)):
                with pytest.raises(TypeError, match="expected a value or json=, got both"):
                    await call
        for call in (log.produce("s", key="k"), producer.send(key="k"), producer.send_many()):
            with pytest.raises(TypeError, match="or json=, got neither"):
                await call
