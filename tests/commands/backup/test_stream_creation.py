"""A restored stream accepts the `create_stream` calls that it accepted before its deletion."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, StreamExists
from cute_logger.replication import levels
from support.command import Finished, cute_here
from support.waiting import until

from ...node.conftest import Node

pytestmark = pytest.mark.slow

ROOT_TOKEN = "r" * 40
HOUR, WEEK = {"retention.ms": "1h"}, {"retention.ms": "7d"}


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
        await self.client.produce("orders@0", "a", key="k")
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
    await node.until(lambda: node.replica._engine.machine.feature_level >= levels.STREAM_RESTORES)
    async with AsyncClient(node.config.http_url, token=ROOT_TOKEN) as client:
        yield Site(node, client, str(tmp_path / "backups"))


@pytest.mark.parametrize(
    ("first", "later", "partitions"),
    [
        ({}, WEEK, 1),
        ({"retention.records": 0, "segment.ms": 0}, {"retention.records": -1}, 3),
        ({"cleanup.policy": "compact"}, {"cleanup.policy": "delete"}, 1),
        ({"cleanup.policy": "compact"}, {"segment.ms": 3_600_000}, 1),
        ({"delete.idle.ms": "30s"}, {"delete.idle.ms": -1}, 1),
    ],
    ids=str,
)
async def test_first_and_last_settings_are_accepted_and_only_the_last_apply(
    site: Site, first: dict, later: dict, partitions: int
) -> None:
    config = await site.lose(first, later, partitions=partitions)
    assert await site.restore() == ""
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
        await replace(site, node=other, client=client).restore("--even-if-open")
        assert (await client.create_stream("orders", first)).config == config


@pytest.mark.parametrize(("recreated", "partitions"), [(HOUR, 1), ({"segment.ms": 1}, 3)], ids=str)
async def test_empty_stream_is_replaced(site: Site, recreated: dict, partitions: int) -> None:
    config = await site.lose(HOUR, WEEK)
    empty = await site.client.create_stream("orders", recreated, partitions=partitions)
    await site.restore()
    restored = await site.client.stream("orders")
    assert (restored.config, restored.partitions) == (config, ())
    assert restored.id != empty.id


@pytest.mark.parametrize("case", ["records", "consumer", "immutable"])
async def test_other_stream_stays_as_it_is(site: Site, case: str) -> None:
    await site.lose({}, WEEK, partitions=2)
    await site.client.create_stream("orders", partitions=2)
    if case == "records":
        await site.client.produce("orders@1", "new")
    if case == "consumer":
        await site.client.lease("billing", "orders@1", ttl_ms=300_000)
    if case == "immutable":
        await site.client.alter_stream("orders", {"immutable": True})
    before = await site.client.stream("orders")
    done = await site.cute("restore-stream", "orders")
    assert (done.code, await site.client.stream("orders")) == (1, before)
    assert "--as NAME" in done.stderr
    assert "exist_ok" not in done.stderr


async def test_repeated_restore_of_an_empty_stream_keeps_later_changes(site: Site) -> None:
    await site.client.create_stream("orders", HOUR)
    await site.client.alter_stream("orders", WEEK)
    await site.cute("create")
    await site.client.delete_stream("orders")
    assert (await site.cute("restore-stream", "orders")).code == 0
    config = (await site.client.alter_stream("orders", {"retention.ms": "2h"})).config
    assert (await site.cute("restore-stream", "orders")).code == 0
    assert await site.config() == config


async def test_restore_needs_an_admin_and_gets_one_audit_record(site: Site) -> None:
    await site.lose(HOUR, WEEK)
    token = await site.client.create_token("writer", role="write", streams=["*"], groups=["*"])
    assert "role admin" in (await site.cute("restore-stream", "orders", token=token)).stderr
    for _ in range(2):
        await site.restore()

    async def recorded() -> list[tuple[str, str]]:
        events = [json.loads(each.value) for each in await site.client.read("_audit")]
        own = (each for each in events if "/restore" in each["request"])
        return [(each["request"], each["body"]["stream"]) for each in own]

    await until(recorded)
    assert await recorded() == [("POST /v1/backup/restore/publication", "orders")]
