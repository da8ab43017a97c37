"""A cluster of an earlier release is killed, and this build starts on two of its three folders.

The client supports only the newest release, so the earlier nodes get plain HTTP and Kafka requests.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from data_folders import busy, level_5, level_8, level_9, open_transactions

from cute_logger.client import AsyncClient
from cute_logger.replication import levels
from cute_logger.testing.cluster import HOST, ProcessCluster
from support.builds import LEVEL_1, command_of
from support.clocks import Clock
from support.kafka import kafka
from support.processes import PATIENT, http
from support.releases import NEWEST, Release, release_cases
from support.waiting import DEADLINE_S, until

SETTINGS = (*PATIENT, *busy.SETTINGS, "--retention-period=100ms")
HOUR_MS = 3_600_000
WEEK_MS = 7 * 24 * HOUR_MS
YEAR_MS = 365 * 24 * HOUR_MS
LINEARIZABLE = {"consistency": "linearizable"}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(tmp_path, 3, SETTINGS)
    yield cluster
    cluster.kill(*cluster.processes)


def start(nodes: ProcessCluster, build: tuple[str, ...], *names: str) -> None:
    for name in names:
        nodes.sites[name] = replace(nodes.sites[name], prefix=build)
    nodes.start(*names)


async def call(url: str, method: str, path: str, **options: Any) -> Any:
    status, body, _ = await http(method, f"{url}/v1/{path}", **options)
    assert status < 300, body
    return body


async def level_at(url: str) -> int:
    return (await call(url, "GET", "cluster")).get("feature_level", levels.FIRST_LEVEL)


async def until_level(url: str, level: int) -> None:
    async def has_level() -> bool:
        return await level_at(url) == level

    await until(has_level, f"feature level {level}")


async def start_release(nodes: ProcessCluster, release: Release) -> tuple[str, str, str]:
    """Start all nodes with the release; return their names, the leader's first."""
    start(nodes, command_of(release), *nodes.http)
    leader = await nodes.leader()
    url = nodes.url(leader)

    async def has_three_voters() -> bool:
        members = (await call(url, "GET", "cluster"))["nodes"]
        return [member["role"] for member in members] == ["voter"] * 3

    await until(has_three_voters)
    await until_level(url, release.level)
    first, second = sorted(nodes.http.keys() - {leader})
    return leader, first, second


async def write_orders(url: str, first: int) -> list[Any]:
    """Append in each way that can be retried, and return the receipts."""
    records = [
        {"key": f"k{number}", "value": f"order {number}", "headers": {"user": f"u{number % 3}"}}
        for number in range(first, first + 10)
    ]
    key = {"Idempotency-Key": f"key-{first}"}
    transaction = {
        "appends": [{"stream": "invoices", "records": [{"value": f"invoice {first}"}]}],
        "commits": [{"group": "mailing", "stream": "orders", "offset": first + 2}],
    }
    return [
        await call(url, "POST", "streams/orders/records", json={"records": records}, headers=key),
        await call(url, "POST", "tx", json=transaction, headers=key),
    ]


async def fill(url: str) -> None:
    """Write what every release stores: settings, an index, a trim, a deletion and a lease."""
    configs = {
        "orders": {"compression.type": "zstd", "retention.ms": HOUR_MS},
        "invoices": {},
        "failed": {},
        "trimmed": {},
        "deleted": {},
        "state": busy.COMPACTED,
    }
    for name, config in configs.items():
        await call(url, "PUT", f"streams/{name}", json={"config": config})
    index = {"kind": "btree", "on": "header:user"}
    await call(url, "PUT", "streams/orders/indexes/by-user", json=index)
    await write_orders(url, 0)
    for name in ("trimmed", "deleted"):
        await call(url, "POST", f"streams/{name}/records", json={"records": [{"value": "a"}] * 3})
    await call(url, "POST", "streams/trimmed/trim", json={"before": 2})
    await call(url, "DELETE", "streams/deleted")
    for number in range(20):
        records = [{"key": f"k{key}", "value": str(number) * 500} for key in range(number % 7 + 1)]
        await call(url, "POST", "streams/state/records", json={"records": records})
    lease = {"member": "till", "ttl_ms": HOUR_MS}
    await call(url, "POST", "groups/billing/streams/orders/lease", json=lease)


async def contents_at(url: str, level: int) -> dict[str, Any]:
    """Return what one node has, as far as a release of `level` reports it."""
    get = partial(call, url, "GET")
    contents: dict[str, Any] = {}
    for stream in (await get("streams", params=LINEARIZABLE))["streams"]:
        name = stream["name"]
        if name.startswith("_"):
            continue
        first = {"Cute-First-Partition": name}  # the listing has stored names
        page = await get(f"streams/{name}/records", params={"limit": 1000}, headers=first)
        fields = ("offset", "timestamp", "key", "value", "headers")
        records = [{field: record[field] for field in fields} for record in page["records"]]
        if name == "state":  # compaction removes the older records at any time
            records = {record["key"]: record for record in records}
        contents[name] = stream["config"], stream["high_watermark"], records
    for group in ("billing", "mailing"):
        (position,) = (await get(f"groups/{group}"))["streams"]
        contents[f"group {group}"] = position["offset"], (position["lease"] or {}).get("member")
    found = await get("streams/orders/search", params={"index": "by-user", "eq": "u1"})
    contents["found"] = [record["offset"] for record in found["records"]]
    if level >= levels.KAFKA:
        jobs = (await get("groups/packing/streams/orders/jobs"))["jobs"]
        contents["jobs"] = [(job["offset"], job["state"], job["attempts"]) for job in jobs]
    if level >= levels.LETTER_MARKS:
        letters = (await get("streams/failed/dead-letters", params={"state": "all"}))["letters"]
        contents["letters"] = [letter["state"] for letter in letters]
    return contents


def at_base_level(contents: dict[str, Any], level: int) -> dict[str, Any]:
    """Return what a release's contents become with the rise, which changes one default."""
    if level >= levels.SMALL_COMPACTIONS:
        return contents
    config, *rest = contents["state"]
    return contents | {"state": (config | {"segment.ms": WEEK_MS}, *rest)}


async def use_later_features(nodes: ProcessCluster, leader: str) -> None:
    """Use Kafka's transactions (level 6), marks of dead letters (8) and expired tokens (9)."""
    url = nodes.url(leader)
    async with AsyncClient(url, timeout=DEADLINE_S) as client:
        async with kafka((HOST, nodes.http[leader])) as end:
            who = await open_transactions.leave_open(client, end, "later")
            assert await open_transactions.finish(end, who, commits=True) == 0
        assert [record.value for record in await client.read("later")] == [b"0", b"1"]
        await level_8.mark_letters(client)
        assert await level_8.facts(client) == {"letters": ["dismissed", "resent", "open"]}
        written = await level_9.fill(client, url, evicts=False)
        await level_9.check(client, url, written["evicted"])


@pytest.mark.parametrize("release", release_cases(sample=["0.1.0", "0.2.0", "0.7.0", NEWEST]))
async def test_cluster_starts_on_two_of_its_three_folders(
    nodes: ProcessCluster, release: Release
) -> None:
    """One of the two has missed the last writes, and so has to get them from this build."""
    leader, behind, absent = await start_release(nodes, release)
    url = nodes.url(leader)
    await fill(url)
    await until(lambda: all((nodes.data_of(name) / "checkpoint").exists() for name in nodes.http))
    nodes.kill(behind)
    if release.level >= levels.KAFKA:
        await level_5.work(url)
        async with kafka((HOST, nodes.http[leader])) as end:
            await level_5.send(end)
    if release.level >= levels.LETTER_MARKS:
        await call(url, "POST", "streams/failed/dismiss", json={"offsets": [0]})
    await write_orders(url, 10)
    before = at_base_level(await contents_at(url, release.level), release.level)
    nodes.kill(leader, absent)

    start(nodes, (), leader, behind)
    assert await nodes.leader() == leader
    for name in (leader, behind):
        await until_level(nodes.url(name), levels.BASE_LEVEL)
        assert await contents_at(nodes.url(name), release.level) == before
    assert [receipt["duplicate"] for receipt in await write_orders(url, 10)] == [True, True]
    await write_orders(nodes.url(behind), 20)
    await use_later_features(nodes, leader)
    assert await level_at(url) == levels.BASE_LEVEL

    start(nodes, (), absent)
    await nodes.leader()
    await until_level(url, levels.NEWEST_LEVEL)
    after = await contents_at(url, release.level)
    for name in nodes.http:
        await until_level(nodes.url(name), levels.NEWEST_LEVEL)
        assert await contents_at(nodes.url(name), release.level) == after


async def test_rise_from_level_1_expires_nothing_although_the_leaders_clock_is_fast(
    nodes: ProcessCluster, tmp_path: Path
) -> None:
    """Level 1 has no log time. Begun at that clock, it would end retention, keys and the lease."""
    leader, behind, absent = await start_release(nodes, LEVEL_1)
    url = nodes.url(leader)
    nodes.kill(behind)
    await fill(url)
    before = at_base_level(await contents_at(url, LEVEL_1.level), LEVEL_1.level)
    nodes.kill(leader, absent)

    clock = Clock(tmp_path / "clock")
    clock.jump(YEAR_MS)
    start(nodes, clock.prefix, leader)
    start(nodes, (), behind)
    assert await nodes.leader() == leader
    async with AsyncClient(url, timeout=DEADLINE_S) as client:
        await client.transfer_leadership(behind)  # a leader with a wrong clock expires nothing

        async def has_retention_run() -> bool:
            return (await client.stream("brief")).log_start_offset == 1

        await client.create_stream("brief", {"retention.ms": 1})
        await client.produce("brief", "expires")
        await until(has_retention_run)
        await client.delete_stream("brief")
    for name in (leader, behind):
        assert await contents_at(nodes.url(name), LEVEL_1.level) == before
    assert [receipt["duplicate"] for receipt in await write_orders(url, 0)] == [True, True]
