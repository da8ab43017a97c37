"""The rest of a throttled request is skipped exactly, and its connection stays usable."""

from __future__ import annotations

import asyncio
import random
import re
import ssl
from operator import length_hint

import pytest

from cute_logger.node.http import connection
from cute_logger.node.requests.admission.time_slices import CpuShare
from support import door
from support.certificates import certified, settings_of
from support.waiting import DEADLINE_S
from support.write_routes import encode, post

from ...conftest import node_config, serving

pytestmark = [pytest.mark.real, pytest.mark.slow]

DELETE = b"DELETE /v1/streams/bulk HTTP/1.1\r\nHost: localhost\r\n\r\n"
RECORDS = "/v1/streams/bulk/records"


@pytest.fixture(params=["plain", "TLS"])
async def full(request, tmp_path):
    """A node that has room only for small bodies, and a client's reader and writer."""
    certs, tls = tmp_path / "certs", None
    if request.param == "TLS":
        certified(certs, "n1")
        tls = ssl.create_default_context(cafile=certs / "ca.pem")
    config = node_config(tmp_path, **(settings_of(certs, "n1") if tls else {}))
    async with serving(config) as node, asyncio.timeout(DEADLINE_S):
        await node.recover()
        await node.until(lambda: node.replica.status.ready)
        await node.replica.writes.create_stream("bulk", {}, timeout_s=DEADLINE_S)
        node.context.bodies.take(taken := node.context.bodies.bytes_max - 2_000)
        reader, writer = await asyncio.open_connection(*config.http, ssl=tls)
        yield node, reader, writer
        writer.transport.abort()
        await node.until(lambda: not node.context.connections.count)
        node.context.bodies.give_back(taken)


async def read_status(reader) -> int:
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1]))
    return int(head.split()[1])


async def read_kind(reader) -> int:
    return (await reader.readexactly(int.from_bytes(await reader.readexactly(4), "little")))[4]


async def write_in_pieces(writer, data: bytes) -> None:
    cuts = sorted(random.sample(range(len(data)), random.randrange(4)))
    for start, end in zip([0, *cuts], [*cuts, None], strict=True):
        writer.write(data[start:end])
        await asyncio.sleep(0.001)


async def test_no_byte_of_a_throttled_body_is_taken_for_a_request(full) -> None:
    _, reader, writer = full
    for count in (1_000, 1_250, 1_300, 2_500, 30_000, *random.sample(range(1_000, 9_000), 10)):
        refused = post(RECORDS, DELETE * count, "text/plain").data
        await write_in_pieces(writer, 2 * refused + encode("json", "bulk", ["small"]).data)
        assert [await read_status(reader) for _ in range(3)] == [429, 429, 200]


async def test_each_throttled_frame_gets_its_response(full) -> None:
    node, reader, writer = full
    writer.write(door.PREAMBLE)
    await read_kind(reader)
    for size in (1_500_000, *random.sample(range(300_000, 900_000), 5)):
        await write_in_pieces(writer, 2 * encode("frames", "bulk", ["x" * size]).data)
        assert [await read_kind(reader) for _ in range(2)] == [door.PROBLEM] * 2
    node.context.bodies.bytes_max *= 2
    writer.write(encode("frames", "bulk", ["small"]).data)
    assert await read_kind(reader) == door.RECEIPT


@pytest.mark.parametrize("closes", [False, True])
async def test_connection_ends_if_the_rest_does_not_arrive(full, monkeypatch, closes) -> None:
    node, reader, writer = full
    monkeypatch.setattr(connection, "BODY_TIMEOUT_S", 3600 if closes else 0.05)
    writer.write(post(RECORDS, bytes(500_000)).data[:200_000])
    assert await read_status(reader) == 429
    if closes:
        writer.close()
    await node.until(lambda: not node.context.connections.count)


async def test_only_a_retry_uses_the_shares_of_throttled_senders(full) -> None:
    node, reader, writer = full
    shares = node.context.time_slices.retry_shares = iter([CpuShare()] * 10)
    large, small = (encode("json", "bulk", ["x" * size]).data for size in (5_000, 1))
    other = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
    for request, status, is_retry in [
        (large, 429, False),
        (other, 200, False),
        (large, 429, False),
        (large, 429, True),
        (small, 200, True),
        (small, 200, False),
    ]:
        before = length_hint(shares)
        writer.write(request)
        assert (await read_status(reader), before - length_hint(shares)) == (status, is_retry)
