"""The plans and budgets of scans, in decoded batches, checked hits and held bytes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.client import AsyncClient, NoMatch, Record
from cute_logger.replication.api import scan_slots
from cute_logger.replication.streams.search import scan
from cute_logger.storage.batches.batch import Batch
from support.background import until_settled

from .test_where import ROOT

BASE = 1_769_000_000_000
COUNT = 6_000
LOGS = "/v1/streams/logs"


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        lines = [{"level": "INFO", "id": f"t{n}.", "text": "x" * 300} for n in range(COUNT)]
        records = [Record(json.dumps(each), timestamp=BASE + n) for n, each in enumerate(lines)]
        for first in range(0, COUNT, 500):
            await client.produce(
                "logs", records[first : first + 500], create=True, compression="zstd"
            )
        for name in ("level", "id"):
            await client.create_index("logs", name, f"value:/{name}")
        await until_settled(node.replica, "logs")
        yield client


@pytest.fixture
def decoded(log, monkeypatch) -> set[int]:
    """The base offsets of the batches that have been decompressed."""
    offsets, unpack = set(), Batch.unpacked
    monkeypatch.setattr(
        Batch, "unpacked", lambda b, *a: offsets.add(b.base_offset) or unpack(b, *a)
    )
    return offsets


@asynccontextmanager
async def occupied(*queues: scan_slots.ScanSlots) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for queue in queues * scan_slots.SLOTS:
            await stack.enter_async_context(queue.slot())
        yield


async def find_everywhere(log: AsyncClient, offset: int, **options: Any) -> None:
    for order in ("asc", "desc"):
        found = await log.read("logs", order=order, **options)
        found += (await log.query("logs", order=order, **options)).records
        assert [each.offset for each in found] == [offset] * 2
    assert (await log.count("logs", **options)).total == 1


async def test_rare_value_uses_its_index_and_a_common_one_does_not(log, decoded, monkeypatch):
    await find_everywhere(log, 3210, where="id=t3210.")
    assert decoded == {3000}
    monkeypatch.setattr(scan, "is_match", hits := Mock(wraps=scan.is_match))
    await find_everywhere(log, 3210, where="level=INFO", contains="t3210.")
    assert hits.call_count == 0


@pytest.mark.parametrize("items", [[], {"level": "INFO"}])
async def test_index_does_not_prevent_skipping_by_time(log, monkeypatch, items) -> None:
    monkeypatch.setattr("cute_logger.replication.streams.search.time_skip.NEWEST_BYTES", 0)
    monkeypatch.setattr(scan, "is_match", hits := Mock(wraps=scan.is_match))
    found = await log.query("logs", items, where=None if items else "level=INFO", to_time=BASE + 9)
    assert len(found.records) == 9
    assert hits.call_count < COUNT / 2


async def test_waiting_scans_hold_little_and_delay_no_other_request(node, log, decoded) -> None:
    paths = [f"{LOGS}/counts?by=level", f"{LOGS}/records?where=a=1", "/v1/log?contains=no"] * 10
    async with occupied(node.replica.reads.scans, node.replica.reads.short_scans):
        scans = asyncio.gather(*[node.call("GET", path, status=200) for path in paths])
        await node.until(lambda: node.context.in_flight >= len(paths))
        assert node.context.responses.taken < 2 << 20
        assert decoded <= {0}  # only far enough to learn that it is large
        assert len((await node.read("logs", limit=1))["records"]) == 1
        assert len((await log.query("logs", {"id": "t7."})).records) == 1
        await log.produce("logs", "{}", only_if=NoMatch.any({"id": "new"}))
        assert node.context.in_flight >= len(paths)
    await scans


async def test_scans_are_refused_at_half_of_the_budget(node, log) -> None:
    half = node.config.answers_bytes_max // 2
    node.context.scans.take(half)
    for path in (f"{LOGS}/counts", f"{LOGS}/records?contains=x", "/v1/log?contains=x"):
        await node.refused("GET", path, "throttled")
    assert (await node.read("logs"))["records"]
    node.context.scans.give_back(half)


@pytest.mark.parametrize("where", ["a=1", "id=t1000."])
async def test_read_reports_records_trimmed_while_it_waits(node, log, monkeypatch, where) -> None:
    monkeypatch.setattr(scan, "PIECE_BYTES", 1)
    async with occupied(node.replica.reads.scans, node.replica.reads.short_scans):
        path = f"{LOGS}/records?offset=0&where={where}"
        read = asyncio.create_task(node.refused("GET", path, "offset_trimmed"))
        await node.until(lambda: node.context.in_flight)
        await log.trim("logs", 2000)
    await read


async def test_tails_and_index_hits_do_not_wait_for_long_scans(node, log) -> None:
    after = log.session_token
    await log.produce("logs", ['{"a": 1}'] + ["x" * 300] * 999, compression="zstd")
    paths = [f"{LOGS}/counts?by=level", "/v1/log?contains=no"] * scan_slots.TURNS
    async with occupied(node.replica.reads.scans), asyncio.timeout(30):
        scans = asyncio.gather(*[node.call("GET", path, status=200) for path in paths])
        await node.until(node.replica.reads.scans.turns.locked)
        assert len(await log.read("logs", COUNT, where="a=1")) == 1
        assert len(await log.read_log("l*", after, where="a=1")) == 1
        assert not await log.read("logs", COUNT, key="k")
        await find_everywhere(log, 3210, where="id=t3210.")
        assert not scans.done()
    await scans


async def test_dense_index_charges_a_quota_only_for_its_hits(start_node, tmp_path) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text(ROOT)
    node = await start_node(root_token_file=str(root))
    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        lines = [Record('{"a": 1}', "k"), Record("x" * 1000)] * 400
        await log.produce("logs", lines, create=True)
        await log.produce("arrays", json.dumps({"a": [*range(1000)]}), create=True)
        for name, on in ("a", "value:/a"), ("k", "key"):
            await log.create_index("logs", name, on)
        await until_settled(node.replica, "logs")
        token = await log.create_token("t", "read", bytes_per_s=10_000)
    call = partial(node.call, headers={"Authorization": f"Bearer {token}"}, status=200)
    await call("GET", "/v1/streams/arrays/records?where=/a/*=-1")  # its bytes, not its values
    for _ in range(2):
        assert (await call("POST", f"{LOGS}/search", json={"where": "a=1", "limit": 1}))["records"]
        assert (await call("GET", f"{LOGS}/records?where=a=1&key=k&limit=1"))["records"]


async def test_scan_of_dense_hits_begins_at_the_first_one(node, log, monkeypatch) -> None:
    await log.produce("logs", ['{"level": "ERROR"}'] * 500)
    await node.until(lambda: not any(i.lag for i in node.replica.indexes.of_stream("logs")))
    monkeypatch.setattr(scan, "SCAN_BYTES", 1)
    body = {"where": "level=ERROR", "limit": 1}
    page = await node.call("POST", f"{LOGS}/search", json=body, status=200)
    assert [each["offset"] for each in page["records"]] == [COUNT]
