"""A client without `read_from` writes at the leader, and reads at a follower that lags."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

import pytest

from cute_logger.client import AsyncClient, UnknownStream
from cute_logger.client.transport.routing import selection
from cute_logger.node.http import request
from support.waiting import until

from ...node.conftest import DEADLINE_S, Node

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(cluster: list[Node], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    leader, follower = (node.config.http_url for node in cluster[:2])
    monkeypatch.setattr(
        selection, "next_node", lambda _, call, *rest: follower if call.freshness else leader
    )
    monkeypatch.setattr(selection, "confirmed_nodes", lambda *_, **options: [follower])
    async with AsyncClient([leader, follower], timeout=DEADLINE_S) as client:
        await client.produce("s", ["a", "b"], create=True)
        await client.create_stream("gone")
        await client.read("s", consistency="linearizable")
        yield client


@contextmanager
def lagging(cluster: list[Node]) -> Iterator[None]:
    """Hold back what the leader sends to the first follower."""
    transport = cluster[0].replica._peers.outbound[cluster[1].config.id].transport
    held: list[bytes] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "write", lambda data: held.append(bytes(data)))
        yield
    transport.write(b"".join(held))


async def test_every_kind_of_read_sees_administrative_changes(
    log: AsyncClient, cluster: list[Node]
) -> None:
    with lagging(cluster):
        await log.trim("s", 1)
        await log.delete_stream("gone")
        assert len(await log.read("s", after=0)) == 2
        reads = asyncio.gather(
            log.read("s"),
            log.stream("s"),
            log.streams(),
            log.count("*"),
            log.read_log_page("s"),
            log.read("gone"),
            return_exceptions=True,
        )
        await until(lambda: cluster[1].replica._engine._barrier.is_requested)
    records, info, streams, counts, page, error = await reads
    assert len(records) == len(streams) == counts.total == len(page.records) == 1
    assert info.log_start_offset == 1
    assert isinstance(error, UnknownStream)


async def test_local_reads_wait_only_for_own_appends(
    log: AsyncClient, cluster: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "fitter_than", lambda *_: [])
    with lagging(cluster):
        before = log.session_token
        await log.trim("s", 1)
        assert len(await log.read("s", consistency="local")) == 2
        assert log.session_token > before
        await log.produce("s", "c")
        described = asyncio.create_task(log.stream("s", consistency="local"))
        await until(lambda: cluster[1].replica.reads._applied_waiters)
    assert (await described).high_watermark == 3


@pytest.mark.parametrize(
    ("header", "status"), [("999999;999999999", 200), ("1", 400), ("-1;5", 400), ("1;soon", 400)]
)
async def test_node_limits_and_checks_the_preference(
    node: Node, monkeypatch: pytest.MonkeyPatch, header: str, status: int
) -> None:
    monkeypatch.setattr(request, "PREFERRED_MS_MAX", 10)
    async with node.http.get(
        f"{node.config.http_url}/v1/streams", headers={"Cute-Prefer-Index": header}
    ) as response:
        assert response.status == status
