"""A restored stream accepts the `create_stream` calls that it accepted before its deletion."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

import pytest

from cute_logger.client import AsyncClient, StreamExists
from cute_logger.commands.backup import stream_creation
from cute_logger.node.setting_values import Choice
from cute_logger.node.stream_settings import STREAM_SETTINGS
from cute_logger.replication import levels
from cute_logger.replication.engine import engine
from cute_logger.replication.engine.idle_deletions import IdleDeletions
from support.command import Finished, cute_here
from support.waiting import until

from ...node.conftest import Node
from .test_restore_stream import interrupted_at

pytestmark = pytest.mark.slow

ROOT_TOKEN = "r" * 40
HOUR, WEEK = {"retention.ms": "1h"}, {"retention.ms": "7d"}
FORGOTTEN = "orders does not remember its first settings"


@dataclass
class Site:
    node: Node
    client: AsyncClient
    location: str

    async def cute(self, command: str, *words: str, token: str = ROOT_TOKEN) -> Finished:
        variables = {"CUTE_SERVER": self.node.config.http_url, "CUTE_TOKEN": token}
        return await cute_here("backup", command, self.location, *words, **variables)

    async def lose(self, first: dict, later: dict, *, partitions: int = 1) -> dict:
        """Create, alter, fill, back up and delete the stream. Return its last settings."""
        await self.client.create_stream("orders", first, partitions=partitions)
        config = (await self.client.alter_stream("orders", later)).config
        await self.client.produce("orders", "a", key="k")
        await self.cute("create")
        await self.client.delete_stream("orders")
        return config

    async def restore(self, *words: str, name: str = "orders", token: str = ROOT_TOKEN) -> str:
        """Restore the stream, check its record, and return the warnings."""
        done = await self.cute("restore-stream", "orders", *words, token=token)
        assert done.code == 0, done.stderr
        assert [each.value for each in await self.client.read(name)] == [b"a"]
        return done.stderr

    async def config(self, name: str = "orders") -> dict:
        return (await self.client.stream(name)).config


@pytest.fixture
async def site(start_node, tmp_path: Path) -> AsyncIterator[Site]:
    (file := tmp_path / "root").touch(mode=0o600)
    file.write_text(ROOT_TOKEN)
    node = await start_node(root_token_file=str(file), retention_period=100)
    await node.until(lambda: node.replica._engine.machine.feature_level >= levels.IDLE_DELETION)
    async with AsyncClient(node.config.http_url, token=ROOT_TOKEN) as client:
        yield Site(node, client, str(tmp_path / "backups"))


@pytest.mark.parametrize(
    ("first", "later", "partitions"),
    [
        ({}, WEEK, 1),
        ({"retention.records": 0, "segment.ms": 0}, {"retention.records": -1}, 3),
        ({"cleanup.policy": "compact"}, {"cleanup.policy": "delete"}, 1),
        ({"delete.idle.ms": "30s"}, {"delete.idle.ms": -1}, 1),
    ],
    ids=str,
)
async def test_first_and_last_settings_are_accepted_and_only_the_last_apply(
    site: Site, first: dict, later: dict, partitions: int
) -> None:
    config = await site.lose(first, later, partitions=partitions)
    produce, at_appends = AsyncClient.produce, []

    async def note_settings(client: AsyncClient, *args, **options):
        at_appends.append((await client.stream("orders")).config)
        return await produce(client, *args, **options)

    with mock.patch.object(AsyncClient, "produce", note_settings):
        assert await site.restore() == ""
    assert at_appends == [config]
    for accepted in (first, first | later):
        stream = await site.client.create_stream("orders", accepted, partitions=partitions)
        assert stream.config == config
    with pytest.raises(StreamExists):
        await site.client.create_stream("orders", first | {"retention.ms": "2d"})


@pytest.mark.parametrize("is_first", [True, False])
async def test_limit_that_the_restore_lifts_is_still_accepted(site: Site, is_first: bool) -> None:
    brief = {"retention.ms": "50s", "delete.idle.ms": "50s"}
    first = brief if is_first else {}
    await site.lose(first, brief)
    assert "does not get retention.ms" in await site.restore()
    for accepted in (first, brief):
        config = (await site.client.create_stream("orders", accepted)).config
        assert (config["retention.ms"], config.get("delete.idle.ms", -1)) == (-1, -1)


async def test_stream_of_logs_is_still_accepted_without_its_compression(site: Site) -> None:
    await site.lose({"compression.type": "zstd"}, {"retention.ms": "50s"})
    await site.restore()
    assert (await site.client.create_stream("orders")).config["compression.type"] == "zstd"


@pytest.mark.parametrize("first", [HOUR, {"immutable": True}], ids=str)
async def test_immutable_stream_is_restored_and_its_copy_can_be_deleted(
    site: Site, start_node, tmp_path: Path, first: dict
) -> None:
    await site.client.create_stream("orders", first)
    later = {"retention.ms": -1, "immutable": True, "segment.ms": "1h"}
    config = (await site.client.alter_stream("orders", later)).config
    await site.client.produce("orders", "a")
    await site.cute("create")
    await site.restore("--as=copy", "--until=2100-01-01T00:00Z", "--no-archive", name="copy")
    await site.client.delete_stream("copy")

    other = await start_node(data=str(tmp_path / "other"))
    await other.until(lambda: other.replica._engine.machine.feature_level >= levels.FIRST_SETTINGS)
    async with AsyncClient(other.config.http_url) as client:
        await replace(site, node=other, client=client).restore()
        assert (await client.create_stream("orders", first)).config == config


@pytest.mark.parametrize(
    ("recreated", "altered", "hours"),
    [
        (WEEK, {}, 168),
        (WEEK, {"retention.ms": "2h"}, 2),
        (HOUR, {}, 168),
        (HOUR, {"retention.ms": "2h"}, 168),
        (HOUR, {"retention.ms": "200h"}, 200),
    ],
    ids=str,
)
async def test_empty_stream_is_filled(
    site: Site, recreated: dict, altered: dict, hours: int
) -> None:
    await site.lose(HOUR, WEEK)
    await site.client.create_stream("orders", recreated)
    await site.client.alter_stream("orders", altered)
    await site.restore()
    assert (await site.config())["retention.ms"] == hours * 3_600_000


@pytest.mark.parametrize("case", ["records", "settings", "immutable"])
async def test_other_stream_keeps_its_settings(site: Site, case: str) -> None:
    await site.lose({}, WEEK, partitions=2)
    await site.client.create_stream("orders", HOUR if case == "settings" else {}, partitions=2)
    if case == "records":
        await site.client.produce("orders@1", "new")
    if case == "immutable":
        await site.client.alter_stream("orders", {"immutable": True})
    config = await site.config()
    done = await site.cute("restore-stream", "orders")
    assert (done.code, await site.config()) == (1, config)
    assert "--as NAME" in done.stderr
    assert "exist_ok" not in done.stderr


async def test_restore_resumes_after_each_step(site: Site) -> None:
    """The saved size limit refuses the record, so the restore relaxes it before the append."""
    await site.client.create_stream("orders", HOUR)
    await site.client.produce("orders", "a", key="k" * 100)
    config = (await site.client.alter_stream("orders", WEEK | {"max.message.bytes": 10})).config
    await site.cute("create")
    await site.client.delete_stream("orders")
    for patch in (
        mock.patch.object(AsyncClient, "alter_stream", side_effect=OSError("broken off")),
        interrupted_at(b"a"),
    ):
        with patch:
            assert "broken off" in (await site.cute("restore-stream", "orders")).stderr
    await site.restore()
    assert (await site.client.create_stream("orders", HOUR)).config == config

    altered = (await site.client.alter_stream("orders", HOUR)).config
    await site.restore()
    assert await site.config() == altered


async def test_repeated_restore_of_an_empty_stream_keeps_later_changes(site: Site) -> None:
    await site.client.create_stream("orders", HOUR)
    await site.client.alter_stream("orders", WEEK)
    await site.cute("create")
    await site.client.delete_stream("orders")
    assert (await site.cute("restore-stream", "orders")).code == 0
    config = (await site.client.alter_stream("orders", {"retention.ms": "2h"})).config
    assert (await site.cute("restore-stream", "orders")).code == 0
    assert await site.config() == config


@pytest.mark.parametrize("deletions", [1, stream_creation.ATTEMPTS])
async def test_stream_that_is_deleted_as_idle_is_created_again(site: Site, deletions: int) -> None:
    """The node's clock for idle streams runs only while the restore is about to alter one."""
    first, alter = {"delete.idle.ms": 0}, AsyncClient.alter_stream
    is_due, left = IdleDeletions._is_due, iter(range(deletions))

    async def alter_late(client: AsyncClient, *args):
        if next(left, None) is not None:
            with mock.patch.object(IdleDeletions, "_is_due", is_due):
                await until(lambda: "orders" not in site.node.replica._engine.machine.streams)
        return await alter(client, *args)

    with mock.patch.object(IdleDeletions, "_is_due", return_value=False):
        config = await site.lose(first, {"delete.idle.ms": -1})
        with mock.patch.object(AsyncClient, "alter_stream", alter_late):
            warnings = await site.restore()
    assert await site.config() == config
    if deletions == 1:
        await site.client.create_stream("orders", first)
    assert (FORGOTTEN in warnings) == (deletions > 1)


async def test_token_that_may_not_alter_streams_still_restores(site: Site) -> None:
    config = await site.lose(HOUR, WEEK)
    token = await site.client.create_token("writer", role="write", streams=["*"], groups=["*"])
    assert FORGOTTEN in await site.restore(token=token)
    assert await site.config() == config


@pytest.mark.parametrize(
    ("level", "first"),
    [(levels.FIRST_SETTINGS - 1, HOUR), (levels.IDLE_DELETION - 1, {"delete.idle.ms": "1h"})],
)
async def test_cluster_at_a_lower_level_gets_the_last_settings(
    site: Site, start_node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, level: int, first: dict
) -> None:
    config = await site.lose(first, WEEK | {"delete.idle.ms": -1})
    monkeypatch.setattr(engine, "NEWEST_LEVEL", level)
    older = await start_node(data=str(tmp_path / "older"))
    await older.until(lambda: older.replica._engine.machine.feature_level == level)
    async with AsyncClient(older.config.http_url) as client:
        assert FORGOTTEN in await replace(site, node=older, client=client).restore()
        assert (await client.stream("orders")).config == config


async def test_first_value_that_the_node_does_not_know_is_dropped(site: Site) -> None:
    config = await site.lose({"compression.type": "gzip"}, {"compression.type": "lz4"})
    older = replace(STREAM_SETTINGS["compression.type"], parse=Choice(("none", "lz4")))
    with mock.patch.dict(STREAM_SETTINGS, {"compression.type": older}):
        assert FORGOTTEN in await site.restore()
    assert await site.config() == config
