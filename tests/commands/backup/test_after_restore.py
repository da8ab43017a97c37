"""A cluster after a restore or site failover: delayed jobs, stored cursors, and warnings."""

from __future__ import annotations

import shlex
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from cute_logger.client import AsyncClient, Gap, SessionLost, TxAppend, TxCommit
from cute_logger.node.replica_settings import replica_config
from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.state.commands import Tick
from cute_logger.storage.filesystem import OS_FILES
from support.command import cute_here
from support.data_folders import copy_running

from ...node.conftest import leading, node_config
from .test_archive import Site, moment, open_site, site  # noqa: F401

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
JOBS = "/v1/groups/g/streams/jobs/jobs"


@pytest.fixture
async def old(site: Site) -> Site:  # noqa: F811
    await site.node.until(lambda: site.node.replica._engine.machine.feature_level >= 6)
    return site


@asynccontextmanager
async def taken_over(old: Site) -> AsyncIterator[Site]:
    """Copy the running node's folder, as a crash would leave it, and force-recover the copy."""
    config = node_config(old.folder / f"copy-{time.monotonic_ns()}")
    copy_running(Path(old.node.config.data), Path(config.data))
    forced_recovery.force(config.data, "n1", config.cluster, old.node.replica.status.cluster_id)
    async with leading(config) as node, AsyncClient(config.http_url) as client:
        yield Site(node, client, old.folder)


# ---- delayed jobs


@pytest.mark.parametrize("way", ["backup", "until", "archive", "take-over"])
async def test_delayed_jobs_keep_their_time_in_an_old_copy(
    old: Site, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster idles for 5 hours, and its copy is used 15 hours after that."""
    client, node = old.client, old.node
    await client.create_stream("jobs")
    async with old.following():
        await client.produce("jobs", ["retried", "free"])
        for hours in (30, 10):
            await client.produce("jobs", "delayed", delay=hours * 3600)
        await client.alter_stream("jobs", {"retention.ms": "6h"})  # it would refuse these delays
        taken = await node.call("POST", JOBS, status=200, json={"take": 1})
        failed = {"lease": taken["lease"], "offsets": [0], "delay_ms": 30 * HOUR_MS}
        await node.call("POST", JOBS, status=200, json={"failed": [failed]})
        await node.replica.writes.call(Tick(node.replica._engine.clocks.log_ms() + 5 * HOUR_MS), 60)
    if way in ("backup", "until"):
        await old.cute("create")
    options = [] if way == "archive" else ["--no-archive"]
    if way == "until":
        await client.produce("jobs", "later")
        options += ["--until", await moment()]
        await old.cute("create")
    later = SimpleNamespace(time_ns=lambda: time.time_ns() + 20 * HOUR_MS * 10**6)
    monkeypatch.setattr(forced_recovery, "time", later)
    async with taken_over(old) if way == "take-over" else old.restored(*options) as new:
        jobs = new.node.replica.jobs.open("g", "jobs", 0, 4)
        hours = [round(each.free_in_ms / HOUR_MS, 1) for each in jobs]
        assert hours == [10, 0, 10, 0]
        taken = await new.node.call("POST", JOBS, status=200, json={"take": 9})
        assert [job["record"]["offset"] for job in taken["jobs"]][:2] == [1, 3]


async def test_delayed_jobs_keep_their_time_if_the_restored_node_starts_much_later(
    old: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node starts 20 hours after the restore, and restarts immediately."""
    await old.client.produce("jobs", "retried", create=True)
    await old.client.produce("jobs", "delayed", delay=30 * 3600)
    taken = await old.node.call("POST", JOBS, status=200, json={"take": 1})
    failed = {"lease": taken["lease"], "offsets": [0], "delay_ms": 50 * HOUR_MS}
    await old.node.call("POST", JOBS, status=200, json={"failed": [failed]})
    await old.cute("create")
    config, words = old._target()
    await old.cute("restore", *words)
    later = SimpleNamespace(time_ns=lambda: time.time_ns() + 20 * HOUR_MS * 10**6)
    monkeypatch.setattr(forced_recovery, "time", later)
    forced_recovery.recover_at_startup(replica_config(config, None), OS_FILES).close()
    for _ in range(2):
        async with leading(config) as new:
            jobs = new.replica.jobs.open("g", "jobs", 0, 2)
            assert [round(each.free_in_ms / HOUR_MS, 1) for each in jobs] == [30, 10]


# ---- cursors


async def append(client: AsyncClient, value: str) -> str:
    """Append to `orders`, and return the cursor after that record."""
    receipt = await client.produce("orders", value, create=True)
    return (await client.read_log_page("orders", until=receipt.index)).cursor


async def values_after(site: Site, cursor: str) -> list[bytes | None]:  # noqa: F811
    return [each.value for each in await site.client.read_log("orders", cursor, page_records=1)]


@pytest.mark.parametrize("way", ["backup", "until", "archive", "take-over"])
async def test_cursor_is_accepted_only_if_both_clusters_share_it(old: Site, way: str) -> None:
    async with old.following():
        shared = await append(old.client, "1")
        last = await append(old.client, "2")
    options = [] if way == "archive" else ["--no-archive"]
    if way == "until":
        options += ["--until", await moment()]
    if way in ("backup", "until"):
        await old.cute("create")
    async with taken_over(old) if way == "take-over" else old.restored(*options) as new:
        lost = await append(old.client, "lost")
        for _ in range(12):  # the new log grows past the lost entry
            await new.client.produce("other", "", create=True)
        index = (await new.client.produce("orders", "3")).index
        assert len(await new.client.read_log("orders", shared, until=index)) == 2
        assert await values_after(new, shared) == [b"2", b"3"]
        assert (await anext(new.client.tail_log("orders", last))).value == b"3"
        with pytest.raises(SessionLost, match="only up to index"):
            await values_after(new, lost)
        async with taken_over(new) as third:
            assert await values_after(third, last) == [b"3"]
            with pytest.raises(SessionLost):
                await values_after(third, lost)


@pytest.mark.parametrize("partitions", [1, 2])
async def test_page_cursor_is_accepted_only_if_both_clusters_share_it(
    old: Site, partitions: int
) -> None:
    async def cursor_after(value: str) -> str:
        await old.client.produce("paged", value)
        return [page.cursor async for page in old.client.read_pages("paged")][-1]

    await old.client.create_stream("paged", partitions=partitions)
    shared = await cursor_after("1")
    await cursor_after("2")
    await old.cute("create")
    async with old.restored("--no-archive") as new:
        lost = await cursor_after("lost")
        for value in "345":  # the new log grows past the lost entry
            await new.client.produce("paged", value)
        found = [each.value async for each in new.client.read_iter("paged", shared)]
        assert found == [b"2", b"3", b"4", b"5"]
        assert (await anext(new.client.tail("paged", shared))).value == b"2"
        with pytest.raises(SessionLost, match="only up to index"):
            await anext(new.client.read_iter("paged", lost))


async def test_cursor_of_a_later_term_does_not_share_an_uncommitted_log(old: Site) -> None:
    """The survivor may be a deposed leader, whose last entries the next one replaced."""
    first = await append(old.client, "1")
    await old.cute("create")  # a checkpoint
    second = await append(old.client, "2")

    def with_term(cursor: str, term: str) -> str:
        index, began, _, cluster = cursor.split("/")
        return f"{index}/{began}/{term}/{cluster}"

    async with taken_over(old) as new:
        assert await values_after(new, second) == []
        for term in (".99", ""):  # the client of 0.3.0 stores none
            assert await values_after(new, with_term(first, term)) == [b"2"]
            with pytest.raises(SessionLost):
                await values_after(new, with_term(second, term))
        # That client passes the term of a newer cursor as `within`.
        await new.node.call("GET", "/v1/log?after=1&within=.7", status=200)


async def test_cursor_that_began_after_the_copy_sees_the_new_clusters_gaps(old: Site) -> None:
    for value in "12":
        await append(old.client, value)
    async with taken_over(old) as new:
        for _ in range(20):
            await old.client.produce("orders", "lost")
        cursor = (await old.client.read_log_page("orders", limit=1)).cursor
        await new.client.trim("orders", 2)
        with pytest.raises(Gap):
            await values_after(new, cursor)


async def test_cursor_is_refused_if_the_restore_lacks_records_before_it(old: Site) -> None:
    shared = await append(old.client, "1")
    await old.cute("create")
    await old.client.produce("brief", "lost", create=True)
    later = await append(old.client, "2")
    until = f"--until={await moment()}"
    await old.client.delete_stream("brief")
    await old.cute("create")
    async with old.restored(until, "--even-if-torn") as new:
        assert await values_after(new, shared) == [b"2"]
        with pytest.raises(SessionLost):
            await values_after(new, later)


# ---- --until without an archive


@pytest.mark.parametrize("other_part", ["offset", "trimmed record"])
async def test_until_without_an_archive_fails_if_it_may_tear_a_transaction(
    old: Site, other_part: str
) -> None:
    client = old.client
    await client.create_stream("invoices")
    await client.produce("orders", "a", create=True)
    await old.cute("create")
    if other_part == "offset":
        await client.transact([TxAppend("invoices", "a")], [TxCommit("billing", "orders", 1)])
    else:
        await client.transact([TxAppend("invoices", "a"), TxAppend("orders", "billed")])
        await client.trim("orders", 2)
    await client.produce("invoices", "a mistake")
    await old.cute("create")

    said = await old.restore("--until=invoices:1", code=1)
    named = "repeat work: billing" if other_part == "offset" else "lack records: orders"
    assert ("may tear transactions" in said, named in said, "--even-if-torn" in said) == (True,) * 3
    (words,) = (shlex.split(line) for line in said.splitlines() if "cute backup restore" in line)
    alone = await cute_here(*words[1:])  # into the folder of the failed attempt
    assert (alone.code, "warning" in alone.stderr) == (0, False)
    assert b"kept invoices: 0 records" in alone.stdout
    assert b"from the next backup" not in alone.stdout


async def test_until_without_an_archive_names_what_may_be_inconsistent(old: Site) -> None:
    client = old.client
    for name in ("orders", "invoices", "keys", "tuned"):
        await client.create_stream(name)
    await client.produce("orders", [*"ab"])
    await client.commit_offset("idle", "orders", 1)
    await old.cute("create")
    appends = [TxAppend("invoices", "a"), TxAppend("keys", "a")]
    await client.transact(appends, [TxCommit("billing", "orders", 1)])
    await client.create_index("invoices", "by-key", "key")
    await client.create_stream("invoices.dead")
    await client.produce("brief", "a", create=True)
    until = f"--until={await moment()}"
    await client.trim("keys", 1)
    await client.delete_stream("brief")
    await client.alter_stream("tuned", {"retention.ms": "1h"})
    await old.cute("create")

    differences = (await old.restore(until, "--even-if-torn", "--json"))["differences"]
    del differences["command"]
    assert differences == {
        "may_be_torn": True,
        "extended_streams": ["invoices"],
        "incomplete_streams": ["brief", "keys"],
        "groups": ["billing"],
        "missing_streams": ["invoices.dead"],
        "missing_indexes": ["invoices/by-key"],
        "altered_streams": ["tuned"],
    }
    said = await old.restore(until, "--even-if-torn")
    for text in (
        "may be torn",
        "brief, keys",
        "work: billing",
        "invoices/by-key",
        ": invoices.dead",
    ):
        assert text in said
    (words,) = (shlex.split(line) for line in said.splitlines() if "cute backup restore" in line)
    shutil.rmtree(words[words.index("--data") + 1])
    alone = await cute_here(*words[1:])
    assert (alone.code, "warning" in alone.stderr) == (0, False)
    assert b"kept invoices: 0 records" in alone.stdout


async def test_until_does_not_warn_if_only_records_were_appended(old: Site) -> None:
    await old.client.produce("orders", "a", create=True)
    await old.client.commit_offset("idle", "orders", 1)
    await old.cute("create")
    await old.client.produce("orders", "b")
    until = f"--until={await moment()}"
    await old.cute("create")
    said = await old.restore(until)
    assert ("kept orders: 2 records" in said, "warning" in said) == (True, False)
