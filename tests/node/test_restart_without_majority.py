"""A node that restarts without a majority refuses all reads, says why, and recommends none."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from cute_logger.client import AsyncClient, ClusterUnreachable, NoLeader, NotReady
from support.command import cute_here

from .conftest import Node, serving

pytestmark = pytest.mark.slow

CAUSE = "has no leader: it refuses all reads, even local ones"


@pytest.fixture
async def lonely(cluster: list[Node]) -> AsyncIterator[Node]:
    async with AsyncClient(cluster[0].config.http_url) as log:
        await log.produce("orders", "apples", create=True)
    await asyncio.gather(*(each.stop() for each in cluster))
    async with serving(cluster[0].config) as node:
        await node.recover()
        yield node


async def test_local_read_is_refused_with_the_cause(lonely: Node) -> None:
    path = "/v1/streams/orders/records?consistency=local"
    problem = await lonely.refused("GET", path, "not_ready")
    assert problem["reason"] == "needs_leader"
    assert CAUSE in problem["detail"]


async def test_command_that_asks_for_local_does_not_wait(lonely: Node, caplog) -> None:
    done = await cute_here(
        "read", "orders", "--consistency", "local", CUTE_SERVER=lonely.config.http_url
    )
    assert done.code != 0
    assert CAUSE in done.stderr
    assert "retrying for" not in caplog.text


async def test_program_is_told_the_cause_while_it_waits(lonely: Node, caplog) -> None:
    async with AsyncClient(lonely.config.http_url) as log:
        with pytest.raises(NotReady, match=CAUSE):
            await log.read("orders", consistency="local", timeout=15)
    assert [each for each in caplog.messages if "retrying for" in each and CAUSE in each]


async def test_no_error_recommends_a_local_read(lonely: Node) -> None:
    url = lonely.config.http_url
    async with AsyncClient(url) as log:
        with pytest.raises(ClusterUnreachable) as unanswered:
            await log.read("orders", timeout=2)
        with pytest.raises(NoLeader, match=CAUSE) as refused:
            await log.read("orders", timeout=10)
    done = await cute_here("read", "orders", CUTE_SERVER=url)
    assert CAUSE in done.stderr
    assert "consistency" not in f"{unanswered.value} {refused.value} {done.stderr}"


async def test_local_read_works_at_a_node_that_has_kept_running(cluster: list[Node]) -> None:
    survivor, *others = cluster
    url = survivor.config.http_url
    async with AsyncClient(url) as log:
        await log.produce("orders", "apples", create=True)
    await asyncio.gather(*(each.stop() for each in others))
    assert "--consistency local" in (await cute_here("read", "orders", CUTE_SERVER=url)).stderr
    done = await cute_here("read", "orders", "--consistency", "local", CUTE_SERVER=url)
    assert done.code == 0
    assert b"apples" in done.stdout
