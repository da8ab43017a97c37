"""Every record that a node acknowledges can be indexed and read in every way."""

from __future__ import annotations

import asyncio
import base64
import io
import json
from contextlib import aclosing
from itertools import count
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kafka.record import MemoryRecords

from cute_logger import AsyncClient
from cute_logger.client.protocol import wire
from cute_logger.client.protocol.batches import RecordRow, pack_rows
from cute_logger.common.headers import HEADER_LIST, from_stored, to_mapping, to_pairs, to_stored
from cute_logger.common.moments import NOT_BEFORE
from cute_logger.common.units import MiB
from cute_logger.node.http.handlers import events, reads
from cute_logger.node.requests.reads import log_forms
from cute_logger.node.requests.writes.jobs import STREAM_ID
from cute_logger.replication.api import jobs
from cute_logger.replication.model.types import Append
from cute_logger.storage.batches import kafka_batch as conversion
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX, Batch
from cute_logger.storage.batches.codec import CODEC_ZSTD, compress
from cute_logger.storage.batches.kafka import UNREADABLE
from cute_logger.storage.batches.record import Record, encode_records
from support import awkward
from support.command import cute_here
from support.extent import extent
from support.kafka import kafka, of, one

from .conftest import Node

pytestmark = pytest.mark.slow

JOBS = "/v1/groups/g/streams/{}/jobs"
NESTED_LIST = [("tags", "x"), ("tags", "x"), (HEADER_LIST, '[["tags",null],["tags","x"]]')]
"""Header pairs whose lossy mapping looks like a stored header list."""
ODD_TIMES = [{NOT_BEFORE: each} for each in ("2020-01-31T12:00:00Z", *awkward.ODD_HEADER_VALUES)]
ROWS = st.builds(
    RecordRow,
    st.none() | awkward.keys,
    st.none() | awkward.values,
    (awkward.headers | st.sampled_from(ODD_TIMES)).map(lambda headers: headers or None),
    st.sampled_from([0, 1, 1_700_000_000, 2**40, 2**53 + 1, 2**63 - 1]),
)
FIXED_ROWS = [
    RecordRow(b"k", b"v", headers, 1)
    for headers in (
        *ODD_TIMES,
        *({"tags": "x", HEADER_LIST: text} for text in awkward.ODD_HEADER_LISTS),
        to_stored(to_mapping(NESTED_LIST)),
    )
]


async def append_rows(node: Node, stream: str, rows: list[RecordRow]) -> None:
    """Append a packed batch: like Kafka's, its `cute-not-before` headers are not checked."""
    sent = {
        "data": io.BytesIO(pack_rows(rows).with_stamp()),
        "headers": {"Content-Type": wire.BATCHES},
    }
    await node.call("POST", f"/v1/streams/{stream}/records", status=200, **sent)


async def fetch(node: Node, stream: str) -> dict[str, Any]:
    asked = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1, "bytes_max": MiB}
    async with kafka(node.config.http) as end:
        told = await end.ask("Fetch", 4, **asked, topics=of(stream, offset=0, bytes_max=MiB))
    return one(told["topics"])


def content(record: Any) -> tuple[object, ...]:
    return record.key, record.value, record.timestamp, list(record.header_list)


async def check_every_reader(
    node: Node, log: AsyncClient, name: str, rows: list[RecordRow]
) -> None:
    await node.create(name)
    await append_rows(node, name, rows)
    pairs = [list(to_pairs(from_stored(row.headers or {}))) for row in rows]
    sent = [
        (row.key, row.value, row.timestamp, each) for row, each in zip(rows, pairs, strict=True)
    ]

    def check(records: Any) -> None:
        assert [*map(content, records)] == sent

    check(await log.read(name))
    check([*await log.read(name, order="desc")][::-1])
    check(await log.read_log(name))
    async with aclosing(log.tail(name, 0)) as tail:
        check([await anext(tail) for _ in rows])
    path = f"/v1/streams/{name}/records"
    for url in path, f"/v1/log?streams={name}":
        for kind, decode in (wire.JSON, json.loads), (wire.MSGPACK, msgpack.unpackb):
            async with node.http.get(node.url(url), headers={"Accept": kind}) as response:
                check(map(wire.decode_record, decode(await response.read())["records"]))
    found = await node.call("POST", f"/v1/streams/{name}/search", status=200, json={"any": [[]]})
    check(map(wire.decode_record, found["records"]))
    url = node.url(f"{path}?offset=0")
    async with node.http.get(url, headers={"Accept": "text/event-stream"}) as response:
        events: list[Any] = []
        while len(events) < len(rows):
            line = await response.content.readline()
            assert line
            if line.startswith(b'data: {"offset"'):
                events.append(json.loads(line[5:]))
        check(map(wire.decode_record, events))

    (batch,) = MemoryRecords(bytes((await fetch(node, name))["records"]))
    assert [(each.key, each.value, each.timestamp, each.headers) for each in batch] == [
        (*rest, [(key, text.encode() if isinstance(text, str) else text) for key, text in headers])
        for *rest, headers in sent
    ]

    server = "--server", node.config.http_url
    exported = await cute_here("export", name, *server)
    assert (await cute_here("read", name, "--json", *server)).stdout == exported.stdout
    await node.create(f"{name}-copy")
    imported = await cute_here("import", f"{name}-copy", *server, stdin=exported.stdout)
    assert imported.code == 0, imported.stderr
    check(await log.read(f"{name}-copy"))


async def check_jobs(node: Node, name: str, rows: list[RecordRow]) -> None:
    """Fail every job; each that is due becomes a dead letter, which can be sent again."""
    dead = f"{name}-dead"
    await node.create(dead)
    letters = {"dead_letters": dead, "attempts": 1}
    path = JOBS.format(name)
    for _ in rows:
        taken = await node.call("POST", path, status=200, json={"take": len(rows)} | letters)
        if not taken["jobs"]:
            break
        offsets = [job["record"]["offset"] for job in taken["jobs"]]
        failed = [{"lease": taken["lease"], "offsets": offsets}]
        await node.call("POST", path, status=200, json={"failed": failed} | letters)
    found = [wire.decode_record(each) for each in (await node.read(dead))["records"]]
    assert sorted(int(each.headers["cute-offset"]) for each in found) == [*range(len(rows))]
    for letter in found:
        row = rows[int(letter.headers["cute-offset"])]
        assert (letter.key, letter.value) == (row.key, row.value)
    await node.call("POST", f"/v1/streams/{dead}/resend", status=200, json={"offset": 0})


@pytest.mark.seeded
async def test_every_reader_returns_awkward_records_unchanged(node: Node) -> None:
    loop, numbers = asyncio.get_running_loop(), count()

    async def check(rows: list[RecordRow]) -> None:
        name = f"s{next(numbers)}"
        await check_every_reader(node, log, name, rows)
        await check_jobs(node, name, rows)

    @settings(max_examples=extent(4, 100))
    @given(st.lists(ROWS, min_size=4, max_size=12))
    def run(rows: list[RecordRow]) -> None:
        asyncio.run_coroutine_threadsafe(check(rows), loop).result()

    async with AsyncClient([node.config.http_url]) as log:
        await check(FIXED_ROWS)
        await asyncio.to_thread(run)
    assert not any(node.replica.status.vitals().measures.derived_work_errors.values())


async def test_forged_header_lists_are_indexed_and_served_after_a_restart(node: Node) -> None:
    await node.create("s")
    index = {"kind": "btree", "on": "header:tags[]"}
    await node.call("PUT", "/v1/streams/s/indexes/tag", status=201, json=index)
    sent = [{"tags": "x", HEADER_LIST: text} for text in awkward.ODD_HEADER_LISTS]
    records = [{"value": "v", "headers": headers} for headers in sent]
    await node.call("POST", "/v1/streams/s/records", status=200, json={"records": records})
    for _ in range(2):
        found = await node.call("GET", "/v1/streams/s/search?index=tag&eq=x", status=200)
        assert [record["offset"] for record in found["records"]] == [*range(len(sent))]
        assert (await node.read("s"))["records"][0]["headers"] == sent[0]
        await node.restart()


@pytest.mark.parametrize("kind", ["btree", "bloom"])
async def test_a_condition_sees_a_record_with_an_awkward_other_field(node: Node, kind: str) -> None:
    await node.create("s")
    index = {"kind": kind, "on": "value:/id"}
    await node.call("PUT", "/v1/streams/s/indexes/id", status=201, json=index)
    for number, other in enumerate(awkward.ODD_JSON):
        name = number if number % 2 else 10**400 + number
        value = base64.b64encode(b'{"other": %s, "id": %d}' % (other, name)).decode()
        query = {"any": [[{"index": "id", "eq": name}]]}
        body = {"records": [{"value_b64": value}], "if": {"no_match": query | {"after": -1}}}
        await node.call("POST", "/v1/streams/s/records", status=200, json=body)
        await node.refused("POST", "/v1/streams/s/records", "condition_failed", json=body)
        found = await node.call("POST", "/v1/streams/s/search", status=200, json=query)
        assert [record["offset"] for record in found["records"]] == [number]


async def test_a_record_whose_export_exceeds_16_mib_is_imported(node: Node) -> None:
    server = "--server", node.config.http_url
    for name in "s", "copy":
        await node.create(name, **{"max.message.bytes": 4 * MiB})
    values = [b"x" * 100_000, bytes(4 * MiB - 100)]  # together they exceed the limit of a batch
    for value in values:
        await append_rows(node, "s", [RecordRow(None, value)])
    exported = await cute_here("export", "s", *server)
    imported = await cute_here("import", "copy", *server, stdin=exported.stdout)
    assert imported.code == 0, imported.stderr
    async with AsyncClient([node.config.http_url]) as log:
        assert [each.value for each in await log.read("copy", limit=2)] == values


@pytest.mark.parametrize("size", [MiB - 1_000, BATCH_BYTES_MAX - 150])
async def test_large_dead_letters_in_a_compressed_stream_can_be_read(node: Node, size: int) -> None:
    config = {"max.message.bytes": BATCH_BYTES_MAX, "compression.type": "zstd"}
    for name in "s", "dead":
        await node.create(name, **config)
    number = BATCH_BYTES_MAX // size + (size < MiB)
    for _ in range(number):
        await append_rows(node, "s", [RecordRow(None, b"v", {"h": "x" * size})])
    letters, failed = {"dead_letters": "dead", "attempts": 1}, []
    while node.replica.reads.stream("dead").high_watermark < number:
        body = {"take": number, "failed": failed} | letters
        taken = await node.call("POST", JOBS.format("s"), status=200, json=body)
        assert len(taken["jobs"]) <= 2
        offsets = [job["record"]["offset"] for job in taken["jobs"]]
        failed = [{"lease": taken["lease"], "offsets": offsets}] if offsets else []
    letter = (await node.read("dead", limit=1))["records"][0]
    assert letter["headers"]["cute-offset"] == "0"
    assert (STREAM_ID in letter["headers"]) is (size > MiB), "a notice replaces what does not fit"


async def test_a_stored_batch_that_unpacks_beyond_the_limit_reads_as_placeholders(
    node: Node,
) -> None:
    """0.3.0 stored such batches of dead letters."""
    await node.create("s")
    _, body = compress(CODEC_ZSTD, encode_records([Record(bytes(MiB))] * 17))
    await node.replica.writes.append(Append("s", body, 17, MiB, codec=CODEC_ZSTD), timeout_s=60)
    await node.append("s", "next")
    records = (await node.read("s"))["records"]
    assert [each["headers"] for each in records] == [{UNREADABLE: "too large"}] * 17 + [{}]
    assert (await fetch(node, "s"))["error"] == 0
    async with AsyncClient([node.config.http_url]) as client, aclosing(client.tail("s", 0)) as tail:
        headers = [(await anext(tail)).headers for _ in records]
    assert headers == [each["headers"] for each in records]


@pytest.mark.parametrize(
    ("path", "accept", "owner", "name"),
    [
        ("/v1/streams/s/records?limit=1", "text/event-stream", events, "as_text"),
        ("/v1/streams/s/records?order=desc", "application/json", Batch, "records"),
        ("/v1/log?streams=s", "application/json", Batch, "records"),
        ("/v1/log?streams=s", "application/json", log_forms, "as_text"),
        ("/v1/log?streams=s&limit=1", "text/event-stream", log_forms, "as_text"),
    ],
)
async def test_a_conversion_error_is_counted_in_every_kind_of_read(
    node: Node, monkeypatch: pytest.MonkeyPatch, caplog, path, accept, owner, name
) -> None:
    await node.create("s")
    await node.append("s", "v")
    monkeypatch.setattr(owner, name, Mock(side_effect=OverflowError("odd")))
    async with node.http.get(node.url(path), headers={"Accept": accept}) as response:
        await response.read()
    assert node.replica.measures.derived_work_errors["conversion"] == 1
    assert "format conversion of stream s failed: OverflowError: odd" in caplog.messages


async def test_errors_in_job_dispatch_and_conversion_are_counted_and_logged(
    node: Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def failing(*_: object) -> None:
        raise OverflowError("odd")

    await node.create("s")
    await node.append("s", "v")
    with monkeypatch.context() as patch:
        patch.setattr(jobs, "key_digest", failing)
        patch.setattr(conversion, "_encode_records", failing)
        patch.setattr(reads, "as_text", failing)
        await node.refused("POST", JOBS.format("s"), "outcome_unknown", json={"take": 1})
        await node.refused("GET", "/v1/streams/s/records", "not_ready")
        assert (await fetch(node, "s"))["error"] != 0
    assert "job dispatch of stream s failed: OverflowError: odd" in caplog.messages
    assert "format conversion of stream s failed: OverflowError: odd" in caplog.messages
    async with node.http.get(node.url("/metrics")) as response:
        metrics = await response.text()
    assert 'cute_derived_work_errors_total{work="jobs"} 1.0' in metrics
    assert 'cute_derived_work_errors_total{work="conversion"} 2.0' in metrics
    assert (
        len((await node.call("POST", JOBS.format("s"), status=200, json={"take": 1}))["jobs"]) == 1
    )
