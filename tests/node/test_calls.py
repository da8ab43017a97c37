"""The number of Python calls for one small append or read, which is less noisy than its time."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from types import FrameType
from typing import Any

import pytest

from cute_logger.client.protocol.batches import pack_rows
from cute_logger.client.protocol.frames import AppendHead, append_frame, packed_head
from cute_logger.common.frames import FRAME, RECEIPT
from cute_logger.node.frames.codec import FrameReader
from cute_logger.node.requests.queries import ReadQuery
from cute_logger.node.requests.reads import pages
from cute_logger.replication.model.types import Append
from cute_logger.replication.runtime import clock, runtime
from cute_logger.storage.batches.record import Record, encode_records
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

ALONE_MAX = 230
TOGETHER_MAX = 40
"""Call limit on a single node, including its engine's iterations but not calls within asyncio."""
RECORDS_PATH = "/v1/streams/orders/records"
BY_HTTP_MAX = [
    (RECORDS_PATH, 1, 95),
    (RECORDS_PATH, 50, 122),
    ("/v1/streams/orders/keys/k?consistency=local", 1, 84),
]
"""Tuples of path, concurrent requests and call limit. The limit covers `node/` and aiohttp, or all
layers if there are many requests."""
READ_MAX = {1: 185, 10: 232}
"""Call limit of a read in all layers but asyncio, by its number of records."""
FOR_A_BATCH_MAX = 13
"""Maximum number of calls to read one batch."""
RECORDS = 200
OURS = ("cute_logger", "pysyncobj")


class Calls:
    """A context manager that counts the calls of code in the given paths."""

    def __init__(self, *places: str) -> None:
        self.count = 0
        self._places = places

    def __enter__(self) -> Calls:
        sys.setprofile(self._look)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def _look(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call" and any(place in frame.f_code.co_filename for place in self._places):
            self.count += 1


@pytest.fixture(autouse=True)
async def _stopped_clocks(node) -> AsyncIterator[None]:
    """Stop the node's timers, or a count would include more periodic work on a slower machine."""
    now = clock.now()
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(clock, "now", lambda: now)
        patches.setattr(asyncio.get_running_loop(), "time", lambda: now)
        yield


@pytest.mark.parametrize(("together", "calls_max"), [(1, ALONE_MAX), (100, TOGETHER_MAX)])
async def test_an_append_takes_few_calls(node, monkeypatch, together, calls_max) -> None:
    # Any disk counts as fast: a flush that the loop does not wait for takes a further iteration.
    monkeypatch.setattr(runtime, "QUICK_S", DEADLINE_S)
    await node.create("orders")
    counts = [
        await _count(node, range(first, first + together)) / together
        for first in range(0, 20 * together, together)
    ]
    assert min(counts) <= calls_max, counts


async def _count(node: Any, sequences: range) -> int:
    """Append a record for each sequence concurrently; count the calls until all have a receipt."""
    reader = FrameReader(1 << 20)
    for sequence in sequences:
        batch = pack_rows([b"x" * 1000]).with_stamp((1, 0, sequence))
        reader.feed(append_frame(1, packed_head(AppendHead("orders", 10_000)), batch))
    frames, responses = list(iter(reader.next, None)), asyncio.Queue[bytes]()
    with Calls(*OURS) as calls:
        for frame in frames:
            node.server.appends.begin(frame, responses.put_nowait)
        kinds = {FRAME.unpack_from(await responses.get())[2] for _ in frames}
    assert kinds == {RECEIPT}
    return calls.count


@pytest.mark.parametrize(("path", "together", "calls_max"), BY_HTTP_MAX)
async def test_a_request_by_http_takes_few_calls(node, path, together, calls_max) -> None:
    await node.create("orders")
    await node.call("POST", RECORDS_PATH, status=200, json={"records": [{"key": "k", "value": ""}]})
    body = json.dumps({"records": [{"value": "x" * 1000}]}) if path == RECORDS_PATH else ""
    head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}"
    request = f"{head}\r\nContent-Type: application/json\r\n\r\n{body}".encode()
    ends = [await asyncio.open_connection(*node.config.http) for _ in range(together)]
    places = (*OURS, "aiohttp") if together > 1 else ("cute_logger/node/", "aiohttp")
    counts = []
    for _ in range(10):
        with Calls(*places) as calls:
            for _, writer in ends:
                writer.write(request)
            responses = [await reader.read(1 << 16) for reader, _ in ends]
        assert all(each.startswith(b"HTTP/1.1 200") for each in responses)
        counts.append(calls.count / together)
    for _, writer in ends:
        writer.close()
    assert min(counts) <= calls_max, min(counts)


@pytest.mark.parametrize(("limit", "calls_max"), READ_MAX.items())
async def test_a_small_read_takes_few_calls(node, limit, calls_max) -> None:
    """Fifty connections read other offsets each, so they share no page and no parsed query."""
    await node.create("orders")
    append = Append("orders", encode_records([Record(b"x" * 200)]), 1, 200)
    await asyncio.gather(
        *(node.replica.writes.append(append, timeout_s=DEADLINE_S) for _ in range(RECORDS))
    )
    ends, counts = [await asyncio.open_connection(*node.config.http) for _ in range(50)], []
    for attempt in range(10):
        with Calls(*OURS, "aiohttp", "urllib") as calls:
            for offset, (_, writer) in enumerate(ends):
                query = (
                    f"offset={offset}&limit={limit}&max_bytes={10**6 + attempt}&consistency=local"
                )
                writer.write(f"GET {RECORDS_PATH}?{query} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            responses = [await reader.read(1 << 16) for reader, _ in ends]
        assert all(each.count(b'"offset"') == limit for each in responses)
        counts.append(calls.count / len(ends))
    for _, writer in ends:
        writer.close()
    assert min(counts) <= calls_max, min(counts)


async def test_a_read_of_many_small_batches_takes_few_calls(
    node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each record that was appended separately is its own batch."""
    # A read lets others in once a millisecond: the slower the machine, the more calls that makes.
    monkeypatch.setattr(pages, "perf_counter", lambda: 0.0)
    await node.create("orders")
    for _ in range(RECORDS):
        append = Append("orders", encode_records([Record(b"x" * 100)]), 1, 100)
        await node.replica.writes.append(append, timeout_s=DEADLINE_S)
    info, query = node.replica.reads.stream("orders"), ReadQuery()
    counts = []
    for _ in range(10):  # a node does other things meanwhile
        with Calls("cute_logger/") as calls:
            page = await pages.read_page(node.context, info, query, 0, bytes_max=1 << 20)
        node.context.responses.give_back(page.held_bytes)
        assert len(page.records) == RECORDS
        counts.append(calls.count)
    assert min(counts) / RECORDS <= FOR_A_BATCH_MAX, min(counts)
