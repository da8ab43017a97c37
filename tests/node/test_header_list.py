"""Headers that are binary, null or repeated, as Kafka clients send them."""

from __future__ import annotations

import json
from contextlib import suppress

import msgspec
import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.storage.batches.kafka_batch import kafka_parts
from support.command import cute_here
from support.kafka_batches import kafka_batch

from .kafka.test_appends_as_records import append

pytestmark = pytest.mark.slow

PAIRS = [("id", b"\xff\xfe"), ("hop", "a"), ("hop", "b"), ("none", None)]
IN_JSON = [["id", {"b64": "//4="}], ["hop", "a"], ["hop", "b"], ["none", None]]
SHOWN = {"id": "\\xff\\xfe", "hop": "b", "none": ""}
FROM_KAFKA = kafka_batch(
    [(5, b"k", b"v", [("id", b"\xff\xfe"), ("hop", b"a"), ("hop", b"b"), ("none", None)])]
)


@pytest.fixture
async def orders(node):
    await node.create("orders")
    await append(node, FROM_KAFKA)
    return node


async def test_http_returns_the_full_header_list(orders) -> None:
    (record,) = (await orders.read("orders"))["records"]
    assert (record["headers"], record["header_list"]) == (SHOWN, IN_JSON)
    url, in_msgpack = orders.url("/v1/streams/orders/records"), {"Accept": "application/msgpack"}
    async with orders.http.get(url, headers=in_msgpack) as answer:
        page = msgspec.msgpack.decode(await answer.read())
    assert page["records"][0]["header_list"] == [list(pair) for pair in PAIRS]


async def test_http_accepts_the_header_list_it_returns(orders) -> None:
    (record,) = (await orders.read("orders"))["records"]
    del record["offset"]
    path, in_msgpack = "/v1/streams/orders/records", {"Content-Type": "application/msgpack"}
    only_list = {name: member for name, member in record.items() if name != "headers"}
    await orders.call("POST", path, status=200, json={"records": [record, only_list]})
    raw = record | {"header_list": PAIRS}
    body = msgspec.msgpack.encode({"records": [raw]})
    await orders.call("POST", path, status=200, data=body, headers=in_msgpack)
    assert [
        {name: member for name, member in each.items() if name != "offset"}
        for each in (await orders.read("orders"))["records"]
    ] == [record] * 4
    for wrong, field in (
        ({"headers": {"hop": "c"}}, "records[0].header_list"),
        ({"header_list": [["id", {"b64": "?"}]]}, "records[0].header_list"),
        ({"header_list": [["id"]]}, "records[0].header_list[0]"),
    ):
        problem = await orders.call("POST", path, status=400, json={"records": [record | wrong]})
        assert problem["field"] == field


async def test_python_reads_copies_and_sends_them(orders) -> None:
    await orders.create("copy")
    async with AsyncClient([orders.config.http_url]) as log:
        (one,) = await log.read("orders")
        (stored,) = await log.read("orders", limit=1000)
        assert one == stored
        assert one.headers == SHOWN
        copies = [one, Record(b"v", b"k", one.headers), Record(b"v", b"k", header_list=PAIRS)]
        await log.produce("copy", copies)
        await log.transact([TxAppend("copy", one)])
        async with log.producer("copy") as producer:
            await producer.send(stored)
        records = [record async for record in log.read_iter("copy")]
        assert [record.header_list for record in records] == [PAIRS] * 5
        assert [record.headers for record in records] == [SHOWN] * 5


async def test_copied_record_uses_its_modified_headers(orders) -> None:
    async with AsyncClient([orders.config.http_url]) as log:
        (record,) = await log.read("orders")
        headers = {name: text for name, text in record.headers.items() if name != "id"}
        await log.produce("orders", msgspec.structs.replace(record, headers=headers))
        assert (await log.read("orders", -1))[0].header_list == [("hop", "b"), ("none", "")]
        with pytest.raises(ValueError, match="header_list"):
            await log.produce("orders", Record(b"v", headers={"a": "1"}, header_list=PAIRS))


async def test_json_lines_carry_the_header_list(orders) -> None:
    await orders.create("copy")
    url = orders.config.http_url
    lines = (await cute_here("export", "orders", "--server", url)).stdout
    assert json.loads(lines)["header_list"] == IN_JSON
    done = await cute_here("import", "copy", "--server", url, stdin=lines)
    assert done.code == 0, done.stderr
    assert (await cute_here("export", "copy", "--server", url)).stdout == lines


async def test_dead_letters_and_kafka_clients_get_the_header_list(orders) -> None:
    await orders.create("dead")
    async with AsyncClient([orders.config.http_url]) as log:
        async with log.work("orders", group="g", attempts=1, dead_letters="dead") as jobs:
            async for job in jobs:
                with suppress(ZeroDivisionError):
                    async with job:
                        assert job.record.header_list == PAIRS
                        raise ZeroDivisionError
                break
        page = await log.read_page("dead", 0, wait_ms=10_000)
        again = await log.resend("dead", 0)
        assert (await log.read("orders", again.first_offset))[0].header_list == PAIRS
    kept = [pair for pair in page.records[0].header_list if not pair[0].startswith("cute-")]
    assert kept == PAIRS
    result = await orders.replica.reads.read("dead", 0, bytes_max=1)
    raw = b"".join(kafka_parts(result.batches[0]))
    assert b"cute-header-list" not in raw
    assert b"\x04id\x04\xff\xfe\x06hop\x02a\x06hop\x02b\x08none\x01" in raw
