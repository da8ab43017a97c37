"""Errors that name their likely cause."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient, ClusterUnreachable, InvalidRequest
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here


@pytest.mark.real
@pytest.mark.beyond_sample
async def test_unknown_ca_names_the_argument(tmp_path) -> None:
    async with (
        ProcessCluster.running(tmp_path, count=1, tls=True) as cluster,
        AsyncClient(cluster.urls, timeout=3) as log,
    ):
        with pytest.raises(ClusterUnreachable, match="pass the nodes' CA as ca="):
            await log.streams()


@pytest.mark.beyond_sample
async def test_linearizable_read_that_times_out_names_the_leader(cluster) -> None:
    *others, survivor = cluster
    async with AsyncClient(survivor.config.http_url) as log:
        await log.create_stream("orders")
        await log.read("orders")
        await asyncio.gather(*(each.stop() for each in others))
        with pytest.raises(ClusterUnreachable, match="the cluster may have no leader"):
            await log.read("orders", consistency="linearizable", timeout=2)


async def test_missing_system_stream_is_not_offered_for_creation(node) -> None:
    done = await cute_here("read", "_recoveries", "--server", node.config.http_url)
    assert (done.code, "stream create" in done.stderr) == (1, False)


@pytest.mark.parametrize("key", [None, "k"])
async def test_too_many_records_name_the_producer(node, key: str | None) -> None:
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(InvalidRequest, match=r"10000 records, got 10001.*producer\(\)"):
            await log.produce("orders", ["a"] * 10_001, idempotency_key=key, create=True)


async def test_generator_of_records_is_told_to_be_a_list(node) -> None:
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(TypeError, match=r"got generator; pass a list$"):
            await log.produce("orders", (each for each in "ab"))
