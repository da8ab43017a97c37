"""Concurrent small reads share a request, and no caller notices."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial

import pytest

from cute_logger.client import (
    AsyncClient,
    BeyondHighWatermark,
    CuteError,
    OffsetTrimmed,
    PartitionRequired,
    Record,
    UnknownKey,
)
from cute_logger.client.transport import caller
from cute_logger.client.transport.calls import shared_reads, sharing
from cute_logger.client.transport.links.http import HttpPool
from cute_logger.node.http import late_reads
from cute_logger.node.http import shared_reads as node_shared_reads
from cute_logger.node.requests.admission import access
from cute_logger.node.requests.admission.time_slices import page_cost_us
from cute_logger.node.requests.budgets import SMALL_BYTES
from cute_logger.replication.streams.search.searches import Searches
from support.activity import ROOT, bearer, with_tokens
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

KEYS = [b"a,b", b"a b", b"%41", b"\xff\x00", "é/..".encode(), *(b"k%d" % n for n in range(7))]


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stall of the machine neither splits a request nor makes its reads go alone."""
    monkeypatch.setattr(sharing, "LATER_S_MAX", DEADLINE_S)
    monkeypatch.setattr(sharing, "LATER_SHARE_MAX", 0.5)
    monkeypatch.setattr(shared_reads, "APART_S", DEADLINE_S)
    monkeypatch.setattr(node_shared_reads, "WAIT_S", DEADLINE_S)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of reads in each request for records or keys."""
    sizes, request = [], HttpPool.request

    def counting(self, method, node, target, *, headers, **options):
        if method == "GET" and ("/records?" in target or "/keys?" in target):
            sizes.append(headers["Cute-Also"].count(",") + 2 if "Cute-Also" in headers else 1)
        return request(self, method, node, target, headers=headers, **options)

    monkeypatch.setattr(HttpPool, "request", counting)
    return sizes


async def fill(log: AsyncClient, stream: str = "s") -> None:
    await log.create_stream(stream)
    await log.create_index(stream, "by-key", on="key")
    await log.produce(stream, [Record(b"old", key) for key in KEYS])
    await log.produce(stream, [Record(b"new " + key, key, {"h": "v"}) for key in KEYS])


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await fill(log)
        yield log


def comparable(outcome: object) -> object:
    if isinstance(outcome, CuteError):
        return type(outcome), str(outcome), outcome.facts
    return replace(outcome, index=0, lag_ms=0) if hasattr(outcome, "lag_ms") else outcome


async def together_and_alone(call, items) -> list:
    """Return the outcomes of concurrent calls, which must be those of the same calls in turn."""
    together = await asyncio.gather(*map(call, items), return_exceptions=True)
    alone = [(await asyncio.gather(call(item), return_exceptions=True))[0] for item in items]
    assert [*map(comparable, together)] == [*map(comparable, alone)]
    return together


@pytest.mark.quick
async def test_keys_are_found_as_if_alone(log, sent) -> None:
    await log.produce("s", None, key=KEYS[1])
    found = await together_and_alone(lambda key: log.get("s", key), [*KEYS, b"missing"])
    assert sent[:3] == [1, 12, 1]
    assert [isinstance(each, UnknownKey) for each in found] == [False, True] + [False] * 10 + [True]
    assert found[3].value == b"new \xff\x00"


@pytest.mark.parametrize("limit", [1, 10])
async def test_pages_are_read_as_if_alone(log, sent, limit: int) -> None:
    await log.trim("s", 2)
    offsets = [5, 1, *range(2, 12), 24, 25]
    pages = await together_and_alone(lambda at: log.read_page("s", at, limit=limit), offsets)
    assert sent[:2] == [1, 13]
    assert isinstance(pages[1], OffsetTrimmed)
    assert isinstance(pages[-1], BeyondHighWatermark)
    assert [record.offset for record in pages[2].records] == [*range(2, 2 + limit)]


async def test_reads_with_other_options_do_not_mix(log, sent) -> None:
    await fill(log, "t")
    await log.produce("t", "other", key=KEYS[0])
    gets = [("s", {}), ("t", {}), ("s", {"as_of": 0}), ("s", {"partition": "all"})] * 3
    await together_and_alone(lambda each: log.get(each[0], KEYS[0], **each[1]), gets)
    options = [{"limit": 1}, {"limit": 2}, {"limit": 2, "order": "desc"}, {"limit": 2, "until": 4}]
    options += [{"limit": 2, "key": KEYS[4]}, {"limit": 2, "append_time": True}]
    options += [{"limit": 1, "stream_id": "other"}, {"limit": 2, "max_bytes": 1}]
    await together_and_alone(lambda each: log.read_page("s", 3, **each), options * 3)
    assert sent.count(3) >= 4


async def test_topic_is_read_as_if_alone(log) -> None:
    await log.create_stream("topic", partitions=3)
    for key in KEYS:
        await log.produce("topic", key, key=key)
    found = await together_and_alone(lambda key: log.get("topic", key), KEYS)
    assert len({record.stream for record in found}) == 3
    pages = await together_and_alone(lambda _: log.read_page("topic@0", 0, limit=2), range(4))
    assert pages[-1].stream == "topic@0"
    refused = await together_and_alone(lambda _: log.read_page("topic", 0, limit=2), range(4))
    assert isinstance(refused[-1], PartitionRequired)


@pytest.mark.parametrize("size", [12_000, 200_000])
async def test_large_records_go_alone(node, log, sent, monkeypatch, size: int) -> None:
    for key in KEYS:
        await log.produce("s", key.ljust(size), key=key)
    sizes, send = [], node_shared_reads.send_encoded
    monkeypatch.setattr(
        node_shared_reads,
        "send_encoded",
        lambda request, body: sizes.append(len(body)) or send(request, body),
    )
    await together_and_alone(lambda key: log.get("s", key), KEYS)
    await together_and_alone(lambda at: log.read("s", at, limit=1), range(24, 36))
    assert len(sizes) == 2
    assert max(sizes) < SMALL_BYTES + 100
    sent.clear()
    await asyncio.gather(*(log.get("s", key) for key in KEYS))
    assert sent == [1] * len(KEYS)
    assert not node.held_for_requests()


async def test_read_that_waits_delays_no_other(node, log, monkeypatch) -> None:
    monkeypatch.setattr(node_shared_reads, "WAIT_S", 0.01)
    indexes, may_finish = node.replica.indexes, asyncio.Event()
    newest = indexes.newest

    async def slow_for_one(stream, key, as_of):
        if key == KEYS[2]:
            await may_finish.wait()
        return await newest(stream, key, as_of)

    monkeypatch.setattr(indexes, "newest", slow_for_one)
    calls = [asyncio.create_task(log.get("s", key)) for key in KEYS]
    await until(lambda: sum(call.done() for call in calls) == len(KEYS) - 1)
    may_finish.set()
    assert [record.key for record in await asyncio.gather(*calls)] == KEYS


@pytest.fixture
def looked_up(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, bytes]]:
    """The number of look-ups of each key in each partition."""
    counts, last = Counter[tuple[str, bytes]](), Searches.last

    def counting(self, stream, key, *arguments):
        counts[stream.name, key] += 1
        return last(self, stream, key, *arguments)

    monkeypatch.setattr(Searches, "last", counting)
    return counts


@pytest.mark.parametrize("kind", ["stream", "topic", "compressed", "large"])
async def test_costly_reads_go_alone_before_they_begin(log, sent, looked_up, kind: str) -> None:
    await log.create_stream("t", partitions=4 if kind == "topic" else 1)
    if kind == "large":
        await log.create_index("t", "by-key", on="key")
    for key in KEYS:
        records = [Record(b"x" * 70_000, key)] if kind == "large" else [Record(b"x" * 99, key)] * 90
        await log.produce("t", records, compression="zstd" if kind == "compressed" else None)
    assert [each.key for each in await asyncio.gather(*(log.get("t", k) for k in KEYS))] == KEYS
    assert sent == [1, 11] + [1] * 11
    assert set(looked_up.values()) == {1}


@pytest.mark.parametrize("has_index", [False, True])
async def test_cheap_keys_share_a_request(log, sent, has_index: bool) -> None:
    await log.create_stream("t")
    if has_index:
        await log.create_index("t", "by-key", on="key")
        await log.produce("t", [Record(b"x" * 99, b"other")] * 1000)
    await log.produce("t", [Record(b"x", key) for key in KEYS])
    await asyncio.gather(*(log.get("t", key) for key in KEYS))
    assert sent == [1, 11]


@pytest.mark.parametrize("kind", ["keys", "keys of a topic", "pages"])
async def test_slow_reads_are_done_once(node, log, sent, monkeypatch, kind: str) -> None:
    monkeypatch.setattr(node_shared_reads, "WAIT_S", 0.01)
    monkeypatch.setattr(late_reads, "KEEP_S", DEADLINE_S)
    await log.create_stream("t", partitions=3)
    for key in KEYS:
        await log.produce("t", key, key=key)
    items, owner, name = [*KEYS, b"missing"], node.replica.indexes, "newest"
    call = partial(log.get, "s")
    if kind == "keys of a topic":
        name, call = "last_in_topic", partial(log.get, "t")
    elif kind == "pages":
        items, owner, name = range(13), node.replica.reads, "read"
        call = partial(log.read, "s", limit=1)
    expected = await together_and_alone(call, items)
    read, begun, gates = getattr(owner, name), [], {item: asyncio.Event() for item in items}

    async def slow(stream, item, *arguments, **options):
        begun.append(item)
        await gates[item].wait()
        return await read(stream, item, *arguments, **options)

    monkeypatch.setattr(owner, name, slow)
    sent.clear()
    calls = {item: asyncio.create_task(call(item)) for item in items}
    await until(lambda: len(sent) == 3)  # one alone, the shared one, and the one for its rest
    await log.produce("s", b"a write meanwhile")
    for item in reversed(items):
        gates[item].set()
        await asyncio.wait([calls[item]])  # while the earlier ones still wait
    found = await asyncio.gather(*calls.values(), return_exceptions=True)
    assert [*map(comparable, found)] == [*map(comparable, expected)]
    assert sorted(begun) == sorted(items)


async def test_slow_reads_are_collected_at_their_follower(cluster, sent, monkeypatch) -> None:
    monkeypatch.setattr(node_shared_reads, "WAIT_S", 0.01)
    monkeypatch.setattr(late_reads, "KEEP_S", DEADLINE_S)
    monkeypatch.setattr(caller, "READS_PER_FOLLOWER", 1)
    last, begun, may_finish = Searches.last, [], asyncio.Event()

    async def slow(self, stream, key, *arguments):
        begun.append(key)
        await may_finish.wait()
        return await last(self, stream, key, *arguments)

    urls = [node.config.http_url for node in cluster]
    async with AsyncClient(urls, read_from="followers", timeout=DEADLINE_S) as log:
        await fill(log)
        monkeypatch.setattr(Searches, "last", slow)
        found = asyncio.gather(*(log.get("s", key) for key in KEYS))
        await until(lambda: len(sent) >= 3)  # one alone, the shared one, and the one for its rest
        may_finish.set()
        assert [each.key for each in await found] == KEYS
    assert sorted(begun) == sorted(KEYS)


async def test_handle_works_once_for_its_own_request(node, log, monkeypatch) -> None:
    monkeypatch.setattr(node_shared_reads, "WAIT_S", 0.1)
    monkeypatch.setattr(late_reads, "KEEP_S", 5)
    await fill(log, "t")
    newest, may_finish = node.replica.indexes.newest, asyncio.Event()

    async def slow_for_one(stream, key, as_of):
        if key == b"k1":
            await may_finish.wait()
        return await newest(stream, key, as_of)

    async def ask(rest: str, stream: str = "s") -> list:
        headers = {"Cute-Also": "k1", "Cute-Rest": rest}
        path = f"/v1/streams/{stream}/keys?key=k0"
        return await node.call("GET", path, status=200, headers=headers)

    await asyncio.gather(log.get("s", "k0"), log.get("s", "k1"))
    monkeypatch.setattr(node.replica.indexes, "newest", slow_for_one)
    (quick, handle), (_, abandoned) = await ask("keep"), await ask("keep")
    assert quick["key"] == "k0"
    may_finish.set()
    assert await ask(handle, "t") == await ask("unknown") == [None, None]
    delivered, slow = await ask(handle)
    assert (delivered, slow["key"]) == (None, "k1")
    assert await ask(handle) == [None, None]

    monkeypatch.setattr(late_reads, "LATE_MAX", 1)  # a result that waits for its client counts
    assert await ask("keep") == [None, None]
    await asyncio.sleep(late_reads.KEEP_S)
    assert await ask(abandoned) == [None, None]
    assert None not in await ask("keep")


async def test_reads_that_outlast_their_responses_are_bounded(node, log, monkeypatch) -> None:
    monkeypatch.setattr(node_shared_reads, "WAIT_S", 0.001)
    begun, may_finish = [], asyncio.Event()

    async def stuck(*arguments):
        begun.append(arguments)
        await may_finish.wait()
        raise OSError("the disk is gone")

    monkeypatch.setattr(node.replica.indexes, "newest", stuck)
    path, headers = "/v1/streams/s/keys?key=a", {"Cute-Also": ",".join("b" * 39)}
    for _ in range(5):
        assert await node.call("GET", path, status=200, headers=headers) == [None] * 40
    assert len(begun) == 80
    monkeypatch.undo()
    may_finish.set()

    async def is_served() -> bool:
        return None not in await node.call("GET", path, status=200, headers=headers)

    while not await is_served():
        await asyncio.sleep(0.01)


async def test_costly_pages_pay_as_if_alone(node, log, monkeypatch) -> None:
    await log.produce("s", [b"a" * 100] * 50, compression="zstd")
    costs, take = [], node.context.time_slices.take
    monkeypatch.setattr(
        node.context.time_slices,
        "take",
        lambda share, cost: costs.append(cost) or take(share, cost),
    )
    path = "/v1/streams/s/records?offset=0&limit=1"
    pages = await node.call("GET", path, status=200, headers={"Cute-Also": "1,30,31,32"})
    assert [page["records"][0]["offset"] for page in pages] == [0, 1, 30, 31, 32]
    assert costs.count(page_cost_us(1)) == 3


async def test_cancelled_read_affects_no_other(log) -> None:
    calls = [asyncio.create_task(log.get("s", key)) for key in KEYS]
    for cancelled in calls[1:4]:
        await asyncio.sleep(0)
        cancelled.cancel()
    assert [record.key for record in await asyncio.gather(*calls[4:])] == KEYS[4:]


async def test_node_that_misses_the_header_serves_the_first_read(log, monkeypatch) -> None:
    request = HttpPool.request

    def without_header(self, *arguments, headers, **options):
        kept = {name: text for name, text in headers.items() if name != "Cute-Also"}
        return request(self, *arguments, headers=kept, **options)

    monkeypatch.setattr(HttpPool, "request", without_header)
    await together_and_alone(lambda at: log.read_page("s", at, limit=1), range(5))
    await together_and_alone(lambda key: log.get("s", key), [KEYS[0], b"missing", *KEYS])


async def test_shared_reads_see_every_acknowledged_write(cluster, sent) -> None:
    leader, follower, _ = (node.config.http_url for node in cluster)
    async with AsyncClient(leader) as writer, AsyncClient(follower) as reader:
        await fill(writer)
        for value in b"1", b"2", b"3":
            await writer.produce("s", [Record(value, key) for key in KEYS])
            found = await asyncio.gather(*(reader.get("s", key) for key in KEYS))
            assert {record.value for record in found} == {value}
    assert max(sent) > 1


async def test_node_counts_each_read(node, log) -> None:
    await log.produce("s", b"x" * 100_000, key="large")
    keys = [*KEYS, b"large", b"missing", b"missing too"]
    await asyncio.gather(*(log.get("s", key) for key in keys), return_exceptions=True)
    await until(lambda: not node.context.in_flight)
    metrics = node.context.traffic.requests.items()
    by_status = Counter({status: n for (path, _, status), n in metrics if path.endswith("/keys")})
    assert by_status == {"2xx": len(KEYS) + 1, "4xx": 2}
    rows = node.context.activity.clients.rows.items()
    assert [usage.requests for (*_, kind), usage in rows if kind == "read"] == [len(keys)]


@with_tokens
async def test_quota_counts_each_read(cluster, monkeypatch) -> None:
    node = cluster[0]
    async with AsyncClient(node.config.http_url, token=ROOT) as root:
        await fill(root)
        token = await root.create_token("app", "read", requests_per_s=8)
    clock = type("Clock", (), {"monotonic": lambda: 10**6, "time": access.time.time})
    monkeypatch.setattr(access, "time", clock)

    async def status_of(offsets: str) -> int:
        url, headers = node.url("/v1/streams/s/records?offset=0&limit=1"), bearer(token)
        async with node.http.get(url, headers=headers | {"Cute-Also": offsets}) as response:
            return response.status

    # Nine are admitted at once. A read without a result does not count, and a refusal counts once.
    asked = "1,2,99,99,99,99", "1,2,3,4,5,6", "1,2,3,4", "1"
    assert [await status_of(offsets) for offsets in asked] == [200, 429, 200, 429]


@pytest.mark.parametrize(
    ("query", "also"),
    [
        ("records?offset=0&limit=1", ",".join("1" * 64)),
        ("keys?key=a", "," * 63),
        ("records?offset=0&limit=1", "1,x"),
        ("records?offset=0&limit=1", "-1"),
        ("records?offset=0&limit=11", "1"),
        ("records?limit=1", "1"),
        ("records?offset=0&limit=1&wait_ms=10", "1"),
        ("records?offset=0&limit=1&contains=a", "1"),
        ("records?offset=5&limit=1&order=desc", "1"),
    ],
)
async def test_node_bounds_shared_reads(node, log, query: str, also: str) -> None:
    path, headers = f"/v1/streams/s/{query}", {"Cute-Also": also}
    problem = await node.refused("GET", path, "invalid_request", headers=headers)
    assert problem["field"] == "Cute-Also"
