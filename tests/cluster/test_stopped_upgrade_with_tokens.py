"""A stopped cluster of 0.16.0 with tokens starts on this build, while one member stays down.

That release's state does not record that its data requires tokens, but its audit stream shows it.
The first leader of this build records it with the rise of the level, and does not wait for the
absent member.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cute_logger.client import AsyncClient, Forbidden
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL
from support.processes import PATIENT, http
from support.waiting import DEADLINE_S, until

from .test_protected_data import REQUIRES_TOKENS, ROOT, Nodes

RELEASE = "0.16.0"
KEY = next(key for key in "abcdefgh" if partition_of(key.encode(), 3) == 2)
"""A key that this build routes to the last partition, whereas the release put it in the first."""
RECORDS = {"records": [{"key": KEY, "value": "secret"}]}
ANONYMOUS_REQUESTS = (
    ("GET", "streams/salaries/records?consistency=local", None),
    ("GET", "streams?consistency=local", None),
    ("POST", "streams/salaries/records", RECORDS),
)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    cluster = Nodes(tmp_path, 3, PATIENT)
    cluster.variables["CUTE_TOKEN"] = ROOT
    yield cluster
    cluster.kill(*cluster.processes)


async def call(url: str, method: str, path: str, body: Any = None, key: str | None = None) -> Any:
    """Send plain HTTP as root, since the client does not support the release."""
    headers = {"Authorization": f"Bearer {ROOT}"}
    if key is not None:
        headers["Idempotency-Key"] = key
    status, response, _ = await http(method, f"{url}/v1/{path}", json=body, headers=headers)
    assert status < 300, response
    return response


async def append_to_topic(url: str) -> list[Any]:
    """Append by the topic's name in each way that can be retried, and return the receipts."""
    receipt = await call(url, "POST", "streams/topic/records", RECORDS, key="append")
    done = await call(url, "POST", "tx", {"appends": [{"stream": "topic", **RECORDS}]}, key="tx")
    return [receipt, *done["appends"]]


async def fill(nodes: Nodes, *roots: str) -> str:
    """Start all nodes with the release, and write; return the leader's URL."""
    for name in nodes.http:
        nodes.launch(name, *roots, release=RELEASE)
    url = nodes.url(await nodes.leader())

    async def has_level_9() -> bool:
        return (await call(url, "GET", "cluster"))["feature_level"] == 9

    await until(has_level_9)
    await call(url, "PUT", "streams/salaries")
    await call(url, "POST", "streams/salaries/records", RECORDS)
    await call(url, "PUT", "groups/payroll/streams/salaries/offset", {"offset": 1})
    await call(url, "PUT", "streams/topic", {"partitions": 3})
    await append_to_topic(url)
    return url


async def stop_all(nodes: Nodes) -> None:
    """Stop the nodes, once each has applied all that was written."""
    for name in nodes.http:
        await call(nodes.url(name), "GET", "streams?consistency=linearizable")
    for name in nodes.http:
        await nodes.halt(name)


async def check_whole(nodes: Nodes, name: str) -> None:
    """Check that a node has what `fill` wrote."""
    url = nodes.url(name)
    receipts = await append_to_topic(url)
    assert [(each["stream"], each["duplicate"]) for each in receipts] == [("topic@0", True)] * 2
    async with AsyncClient(url, token=ROOT, timeout=DEADLINE_S) as log:
        assert await log.committed_offset("payroll", "salaries") == 1
    for stream, count in ("salaries", 1), ("topic@0", 2), ("topic@2", 0):
        page = await call(url, "GET", f"streams/{stream}/records")
        assert [each["value"] for each in page["records"]] == ["secret"] * count


async def level_at(nodes: Nodes, name: str) -> int:
    return (await call(nodes.url(name), "GET", "cluster"))["feature_level"]


@asynccontextmanager
async def closed_to_strangers(nodes: Nodes) -> AsyncIterator[None]:
    """Send requests without a token to all addresses during the block; none may be served."""
    statuses: set[int] = set()

    async def knock(url: str, method: str, path: str, body: Any) -> None:
        while True:
            with suppress(aiohttp.ClientError, OSError):
                statuses.add((await http(method, f"{url}/v1/{path}", json=body))[0])
            await asyncio.sleep(0.05)

    tasks = [
        asyncio.create_task(knock(url, *request))
        for url in nodes.urls
        for request in ANONYMOUS_REQUESTS
    ]
    try:
        yield
        await until(lambda: 401 in statuses, "a refusal")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert statuses <= {401, 503}


async def test_cluster_starts_whole_and_closed(nodes: Nodes) -> None:
    url = await fill(nodes, ROOT)
    limits = {"name": "reader", "role": "read", "streams": ["salaries"], "groups": []}
    reader = (await call(url, "POST", "tokens", limits))["token"]
    await stop_all(nodes)

    async with closed_to_strangers(nodes):
        for name in "n1", "n2":
            nodes.launch(name, ROOT)
        await nodes.leader()
        for name in "n1", "n2":
            await check_whole(nodes, name)
            assert await level_at(nodes, name) == BASE_LEVEL
        async with AsyncClient(nodes.url("n1"), token=reader, timeout=DEADLINE_S) as log:
            assert [record.value for record in await log.read("salaries")] == [b"secret"]
            with pytest.raises(Forbidden):
                await log.read("topic")

        await nodes.expect_refusal_to_run("n3")
        nodes.launch("n3", ROOT)
        await nodes.leader()
        await check_whole(nodes, "n3")

        async def has_newest_level() -> bool:
            return await level_at(nodes, "n3") == NEWEST_LEVEL

        await until(has_newest_level)

    await stop_all(nodes)
    for name in nodes.http:
        await nodes.expect_refusal_to_run(name)  # alone, so its own folder tells it


async def test_member_without_its_root_token_stops(nodes: Nodes) -> None:
    await fill(nodes, ROOT)
    await stop_all(nodes)

    async with closed_to_strangers(nodes):
        nodes.launch("n1", ROOT)
        await nodes.expect_refusal_to_run("n2")
        nodes.launch("n2", ROOT)
        await nodes.leader()
        await check_whole(nodes, "n2")


async def test_absent_member_counts_as_having_a_root_token(nodes: Nodes) -> None:
    """The root token came after the last audited action, so there is no audit stream."""
    await fill(nodes)
    await stop_all(nodes)

    nodes.launch("n1", ROOT)
    nodes.launch("n2")
    assert await nodes.exit_code("n2") == 2
    assert REQUIRES_TOKENS in nodes.log_of("n2")
    nodes.launch("n3", ROOT)
    await nodes.leader()
    await check_whole(nodes, "n3")


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
async def test_nodes_that_all_lack_the_root_token_do_not_start(
    nodes: Nodes, is_killed: bool
) -> None:
    """After a kill, only the logs have the audit stream."""
    await fill(nodes, ROOT)
    if is_killed:
        for name in nodes.http:
            await call(nodes.url(name), "GET", "streams?consistency=linearizable")
        nodes.kill()
        assert not (nodes.data_of("n1") / "checkpoint").exists()
    else:
        await stop_all(nodes)

    assert await nodes.check("n1") == (True, True)
    for name in nodes.http:
        await nodes.expect_refusal_to_run(name)  # alone, so it has served nothing
    for name in nodes.http:
        nodes.launch(name, ROOT)
    await check_whole(nodes, await nodes.leader())


async def test_cluster_that_had_turned_tokens_off_follows_the_refusal(nodes: Nodes) -> None:
    await fill(nodes, ROOT)
    await stop_all(nodes)
    for name in nodes.http:
        nodes.launch(name, release=RELEASE)
    await nodes.leader()
    await stop_all(nodes)

    await nodes.expect_refusal_to_run("n1")
    way = "start the nodes with a root token, run `cute token off`, and restart them without it"
    assert way in nodes.log_of("n1")
    nodes.variables["CUTE_TOKEN"] = "new"
    for name in nodes.http:
        nodes.launch(name, "new")
    await nodes.leader()
    assert (await nodes.cute("token", "off", token="new")).code == 0
    for name in nodes.http:
        await nodes.restart(name)
    for name in nodes.http:
        assert await nodes.values(name, None) == [b"secret"]


async def test_cluster_that_never_had_tokens_stays_open(nodes: Nodes) -> None:
    await fill(nodes)
    await stop_all(nodes)
    assert await nodes.check("n1") == (False, False)
    for name in nodes.http:
        nodes.launch(name)
    assert await nodes.values(await nodes.leader(), None) == [b"secret"]
