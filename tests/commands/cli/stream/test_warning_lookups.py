"""The lookups for a warning must not use up the token's quota, or hold up the change."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.admin import calls, losses
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here

pytestmark = [pytest.mark.real, pytest.mark.slow]


async def test_plain_forms_fit_a_byte_quota_beside_many_positions(tmp_path: Path) -> None:
    """Each full listing here is the quota of about a minute, which is beyond a client's timeout."""
    async with (
        ProcessCluster.running(tmp_path, count=1, root_token="the-root-token") as node,
        AsyncClient(node.urls, token="the-root-token") as log,
    ):
        wide = await log.create_stream("w" * 200, partitions=600)
        await log.produce("s", [*"abcd"], create=True)
        await log.commit_offset("slow", "s", 0)
        await calls.map_concurrently(lambda name: log.commit_offset("g", name, 0), wide.partitions)
        await calls.map_concurrently(lambda n: log.commit_offset(f"{n:0200}", "s", 4), range(600))
        await log.create_stream("many", partitions=600)
        await log.produce(wide.name, [*"abc"])
        for name, line, warning in (
            ("commit", "group commit g s 4", ""),
            ("trim", "stream trim s --before 1", "slow has not read 1"),
            ("alter", "stream alter s --config retention.records=1", "slow has not read 2"),
            ("harmless", f"stream alter {wide.name} --config segment.ms=1h", ""),
            ("wide", f"group commit g {wide.name}@0 2", "g skips 2 unread records"),
            ("first", f"group commit h {wide.name}@0 2", "created the new group"),
            ("group", "group rm g", "could not check more than the 10 positions"),
            ("rm", "stream rm s", "slow has not read"),
            ("many", "stream rm many", "could not check a stream with more than 10 partitions"),
        ):
            token = await log.create_token(name, "admin", bytes_per_s=4096)
            done = await cute_here(*line.split(), "--server", *node.urls, CUTE_TOKEN=token)
            assert done.code == 0, done.stderr
            assert warning in done.stderr if warning else not done.stderr, done.stderr


async def test_check_of_the_quota_fits_it_beside_many_tokens(tmp_path: Path) -> None:
    """The listing of all tokens here is the quota of more than a minute."""
    (tmp_path / "root").touch(0o600)
    (tmp_path / "root").write_text("the-root-token")
    node = ProcessCluster(tmp_path, 1, ("--root-token-file", str(tmp_path / "root")))
    node.variables["CUTE_TOKEN"] = "the-root-token"
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls, token="the-root-token") as log:
            patterns = [f"{number:0200}" for number in range(100)]
            for number in range(15):
                await log.create_token(f"reader-{number}", "read", streams=patterns, groups=["*"])
            await log.produce("s", "a", create=True)
            await log.commit_offset("g", "s", 0)
            admin = await log.create_token("operator", "admin", bytes_per_s=3500)
            reader = await log.create_token("reports", "read")

            async def run(line: str, token: str) -> str:
                done = await cute_here(*line.split(), "--server", *node.urls, CUTE_TOKEN=token)
                assert done.code == 0, done.stderr
                return done.stderr

            assert "hidden from this token" in await run("group rm g --dry-run", reader)
            assert "could not check" not in await run("group rm g --dry-run", admin)
            assert "group g loses its offset 0" in await run("group rm g", admin)
            assert await log.groups() == []
            assert "for open dead letters" in await run("stream rm s", admin)
    finally:
        node.stop()


async def test_command_says_that_its_token_may_hide_positions(tmp_path: Path) -> None:
    async with (
        ProcessCluster.running(tmp_path, count=1, root_token="the-root-token") as node,
        AsyncClient(node.urls, token="the-root-token") as log,
    ):
        await log.produce("s", [*"ab"], create=True)
        await log.commit_offset("billing", "s", 0)
        admin = await log.create_token("operator", "admin")
        restricted = await log.create_token("reports", "read", groups=["reports"])
        for line in (
            "stream trim s --before latest",
            "stream alter s --config retention.records=1",
            "stream rm s",
            "group rm *",
        ):
            words = [*line.split(), "--dry-run", "--server", *node.urls]
            for token in (admin, restricted):
                done = await cute_here(*words, CUTE_TOKEN=token)
                assert done.code == 0, done.stderr
                assert ("group billing" in done.stderr) == (token == admin), line
                assert ("hidden from this token" in done.stderr) == (token == restricted), line

        await log.produce("hidden", "a", create=True)
        await log.commit_offset("billing", "hidden", 1)
        writer = await log.create_token("shop", "write", streams=["s"], groups=["*"])
        for token, line, is_warned, hidden_offset in (
            (writer, "earliest --dry-run", True, 1),
            (writer, "earliest", True, 1),
            (writer, "s earliest", False, 1),
            (admin, "earliest", False, 0),
        ):
            words = ["group", "commit", "billing", *line.split(), "--all", "--server", *node.urls]
            done = await cute_here(*words, CUTE_TOKEN=token)
            assert (done.code, "hidden from this token" in done.stderr) == (0, is_warned), line
            assert await log.committed_offset("billing", "hidden") == hidden_offset


@pytest.mark.parametrize("line", ["trim s --before 1", "alter s --config retention.records=1"])
async def test_unfinished_lookup_is_reported(client, shell, monkeypatch, line: str) -> None:
    await client.produce("s", [*"ab"], create=True)
    with monkeypatch.context() as patch:
        patch.setattr(calls, "ADVISORY_S", 0.1)
        patch.setattr(AsyncClient, "_list_groups", lambda *_: asyncio.Event().wait())
        done = await shell(f"stream {line}")
    assert (done.code, "could not check" in done.stderr) == (0, True)


async def test_commit_under_a_lease_has_no_lookup(client, shell, monkeypatch) -> None:
    await client.produce("s", "a", create=True)
    lease = await client.lease("g", "s")
    monkeypatch.setattr(calls, "ADVISORY_S", 0)
    done = await shell(f"group commit g s 1 --lease {lease.number}")
    await client.release_lease(lease)
    assert (done.code, done.stderr) == (0, "")


async def test_preview_says_that_it_left_out_subscriptions(client, shell, monkeypatch) -> None:
    monkeypatch.setattr(losses, "SUBSCRIBED_STREAMS_MAX", 2)
    for count in (1, 2, 3):
        await client.produce(f"s{count}", "a", create=True)
        done = await shell("stream trim s* --before latest --dry-run")
        assert done.code == 0, done.stderr
        assert done.stderr.count("could not check for Kafka groups") == (count > 2)
