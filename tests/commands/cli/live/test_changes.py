"""Changes beside Kafka consumers, at a stale follower, in a terminal, and of immutable streams."""

from __future__ import annotations

import asyncio
import sys
from functools import partial

import pytest
from confluent_kafka import Consumer

from cute_logger.client import AsyncClient, LeaseLost
from cute_logger.commands.admin.trims import OnState, plan_trim_to_time
from cute_logger.commands.cli.stream.views import print_stream
from cute_logger.common.moments import END_MS
from support.command import cute_here
from support.processes import http
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.real
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_running_kafka_consumer_prevents_a_move(node, protocol: str) -> None:
    url = node.config.http_url
    cute = partial(cute_here, "--server", url)
    await cute("stream", "create", "orders", "--partitions", "2")
    await cute("stream", "create", "refunds")
    await cute("produce", "orders@1", "--value", "a")
    settings = {"group.id": "billing", "group.protocol": protocol, "enable.auto.commit": False}
    consumer = Consumer(settings | {"bootstrap.servers": url.removeprefix("http://")})
    commit = partial(cute, "group", "commit", "billing")
    try:
        consumer.subscribe(["orders"])
        await until(lambda: consumer.poll(0) or consumer.assignment(), "the assignment")
        preview = await cute("stream", "trim", "orders", "--before", "latest", "--dry-run")
        assert b"billing has not read 1" in preview.stdout
        refused = await commit("orders", "earliest", "--all")
        assert (refused.code, "1 Kafka member" in refused.stderr) == (1, True)
        assert node.replica.groups.position_count("billing") == 0
        refused = await commit("orders@1", "0")
        assert (refused.code, "would overwrite" in refused.stderr) == (1, True)
        async with AsyncClient([url]) as log:
            with pytest.raises(LeaseLost, match="Kafka member"):
                await log.commit_offset("billing", "orders@0", 0)
        assert node.replica.groups.position_count("billing") == 0
        await commit("refunds", "0")
        for words in (["refunds", "latest"], ["other", "latest", "--all"]):
            await cute("stream", "create", words[0])
            unrelated = await commit(*words)
            assert (unrelated.code, unrelated.stderr) == (0, "")
    finally:
        await asyncio.to_thread(consumer.close)
    await node.until(lambda: not node.replica.groups.info("billing").members)
    assert (await commit("orders@1", "0")).code == 0
    assert (await commit("earliest", "--all")).code == 0


async def test_immutable_stream_is_kept_and_fails_the_command(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        for name in ("a-ledger", "a-log"):
            await log.create_stream(name, {"immutable": name == "a-ledger"})
            await log.produce(name, "x")
        for line in ("trim a-* --before latest", "alter a-* --config retention.ms=1h"):
            done = await cute_here("--server", node.config.http_url, "stream", *line.split(), "-y")
            assert (done.code, "a-ledger was not" in done.stderr) == (1, True)
        found = [
            (each.log_start_offset, each.config["retention.ms"])
            for each in await log.streams("a-*")
        ]
    assert found == [(0, -1), (1, 3_600_000)]


async def test_only_a_terminal_shows_the_defaults(node, capsys, monkeypatch) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        stream = await log.create_stream("s", {"cleanup.policy": "compact"})
    print_stream(stream, as_json=False)
    assert "default" not in capsys.readouterr().out
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_stream(stream, as_json=False)
    (marked,) = (line for line in capsys.readouterr().out.splitlines() if "default" in line)
    assert "compact (default: delete)" in marked


@pytest.mark.real
def test_plan_includes_what_a_follower_has_not_applied(cute_cluster) -> None:
    async def planned_records() -> int:
        async with AsyncClient(cute_cluster.urls, read_from="followers") as stale:
            assert (await stale.stream("s")).high_watermark == 1
            return (await plan_trim_to_time(stale, "s", END_MS, OnState.PROTECT)).records

    writer = cute_cluster.client(read_from="leader")
    writer.produce("s", "a", create=True)
    cute_cluster.hold_back()
    writer.produce("s", "b")
    assert asyncio.run(planned_records()) == 2


@pytest.mark.real
@pytest.mark.parametrize("arguments", ["* --dry-run", "* --yes", "new --dry-run"])
def test_group_removal_sees_what_a_follower_has_not_applied(cute_cluster, arguments: str) -> None:
    writer = cute_cluster.client(read_from="leader")
    writer.produce("s", "a", create=True)
    cute_cluster.hold_back()
    writer.commit_offset("new", "s", 0)
    follower = cute_cluster.url(cute_cluster.followers[0])
    assert asyncio.run(http("GET", f"{follower}/v1/groups?consistency=local"))[1]["groups"] == []

    done = asyncio.run(cute_here("group", "rm", *arguments.split(), "--server", follower))
    assert "group new loses its offset 0 in s, where it has up to 1 unread record" in done.stderr
    assert len(writer.groups()) == ("--dry-run" in arguments)
