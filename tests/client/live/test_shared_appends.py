"""Concurrent appends share a batch, and no caller notices."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from itertools import count
from math import inf

import pytest

from cute_logger.client import (
    AsyncClient,
    ClusterUnreachable,
    InvalidRequest,
    OutcomeUnknown,
    Receipt,
    Record,
    RecordTooLarge,
    Throttled,
    UnknownStream,
)
from cute_logger.client.producer import producer_pool, shared_appends
from cute_logger.client.transport.calls import retry, sharing
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.node.requests.admission import access
from support.activity import ROOT, with_tokens
from support.lossy_proxy import LossyProxy
from support.tcp_proxy import TcpProxy
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

VALUES = [b"%d" % number for number in range(100)]
POST = b"POST /v1/streams/s/records"


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stall of the machine neither splits a batch nor ends a wait for an earlier append."""
    monkeypatch.setattr(sharing, "LATER_S_MAX", DEADLINE_S)
    monkeypatch.setattr(sharing, "LATER_SHARE_MAX", 0.5)
    monkeypatch.setattr(shared_appends, "TRIAL_S", DEADLINE_S)
    monkeypatch.setattr(producer_pool, "_ORDER_S", DEADLINE_S)


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    """A client with a framed connection, and the empty stream `s`."""
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.create_stream("s")
        for _ in range(2):
            await log.produce("warm", "a", create=True)
        yield log


@pytest.fixture
def http_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep clients at the URL that they were given, and off the framed protocol."""

    async def no_frames(*_: object, **__: object) -> None:
        return None

    monkeypatch.setattr(
        "cute_logger.client.transport.links.framed_pool.FramedPool.append", no_frames
    )
    monkeypatch.setattr("cute_logger.client.transport.endpoints.Endpoints.learn", lambda *_: None)


async def stored(log: AsyncClient, stream: str = "s") -> list[bytes]:
    return [record.value async for record in log.read_iter(stream)]


async def batch_sizes(node, stream: str = "s") -> list[int]:
    result = await node.replica.reads.read(stream, 0, bytes_max=1 << 23)
    return [batch.count for batch in result.batches]


def outcomes_of(*calls) -> asyncio.Future[list]:
    return asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.quick
async def test_each_call_gets_its_own_receipt(node, log) -> None:
    receipts = await asyncio.gather(*(log.produce("s", value, key=value) for value in VALUES))
    assert await batch_sizes(node) == [100]
    records = await log.read("s")
    assert [(record.key, record.value) for record in records] == [(each, each) for each in VALUES]
    for receipt, record in zip(receipts, records, strict=True):
        assert (receipt.first_offset, receipt.last_offset) == (record.offset, record.offset)
        assert (receipt.stream, receipt.count, receipt.timestamp) == ("s", 1, record.timestamp)
    assert log.session_token >= receipts[-1].index


@pytest.mark.parametrize(("size", "calls"), [(1, 2500), (2000, 100)])
async def test_batches_are_bounded_and_keep_their_order(node, size: int, calls: int) -> None:
    values = [(b"%d" % number).rjust(size) for number in range(calls)]
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await asyncio.gather(*(log.produce("s", value, create=True) for value in values))
        assert await stored(log) == values
    sizes = await batch_sizes(node)
    assert 3 <= len(sizes) <= 4
    assert max(sizes) <= 1000
    assert max(sizes) * size < 64 * 1024


async def test_other_appends_keep_their_places_in_the_global_order(node, log) -> None:
    await log.create_stream("t")
    large = b"x" * 5000
    calls = [
        ("s", b"0", {}),
        ("s", b"1", {}),
        ("s", large, {}),
        ("s", b"3", {}),
        ("t", b"4", {}),
        ("t", b"5", {}),
        ("s", b"6", {}),
        ("s", b"7", {}),
        ("s", [b"8", b"9"], {}),
        ("s", b"10", {}),
        ("s", b"11", {"timeout": 2 * DEADLINE_S}),
    ]
    await asyncio.gather(*(log.produce(name, value, **more) for name, value, more in calls))
    expected = [b"0", b"1", large, *VALUES[3:12]]
    assert [record.value for record in await log.read_log(["s", "t"])] == expected
    assert await batch_sizes(node) == [2, 1, 1, 2, 2, 1, 1]


async def test_appends_that_need_producers_keep_their_order(log, monkeypatch) -> None:
    register, second_is_done = log._pool._register, asyncio.Event()
    numbers = count()

    async def first_is_slower(*arguments):
        is_first = next(numbers) == 0
        producer = await register(*arguments)
        if is_first:
            await second_is_done.wait()
        second_is_done.set()
        return producer

    monkeypatch.setattr(log._pool, "_register", first_is_slower)
    receipts = await asyncio.gather(*(log.produce("s", ["a", "b"]) for _ in range(3)))
    assert [receipt.first_offset for receipt in receipts] == [0, 2, 4]


@pytest.mark.parametrize("option", [{"if_offset": 2}, {"idempotency_key": "k"}])
async def test_guarded_append_follows_the_calls_before_it(log, option: dict) -> None:
    calls = log.produce("s", "a"), log.produce("s", "b"), log.produce("s", "c", **option)
    assert [receipt.first_offset for receipt in await asyncio.gather(*calls)] == [0, 1, 2]


@pytest.mark.parametrize(
    ("config", "bad", "error"),
    [
        ({"max.message.bytes": 20}, Record(b"x" * 20, b"k"), RecordTooLarge),
        ({"max.message.bytes": 20}, Record(b"x", b"k", {"name": "é" * 8}), RecordTooLarge),
        ({"cleanup.policy": "compact"}, Record(b"x"), InvalidRequest),
    ],
    ids=["value", "headers", "no key"],
)
async def test_refused_record_fails_and_displaces_no_other(node, log, config, bad, error) -> None:
    await log.create_stream("strict", config=config)
    records = [Record(value, value) for value in VALUES[:40]]
    records[3] = records[7] = bad
    calls = []
    for number, record in enumerate(records):
        calls.append(asyncio.create_task(log.produce("strict", record)))
        if number % 10 == 9:
            await asyncio.sleep(0)  # later batches, while the first is in flight
            await asyncio.sleep(0)
    outcomes = await outcomes_of(*calls)
    assert [at for at, each in enumerate(outcomes) if isinstance(each, error)] == [3, 7]
    assert await stored(log, "strict") == [each.value for each in records if each is not bad]
    with pytest.raises(error) as alone:
        await log.produce("strict", bad)
    assert str(outcomes[3]) == str(alone.value)


async def test_batch_on_trial_delays_no_other_stream(log, monkeypatch) -> None:
    append, may_send = log._pool.append, asyncio.Event()

    async def slow_for_one(stream, *arguments, **options):
        if stream == "s":
            await may_send.wait()
        return await append(stream, *arguments, **options)

    monkeypatch.setattr(log._pool, "append", slow_for_one)
    slow = outcomes_of(log.produce("s", "a"), log.produce("s", "b"))
    others = outcomes_of(*(log.produce("warm", value, timeout=8 * DEADLINE_S) for value in "abc"))
    await asyncio.wait_for(others, DEADLINE_S / 8)
    assert not slow.done()
    may_send.set()
    await slow


async def test_first_appends_to_a_topic_keep_their_order(log) -> None:
    await log.create_stream("topic", partitions=3)
    await asyncio.gather(*(log.produce("warm", ["a", "b"]) for _ in range(3)))
    values = b"a", b"b", b"x" * 3000
    receipts = await asyncio.gather(*(log.produce("topic", each, key="k") for each in values))
    assert [receipt.first_offset for receipt in receipts] == [0, 1, 2]


async def test_eager_tasks_keep_their_order(node, log) -> None:
    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    calls = outcomes_of(*(log.produce("s", each) for each in ("0", ["1", "2"], "3", "4", "5")))
    loop.set_task_factory(None)
    await calls
    assert await stored(log) == VALUES[:6]
    assert await batch_sizes(node) == [1, 2, 3]


async def test_each_call_gets_an_error_of_its_own(log) -> None:
    errors = await outcomes_of(*(log.produce("missing", value) for value in VALUES[:5]))
    assert all(isinstance(error, UnknownStream) for error in errors)
    assert len(set(map(id, errors))) == 5


async def test_keys_reach_their_partitions(log) -> None:
    await log.create_stream("topic", partitions=3)
    receipts = await asyncio.gather(*(log.produce("topic", each, key=each) for each in VALUES))
    assert len({receipt.stream for receipt in receipts}) == 3
    for value, receipt in zip(VALUES[:20], receipts, strict=False):
        assert (await log.produce("topic", value, key=value)).stream == receipt.stream


@pytest.mark.parametrize("cancelled", [[0], [1], [0, 1], [0, 1, 2]])
async def test_call_that_is_cancelled_in_its_iteration_is_not_stored(log, cancelled) -> None:
    calls = [asyncio.create_task(log.produce("s", value)) for value in VALUES[:3]]
    await asyncio.sleep(0)
    for number in cancelled:
        calls[number].cancel()
    await outcomes_of(*calls)
    await log.produce("s", "last")
    kept = [value for number, value in enumerate(VALUES[:3]) if number not in cancelled]
    assert await stored(log) == [*kept, b"last"]


@pytest.mark.usefixtures("http_only")
async def test_call_that_ends_in_an_outage_is_not_stored_after_it(node, log) -> None:
    async with TcpProxy(node.config.http) as proxy, AsyncClient(proxy.url) as far:
        await far.produce("s", "before")
        await proxy.stop()
        await until(
            lambda: (
                not any(each.is_idle for each in far._caller._connections._http._idle[proxy.url])
            )
        )
        calls = [
            asyncio.create_task(far.produce("s", value, timeout=DEADLINE_S)) for value in VALUES[:3]
        ]
        hurried = await outcomes_of(*(far.produce("s", "hurried", timeout=0.2) for _ in range(2)))
        assert [type(error) for error in hurried] == [ClusterUnreachable] * 2
        calls[1].cancel()
        await proxy.start()
        await outcomes_of(*calls)
    assert await stored(log) == [b"before", b"0", b"2"]


async def test_call_that_is_cancelled_while_its_connection_opens_is_not_stored(node, log) -> None:
    connection = await log._caller._connections.framed.connection_to(node.config.http_url, None, 60)
    connection.pause_writing()
    calls = [asyncio.create_task(log.produce("s", value)) for value in VALUES[:3]]
    await until(lambda: log._caller._watch.has_attempts())
    calls[0].cancel()
    connection.resume_writing()
    await outcomes_of(*calls)
    assert await stored(log) == [b"1", b"2"]


@pytest.mark.usefixtures("http_only")
async def test_batch_whose_response_is_lost_is_stored_once(node, log) -> None:
    async def cancel_one() -> None:
        calls[1].cancel()

    proxy = LossyProxy(node.config.http, POST, 1, cancel_one)
    async with proxy, AsyncClient(proxy.url, timeout=DEADLINE_S) as far:
        calls = [asyncio.create_task(far.produce("s", value)) for value in VALUES[:3]]
        first, _, last = await outcomes_of(*calls)
    assert (first.first_offset, last.first_offset) == (0, 2)
    assert await stored(log) == VALUES[:3]


@pytest.mark.usefixtures("http_only")
async def test_refusal_after_a_lost_response_sends_no_call_again(node, log) -> None:
    async def recreate() -> None:
        await log.delete_stream("s")
        await log.create_stream("s", config={"cleanup.policy": "compact"})  # it needs keys

    proxy = LossyProxy(node.config.http, POST, 1, recreate)
    async with proxy, AsyncClient(proxy.url, timeout=DEADLINE_S) as far:
        errors = await outcomes_of(*(far.produce("s", value) for value in VALUES[:3]))
    assert [type(error) for error in errors] == [OutcomeUnknown] * 3
    assert len(set(map(id, errors))) == 3


@pytest.mark.usefixtures("http_only")
async def test_refused_record_is_left_out_after_a_lost_response(node, log) -> None:
    await log.alter_stream("s", {"max.message.bytes": 20})
    proxy = LossyProxy(node.config.http, POST, 1)
    async with proxy, AsyncClient(proxy.url, timeout=DEADLINE_S) as far:
        outcomes = await outcomes_of(*(far.produce("s", each) for each in ("a", "x" * 30, "b")))
    assert isinstance(outcomes[1], RecordTooLarge)
    assert await stored(log) == [b"a", b"b"]


def counted_appends(node) -> Counter[str]:
    """Return the appends to `s` in the node's table of clients, and all appends in its metrics."""
    rows = node.context.activity.clients.rows.items()
    metrics = node.context.traffic.requests.items()
    return Counter(
        clients=sum(
            usage.requests for (*_, name, kind), usage in rows if (name, kind) == ("s", "write")
        ),
        metrics=sum(number for (path, *_), number in metrics if path.endswith(("door", "records"))),
    )


async def test_node_counts_each_framed_call(node, log) -> None:
    before = counted_appends(node)
    await asyncio.gather(*(log.produce("s", value) for value in VALUES))
    assert counted_appends(node) - before == {"clients": 100, "metrics": 100}


@pytest.mark.usefixtures("http_only")
@pytest.mark.parametrize("is_relayed", [True, False])
async def test_follower_and_leader_count_each_call(cluster, monkeypatch, is_relayed) -> None:
    leader, follower, _ = cluster
    if not is_relayed:
        monkeypatch.setattr("cute_logger.node.http.handlers.relay_packing.APPEND_BYTES_MAX", 0)
    async with AsyncClient(follower.config.http_url, timeout=DEADLINE_S) as log:
        await log.create_stream("s")
        await asyncio.gather(*(log.produce("s", value) for value in VALUES))
    await until(lambda: counted_appends(follower) == {"clients": 100, "metrics": 100})
    await until(lambda: counted_appends(leader)["metrics"] == 100)


@with_tokens
@pytest.mark.parametrize(("calls", "admitted"), [(5, 5), (40, 8)])
async def test_quota_counts_each_call(cluster, monkeypatch, calls: int, admitted: int) -> None:
    """The quota has room for nine. The refusal of a shared batch counts once, as a probe would."""
    monkeypatch.setattr(Endpoints, "urls_to_probe", lambda *_: [])
    url = cluster[0].config.http_url
    async with AsyncClient(url, token=ROOT) as root:
        await root.create_stream("s")
        token = await root.create_token("app", "write", requests_per_s=8)
        async with AsyncClient(url, token=token, timeout=DEADLINE_S) as log:
            ticks = count(10**6, 10**3)
            clock = type("Clock", (), {"monotonic": lambda: next(ticks), "time": access.time.time})
            monkeypatch.setattr(access, "time", clock)
            while len(log._pool._free) < calls:  # registrations count too
                await asyncio.gather(*(log.produce("s", ["a", "b"]) for _ in range(calls)))
            now = next(ticks)
            clock.monotonic = lambda: now
            monkeypatch.setattr(retry, "pause_s", lambda *_, **__: inf)  # no call is retried
            outcomes = await outcomes_of(*(log.produce("s", "c") for _ in range(calls)))
            quota = cluster[0].context.access.caller(token)._requests
    assert Counter(map(type, outcomes)) == Counter({Receipt: admitted, Throttled: calls - admitted})
    assert quota._paid_at >= now - 1 + min(calls, 9) / 8


@pytest.mark.parametrize("text", ["0", "1001", "-1", "two", ""])
async def test_node_bounds_the_number_of_calls(node, text: str) -> None:
    await node.create("s")
    options = {"headers": {"Cute-Calls": text}, "json": {"records": [{"value": "a"}]}}
    problem = await node.refused("POST", "/v1/streams/s/records", "invalid_request", **options)
    assert problem["field"] == "Cute-Calls"
