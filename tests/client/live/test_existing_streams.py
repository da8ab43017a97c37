"""`create_stream` for a stream that exists with other settings or partitions."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from cute_logger import AsyncClient, Client, InvalidRequest, StreamExists
from cute_logger.client.transport.caller import ClusterCaller
from support.command import cute_here

COMPACT = {"cleanup.policy": "compact"}


@pytest.mark.parametrize(
    ("asked", "difference"),
    [
        ({}, "cleanup.policy is compact, not delete"),
        ({"config": COMPACT, "partitions": 2}, "clicks has 3 partitions, not 2"),
        ({"config": COMPACT, "partitions": 4}, "clicks has 3 partitions, not 4"),
    ],
)
async def test_other_stream_is_refused_with_the_cure_or_returned_with_a_warning(
    cluster, caplog: pytest.LogCaptureFixture, asked: dict, difference: str
) -> None:
    leader, follower, _ = cluster
    await leader.until(lambda: leader.replica._engine.machine.feature_level >= 6)
    async with AsyncClient(leader.config.http_url) as operator:
        created = await operator.create_stream("clicks", COMPACT, partitions=3, exist_ok=True)
        assert await operator.create_stream("clicks", COMPACT, exist_ok=True) == created
    assert "existing stream" not in caplog.text

    async with AsyncClient(follower.config.http_url) as log:
        with pytest.raises(StreamExists, match=f"{difference}.*exist_ok=True"):
            await log.create_stream("clicks", **asked)
        assert await log.create_stream("clicks", **asked, exist_ok=True) == created

    def start() -> object:
        with Client(follower.config.http_url) as blocking:
            return blocking.create_stream("clicks", **asked, exist_ok=True)

    assert await asyncio.to_thread(start) == created
    warnings = [each for each in caplog.records if difference in each.getMessage()]
    assert [each.levelname for each in warnings] == ["WARNING"] * 2


async def test_stream_that_is_deleted_after_the_refusal_is_created(node) -> None:
    await node.create("clicks", **COMPACT)
    call = ClusterCaller.call

    async def delete_after_refusal(*args):
        try:
            return await call(*args)
        except StreamExists:
            await node.call("DELETE", "/v1/streams/clicks", status=204)
            raise

    async with AsyncClient(node.config.http_url) as log:
        with mock.patch.object(ClusterCaller, "call", delete_after_refusal):
            stream = await log.create_stream("clicks", exist_ok=True)
    assert stream.config["cleanup.policy"] == "delete"


async def test_invalid_settings_are_refused_also_for_an_existing_stream(node) -> None:
    await node.create("clicks")
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(InvalidRequest, match="retention"):
            await log.create_stream("clicks", {"retention": 1}, exist_ok=True)


async def test_command_names_its_own_cure(node) -> None:
    await node.create("clicks", **COMPACT)
    done = await cute_here("stream", "create", "clicks", CUTE_SERVER=node.config.http_url)
    assert done.code == 1
    assert "--update" in done.stderr
    assert "exist_ok" not in done.stderr
