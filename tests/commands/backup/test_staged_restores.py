"""`cute backup restore-stream` on running nodes: interruptions, other leaders, and other copies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api.backups import RestoreStep
from cute_logger.commands.backup import restore_batches, restore_pieces
from cute_logger.node.config import NodeConfig
from cute_logger.node.requests.reads import log_pages
from cute_logger.replication.state.handlers import restores as restore_handlers
from support.archives import following, until_archived
from support.command import cute_here
from support.restores import before_each_step, interrupted_restore
from support.waiting import until

from ...node.conftest import Node, leading, node_config

pytestmark = pytest.mark.slow

PARTITIONS = ["orders@0", "orders@1"]


class Site:
    """A cluster with the topic `orders`, and a location for its backups."""

    def __init__(self, nodes: list[Node], client: AsyncClient, location: Path) -> None:
        self.nodes, self.client, self.location = nodes, client, location
        self.server = {"CUTE_SERVER": ",".join(node.config.http_url for node in nodes)}

    async def backup(self, command: str, *words: str, code: int = 0) -> str:
        done = await cute_here("backup", command, str(self.location), *words, **self.server)
        assert done.code == code, done.stderr
        return done.stderr

    async def lose(self) -> dict[str, Any]:
        """Fill the topic, back it up and delete it; return what it had."""
        random = Random(0)
        await self.client.create_stream("orders", partitions=2)
        for number in range(12):
            records = [Record(random.randbytes(40), f"key-{each}") for each in range(3)]
            await self.client.produce(PARTITIONS[number % 2], records)
        await self.client.trim("orders@0", 4)
        await self.client.commit_offset("billing", "orders@0", 7)
        contents = await contents_of(self.client)
        await self.backup("create")
        await self.client.delete_stream("orders")
        return contents

    async def until_copied(self) -> None:
        """Wait until no node has a staging stream."""
        machines = [node.replica._engine.machine for node in self.nodes]
        await until(lambda: not any(each.staging_streams for each in machines))


async def contents_of(client: AsyncClient) -> dict[str, Any]:
    """Return each partition's range, records and committed offset."""
    found: dict[str, Any] = {}
    for name in PARTITIONS:
        page = await client.read_page(name, -1, limit=1, consistency="linearizable")
        records = [(r.offset, r.key, r.value, r.timestamp) async for r in client.read_iter(name)]
        found[name] = (page.log_start_offset, page.high_watermark, records)
    return found | {"billing": await client.committed_offset("billing", "orders@0")}


def options_of(config: NodeConfig) -> list[str]:
    """Return the options by which `cute backup restore` fills this node's folder."""
    return [f"--data={config.data}", "--id=n1", f"--cluster=n1=127.0.0.1:{config.raft[1]}"]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore_batches, "BATCH_RECORDS", 2)
    monkeypatch.setattr(restore_pieces, "PIECE_BYTES", 400)
    monkeypatch.setattr(restore_handlers, "STAGING_BYTES_MAX", 600)


@pytest.fixture
async def site(node: Node, tmp_path: Path) -> AsyncIterator[Site]:
    async with AsyncClient(node.config.http_url) as client:
        yield Site([node], client, tmp_path / "backups")


async def test_nobody_sees_a_part_of_the_topic(site: Site) -> None:
    contents, steps = await site.lose(), list[RestoreStep]()

    async def look(step: RestoreStep) -> None:
        steps.append(step)
        assert not await site.client.streams("orders")
        assert not await site.client.groups()
        assert not await site.client.read_log("*", on_gap="skip")

    with before_each_step(look):
        await site.backup("restore-stream", "orders")
    assert steps.count("stage") > 3
    assert await contents_of(site.client) == contents
    await site.until_copied()
    assert await contents_of(site.client) == contents


@pytest.mark.parametrize("is_stored", [False, True])
async def test_interrupted_restore_continues_after_a_restart(site: Site, is_stored: bool) -> None:
    contents = await site.lose()
    with interrupted_restore(3, is_stored=is_stored):
        await site.backup("restore-stream", "orders", code=1)
    await site.nodes[0].restart()
    staged = set(site.nodes[0].replica._engine.machine.staging_streams)

    async def check_kept(step: RestoreStep) -> None:
        assert staged <= site.nodes[0].replica._engine.machine.staging_streams.keys()

    with before_each_step(check_kept):
        await site.backup("restore-stream", "orders")
    await site.nodes[0].restart()
    assert staged
    assert await contents_of(site.client) == contents
    await site.until_copied()


async def test_every_request_may_go_to_another_leader(cluster: list[Node], tmp_path: Path) -> None:
    async with AsyncClient([node.config.http_url for node in cluster]) as client:
        site = Site(cluster, client, tmp_path / "backups")
        contents = await site.lose()

        async def change_leader(step: RestoreStep) -> None:
            follower = next(node for node in cluster if not node.replica.status.is_leader)
            await client.transfer_leadership(follower.config.id)

        with before_each_step(change_leader):
            await site.backup("restore-stream", "orders")
        await site.until_copied()
    for node in cluster:
        async with AsyncClient(node.config.http_url) as client:
            assert await contents_of(client) == contents


async def test_global_order_is_paged_within_the_publication(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_pages, "ENTRY_BYTES_MAX", 300)
    await site.lose()
    await site.backup("restore-stream", "orders")
    for _ in ("perhaps staged", "copied"):
        whole = await site.client.read_log("orders", on_gap="skip")
        assert len({record.index for record in whole}) == 1
        assert len(whole) == 32
        paged, page = [], None
        while page is None or page.more:
            after, within = (0, None) if page is None else (page.next, page.within)
            page = await site.client.read_log_page("orders", after, within=within)
            assert len(page.records) < len(whole)
            paged += page.records
        assert paged == whole
        assert await site.client.read_log("orders", on_gap="skip", order="desc") == whole[::-1]
        await site.until_copied()


async def test_gaps_of_compaction_stay(site: Site) -> None:
    config = {"cleanup.policy": "compact", "segment.bytes": 16_384, "compression.type": "none"}
    await site.client.create_stream("orders", config, partitions=2)
    await site.client.produce("orders@0", Record("first", "once"))
    for _ in range(12):
        await site.client.produce("orders@0", Record(bytes(6000), "often"))
    await site.client.commit_offset("billing", "orders@0", 2)
    engine = site.nodes[0].replica._engine
    stream, compactor = engine.machine.streams["orders"], engine.background.compactor
    await until(lambda: sum(row.count for row in stream.segments) < 10)
    await site.client.alter_stream("orders", {"min.compaction.lag.ms": "1d"})
    await until(lambda: not (compactor.is_pass_running or engine.machine.backlog.compactions))
    await site.backup("create")
    contents = await contents_of(site.client)
    await site.client.delete_stream("orders")
    await site.backup("restore-stream", "orders")
    assert await contents_of(site.client) == contents
    await site.until_copied()
    assert await contents_of(site.client) == contents
    assert (await site.client.produce("orders@0", Record("x", "new"))).first_offset == 13


@pytest.mark.real
@pytest.mark.parametrize("backup_before", ["begin", "stage", "publish"])
async def test_backup_and_archive_have_a_restore(
    site: Site, tmp_path: Path, backup_before: RestoreStep
) -> None:
    contents, steps = await site.lose(), list[RestoreStep]()

    async def back_up(step: RestoreStep) -> None:
        steps.append(step)
        if step == backup_before and steps.count(step) == (3 if step == "stage" else 1):
            await site.backup("create")

    with following(site.location, tmp_path / "follow.txt", site.server, "--every=100ms"):
        await until_archived(site.location, site.client)
        with before_each_step(back_up):
            await site.backup("restore-stream", "orders")
        await until_archived(site.location, site.client)
    await site.backup("verify")
    config = node_config(tmp_path / "restored")
    await site.backup("restore", *options_of(config))
    async with leading(config), AsyncClient(config.http_url) as client:
        assert await contents_of(client) == contents


async def test_restored_topic_is_restored_again(site: Site) -> None:
    contents = await site.lose()
    await site.backup("restore-stream", "orders")
    site.location = site.location.with_name("later")
    await site.backup("create")
    await site.backup("verify")
    await site.client.delete_stream("orders")
    await site.backup("restore-stream", "orders")
    assert await contents_of(site.client) == contents


async def test_restore_between_backups_names_the_topic_that_it_lacks(
    site: Site, tmp_path: Path
) -> None:
    await site.lose()
    await site.backup("create")
    await site.backup("restore-stream", "orders")
    moment = (await site.client.produce("orders@1", "later")).timestamp
    await site.backup("create")
    config = node_config(tmp_path / "restored")
    words = ["backup", "restore", str(site.location), *options_of(config), f"--until={moment}"]
    done = await cute_here(*words)
    assert "orders@1 may lack records" in done.stdout.decode()
    async with leading(config), AsyncClient(config.http_url) as client:
        assert not await client.streams("orders")


async def test_restore_between_later_backups_has_the_first_record_of_a_partition(
    site: Site, tmp_path: Path
) -> None:
    await site.client.create_stream("orders", partitions=2)
    await site.client.produce("orders@0", "old")
    await site.backup("create")
    await site.client.delete_stream("orders")
    await site.backup("restore-stream", "orders")
    await site.backup("create")
    for value in ("first", "second"):
        await site.client.produce("orders@1", value)
    await site.backup("create")
    config = node_config(tmp_path / "restored")
    await site.backup("restore", *options_of(config), "--until=orders@1:1")
    async with leading(config), AsyncClient(config.http_url) as client:
        assert [each.value for each in await client.read("orders@1")] == [b"first"]


async def test_restore_is_discarded_on_an_almost_full_disk(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.lose()
    engine, steps = site.nodes[0].replica._engine, list[RestoreStep]()

    async def fill_disk(step: RestoreStep) -> None:
        steps.append(step)
        if steps.count("stage") == 2:
            monkeypatch.setattr(type(engine.background.capacity), "is_critical", lambda *_: True)

    with before_each_step(fill_disk):
        assert "almost full" in await site.backup("restore-stream", "orders", code=1)
    assert not engine.machine.restores.by_name


BATCH = {"partition": 0, "base_offset": 0, "span": 1, "count": 1, "first_offset": 0}


@pytest.mark.parametrize(
    ("piece", "field"),
    [
        ({"batches": [BATCH | {"max_timestamp": 0, "codec": 0, "body": b"\x91\xc1"}]}, "body"),
        ({"batches": [BATCH | {"max_timestamp": 0, "codec": 1, "body": b"no zstd"}]}, "body"),
        ({"batches": [BATCH | {"max_timestamp": 0, "codec": 0, "body": b"\x90"}]}, "count"),
        ({"batches": [BATCH | {"max_timestamp": 0, "codec": 0, "body": b"\x91\x01"}]}, "body"),
        ({"positions": [{"partition": 0, "group": "no name", "offset": 0}]}, "group"),
        ({"positions": [{"partition": 1, "group": "billing", "offset": 0}]}, "partition"),
    ],
)
async def test_invalid_piece_is_refused(node: Node, piece: dict[str, Any], field: str) -> None:
    run = {"stream": "orders", "run": "a"}
    outline = {"source": "backup", "config": {}, "partitions": [{"start": 0, "end": 1}]}
    await node.call("PUT", "/v1/backup/restore", status=200, json=run | {"outline": outline})
    problem = await node.refused(
        "POST",
        "/v1/backup/restore/piece",
        "invalid_request",
        data=msgspec.msgpack.encode(run | {"sequence": 0, "piece": piece}),
        headers={"Content-Type": "application/msgpack"},
    )
    assert problem["field"] == field
    await node.call("DELETE", "/v1/backup/restore", status=204, json=run)
