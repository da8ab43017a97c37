"""Consumers on a real node: who gets which records, and exactly-once processing."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ClientUnusable,
    CommitReceipt,
    Consumer,
    Gap,
    Lease,
    LeaseLost,
    OutcomeUnknown,
    Record,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.aio.concurrency import cancel_tasks
from cute_logger.client.consumer import held_lease, topic_lease
from cute_logger.replication.engine.engine import TICK_S
from support.tcp_proxy import TcpProxy
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("form")]
every_form = pytest.mark.parametrize("form", ["stream", "topic", "log"], indirect=True)
"""For tests that use no committed offset: in the global order, it is not that of a record."""

SOON_S = 60.0
LEASE = Lease("billing", "orders", "m", 1, 15_000, None, 1)


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    """A client of a node that has five orders."""
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        await log.produce("orders", [b"a", b"b", b"c", b"d", b"e"])
        yield log


async def taken(orders: Consumer, count: int) -> list[bytes | None]:
    """Return the values of the next `count` records; the last one is left unfinished."""
    async with asyncio.timeout(SOON_S):
        return [(await anext(orders)).value for _ in range(count)]


async def until_committed(log: AsyncClient, offset: int) -> None:
    async with asyncio.timeout(SOON_S):
        while await log.committed_offset("billing", "orders") != offset:
            await asyncio.sleep(0.01)


async def until_renewed(log: AsyncClient, *, times: int) -> None:
    """Wait until the lease has been renewed `times` times; fail if it expires."""
    left_ms, renewals = 0, 0
    while renewals < times:
        (position,) = (await log.group("billing")).streams
        assert position.lease is not None
        assert position.lease.expires_in_ms
        renewals += position.lease.expires_in_ms > left_ms
        left_ms = position.lease.expires_in_ms


@pytest.mark.quick
async def test_consumer_resumes_after_processed_records(log: AsyncClient) -> None:
    async with log.consume("orders", group="billing") as orders:
        assert await taken(orders, 3) == [b"a", b"b", b"c"]
    assert await log.committed_offset("billing", "orders") == 2

    async def fail() -> None:
        async with log.consume("orders", group="billing") as orders:
            async for record in orders:
                assert record.value == b"c"
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    async with log.consume("orders", group="billing") as orders:
        assert await taken(orders, 1) == [b"c"]
    async with log.consume("orders", group="audit") as orders:
        assert await taken(orders, 1) == [b"a"]


async def test_consumer_commits_after_the_handler(log: AsyncClient) -> None:
    async with log.consume("orders", group="billing") as orders:
        await taken(orders, 4)
        await until_committed(log, 3)


async def test_a_loop_is_stopped_between_two_records(log: AsyncClient) -> None:
    async with log.consume("orders", group="billing") as orders:
        async for record in orders:
            if record.value == b"c":
                orders.stop()
    assert await log.committed_offset("billing", "orders") == 3
    async with log.consume("orders", group="billing") as orders, asyncio.timeout(SOON_S):
        async for record in orders:
            if record.value == b"e":
                asyncio.get_running_loop().call_later(0.05, orders.stop)
    assert await log.committed_offset("billing", "orders") == 5


@pytest.mark.quick
async def test_output_records_are_appended_atomically_with_the_commit(log: AsyncClient) -> None:
    await log.create_stream("invoices")
    async with log.consume("orders", group="billing") as orders:
        with pytest.raises(ValueError, match="no current record"):
            await orders.transact([TxAppend("invoices", b"?")])
        async for record in orders:
            assert record.value is not None
            receipt = await orders.transact([TxAppend("invoices", b"for " + record.value)])
            assert receipt.commits[0].offset == (record.offset or 0) + 1
            with pytest.raises(ValueError, match="once"):
                await orders.transact()
            if record.value == b"b":
                break
    assert [each.value for each in await log.read("invoices")] == [b"for a", b"for b"]
    assert await log.committed_offset("billing", "orders") == 2


@pytest.mark.quick
@every_form
async def test_another_member_takes_over_when_the_first_leaves(log: AsyncClient) -> None:
    async with asyncio.timeout(SOON_S):
        async with log.consume("orders", group="billing") as orders:
            second = asyncio.create_task(log.consume("orders", group="billing").__aenter__())
            assert await taken(orders, 3) == [b"a", b"b", b"c"]
            assert not second.done()
        async with await second as orders:
            assert await taken(orders, 1) == [b"c"]


@every_form
async def test_new_member_replaces_an_older_one_with_the_same_name(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "HOLD_MS", 50)

    async def replace() -> None:
        async with log.consume("orders", group="billing", member="m1") as older:
            await taken(older, 2)
            async with log.consume("orders", group="billing", member="m1") as newer:
                assert (await taken(newer, 1))[0] in (b"a", b"b")
                with pytest.raises(LeaseLost):
                    await older.transact()
                async for _ in older:
                    pass

    async with asyncio.timeout(SOON_S):
        with pytest.raises(LeaseLost):
            await replace()


SCRIPT = """
import sys
from cute_logger import Client
url, form = sys.argv[1:]
partition = "all" if form == "topic" else None
with Client(url) as log, log.consume("orders", group="billing", partition=partition) as orders:
    for record in orders:
        print(record.offset, flush=True)
        if record.offset == 2:
            sys.stdin.read()
"""


@pytest.mark.real
async def test_another_member_takes_over_immediately_after_a_crash(
    node, log: AsyncClient, form: str
) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-c", SCRIPT, node.config.http_url, form),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    async with asyncio.timeout(SOON_S):
        while await process.stdout.readline() != b"2\n":
            pass
        await until_committed(log, 2)
        process.kill()
        await process.wait()
        async with log.consume("orders", group="billing") as orders:
            assert await taken(orders, 1) == [b"c"]
            (position,) = (await log.group("billing")).streams
            assert position.lease is not None


DYING_SCRIPT = """
import os, sys
from cute_logger import Client
from cute_logger.client.consumer import held_lease
held_lease.TTL_MS, held_lease.TRY_S, held_lease.HOLD_MS = 3_600_000, 60, 60_000
url, form = sys.argv[1:]
partition = "all" if form == "topic" else None
with Client(url) as log, log.consume("orders", group="billing", partition=partition):
    os._exit(9)
"""


@pytest.mark.real
async def test_consumer_that_crashes_on_entry_is_replaced_immediately(
    node, log: AsyncClient, form: str
) -> None:
    arguments = node.config.http_url, form
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", DYING_SCRIPT, *arguments)
    async with asyncio.timeout(SOON_S):
        assert await process.wait() == 9
        async with log.consume("orders", group="billing") as orders:
            assert await taken(orders, 1) == [b"a"]


@every_form
async def test_cancelled_entry_leaves_no_lease(log: AsyncClient, monkeypatch) -> None:
    async def give_up(*_: object) -> None:
        raise asyncio.CancelledError

    monkeypatch.setattr(held_lease.HeldLease, "wait_for_renewal", give_up)
    with pytest.raises(asyncio.CancelledError):
        await log.consume("orders", group="billing").__aenter__()
    await log.lease("billing", "orders", member="another")


async def test_a_lease_lasts_as_long_as_a_handler(
    node, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "HOLD_MS", 100)
    is_done = threading.Event()

    def consume() -> list[bytes | None]:
        values = []
        with (
            Client([node.config.http_url]) as log,
            log.consume("orders", group="billing") as orders,
        ):
            for record in orders:
                values.append(record.value)
                if record.value == b"b":
                    is_done.wait()
                if record.value == b"e":
                    threading.Timer(0.05, orders.stop).start()
        return values

    working = asyncio.create_task(asyncio.to_thread(consume))
    async with asyncio.timeout(SOON_S):
        await until_committed(log, 1)
        await until_renewed(log, times=3)
        is_done.set()
        assert await working == [b"a", b"b", b"c", b"d", b"e"]
    assert await log.committed_offset("billing", "orders") == 5


@every_form
async def test_consumer_paused_beyond_its_lease_yields_no_records(
    node, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "TTL_MS", 500)
    monkeypatch.setattr(held_lease, "HOLD_MS", 50)
    is_asleep, is_awake = threading.Event(), threading.Event()
    seen = []

    def consume() -> None:
        with (
            Client([node.config.http_url]) as log,
            log.consume("orders", group="billing") as orders,
        ):
            seen.append(next(orders).value)
            log._thread.call_later(0, lambda: is_asleep.set() or is_awake.wait())
            is_awake.wait()
            seen.append(next(orders).value)

    sleeping = asyncio.create_task(asyncio.to_thread(consume))
    async with asyncio.timeout(SOON_S):
        await asyncio.to_thread(is_asleep.wait)
        async with log.consume("orders", group="billing") as orders:
            assert await taken(orders, 1) == [b"a"]
            is_awake.set()
            with pytest.raises(LeaseLost):
                await sleeping
    assert seen == [b"a"]


@every_form
async def test_expired_lease_is_renewed_if_uncontested(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "HOLD_MS", 50)
    async with log.consume("orders", group="billing") as orders:
        assert await taken(orders, 2) == [b"a", b"b"]
        orders._held._ends_at = 0
        assert await taken(orders, 3) == [b"c", b"d", b"e"]


@pytest.mark.parametrize("form", ["topic"], indirect=True)
async def test_no_record_is_delivered_after_the_lease_of_a_later_partition_expired(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_lease, "TTL_MS", 500)  # not that of the first partition
    await log.create_stream("payments", partitions=2)
    await log.produce("payments@1", ["a", "b"])
    request_lease, may_renew = log._request_lease, asyncio.Event()

    async def delay_renewal(group: str, stream: str, member: str, *args: Any, **options: Any):
        if stream == "payments@1" and member != "another":
            await may_renew.wait()
        return await request_lease(group, stream, member, *args, **options)

    async def take_over() -> Lease | None:
        with suppress(LeaseLost):
            return await log.lease("billing", "payments@1", member="another")

    async def outlive() -> None:
        async with log.consume("payments", group="billing") as payments:
            assert await taken(payments, 1) == [b"a"]
            monkeypatch.setattr(log, "_request_lease", delay_renewal)
            await until(take_over)
            delivered.extend(await payments.batch(1, timeout=0.05))
            may_renew.set()
            delivered.append(await anext(payments))

    delivered: list[Record] = []
    async with asyncio.timeout(SOON_S):
        with pytest.raises(LeaseLost):
            await outlive()
    assert delivered == []


@pytest.mark.parametrize("form", ["topic"], indirect=True)
async def test_holder_allows_for_a_lease_that_counts_from_a_stale_log_time(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    for module in held_lease, topic_lease:
        monkeypatch.setattr(module, "uptime_s", lambda: now_s)
    held = held_lease.HeldLease(log, "billing", "orders", None)
    lease = await held.acquire()
    assert 0 < held.remaining_s < lease.expires_in_ms / 1000 - TICK_S

    now_s += 100
    renewing = asyncio.create_task(held.keep_renewing(lease))
    await until(lambda: held.remaining_s > 0, "the lease to be renewed")
    await cancel_tasks(renewing)
    assert held.remaining_s < held_lease.TTL_MS / 1000 - TICK_S

    monkeypatch.setattr(topic_lease, "TTL_MS", 5000)  # shorter than that of the first partition
    await log.create_stream("payments", partitions=2)
    async with log.consume("payments", group="billing") as payments:
        assert 0 < payments._held.remaining_s < 5 - TICK_S
        await payments._held._renew_others()
        assert 0 < payments._held.remaining_s < 5 - TICK_S


async def test_a_renewal_is_tried_twice_before_the_lease_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, tries_ended_at = 0.0, []

    class Silent:
        """A cluster that renews a lease once, and then stops responding."""

        async def _request_lease(
            self, *_: object, hold_ms: int, timeout: float, **__: object
        ) -> Lease:
            nonlocal now
            if not now:
                now += hold_ms / 1000
                return LEASE
            now += hold_ms / 1000 + timeout
            if now > held_lease.TTL_MS / 1000:
                raise ZeroDivisionError
            tries_ended_at.append(now)
            raise OutcomeUnknown("no answer")

    monkeypatch.setattr(held_lease, "uptime_s", lambda: now)
    held = held_lease.HeldLease(Silent(), "billing", "orders", None)
    with pytest.raises(ZeroDivisionError):
        await held.keep_renewing(LEASE)
    assert len(tries_ended_at) >= 2


async def test_leaving_keeps_the_lease_until_the_last_commit(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "TTL_MS", 2000)
    monkeypatch.setattr(held_lease, "HOLD_MS", 50)
    commit_offset = log.commit_offset

    async def commit_late(*place: Any, **options: Any) -> CommitReceipt:
        await until_renewed(log, times=3)
        return await commit_offset(*place, **options)

    async with log.consume("orders", group="billing") as orders:
        await taken(orders, 3)
        monkeypatch.setattr(log, "commit_offset", commit_late)
    assert await log.committed_offset("billing", "orders") == 2


@pytest.mark.parametrize("name", ["consume", "work"])
async def test_closing_the_client_ends_the_consumer_quietly(
    node, log: AsyncClient, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    async def close_under_a_loop() -> None:
        closing = Client([node.config.http_url])
        has_begun = threading.Event()

        def loop() -> None:
            with getattr(closing, name)("orders", group="billing") as orders:
                for _ in orders:
                    has_begun.set()

        looping = asyncio.create_task(asyncio.to_thread(loop))
        await asyncio.to_thread(has_begun.wait)
        await asyncio.to_thread(closing.close)
        with pytest.raises(ClientUnusable):
            await looping

    async with asyncio.timeout(SOON_S):
        await close_under_a_loop()
    gc.collect()  # what nobody has heard of is told then
    assert not caplog.messages


@every_form
async def test_consumer_is_usable_only_inside_its_block(log: AsyncClient) -> None:
    orders = log.consume("orders", group="billing")
    for _ in range(2):
        with pytest.raises(ClientUnusable, match=r"with log\.consume"):
            await anext(orders)
        async with orders:
            assert await taken(orders, 1) == [b"a"]


@every_form
async def test_cancelled_wait_misses_no_records(log: AsyncClient) -> None:
    async with log.consume("orders", group="billing") as orders:
        await taken(orders, 5)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await anext(orders)
        await log.produce("orders", b"f")
        assert await taken(orders, 1) == [b"f"]


async def test_removed_records_are_reported_or_skipped(log: AsyncClient) -> None:
    await log.commit_offset("billing", "orders", 1)
    await log.trim("orders", 3)
    for _ in range(2):
        with pytest.raises(Gap) as gap:
            async with log.consume("orders", group="billing") as orders:
                await taken(orders, 1)
        assert (gap.value.start, gap.value.end) == (1, 3)
    async with log.consume("orders", group="billing", on_gap="skip") as orders:
        assert await taken(orders, 2) == [b"d", b"e"]


@pytest.mark.parametrize("is_made_again", [True, False])
async def test_stream_deletion_ends_the_consumer(start_node, is_made_again: bool) -> None:
    async def outlive() -> None:
        async with log.consume("orders", group="billing") as orders:
            await taken(orders, 5)
            await until_committed(log, 4)
            await link.stop()  # a consumer that reads ahead would see the deletion by itself
            await node.replica.writes.delete_stream("orders", timeout_s=SOON_S)
            if is_made_again:
                await node.replica.writes.create_stream("orders", {}, timeout_s=SOON_S)
            await link.start()
            await taken(orders, 1)

    async with TcpProxy() as link, AsyncClient([link.url]) as log:
        node = await start_node(http_advertise=link.url)
        link.node = node.config.http
        await log.produce("orders", [b"a", b"b", b"c", b"d", b"e"], create=True)
        with pytest.raises(UnknownStream) as gone:
            await outlive()
    assert (gone.value.replaced_by is not None) is is_made_again
    assert ("restored" in str(gone.value)) is is_made_again


def values_of(records: list[Record]) -> bytes:
    return b"".join(record.value or b"" for record in records)


@every_form
async def test_batch_spans_pages_and_is_done_when_the_next_is_asked_for(log: AsyncClient) -> None:
    async with asyncio.timeout(SOON_S):
        async with log.consume("orders", group="billing") as orders:
            assert values_of(await orders.batch(2)) == b"ab"
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(orders.batch(4), 0.02)
            await log.produce("orders", ["f", "g"])
            assert values_of(await orders.batch(4)) == b"cdef"
        async with log.consume("orders", group="billing") as orders:
            assert values_of(await orders.batch(1)) == b"c"
            assert values_of(await orders.batch(100, timeout=0.02)) == b"defg"
            await orders.transact()
            assert await orders.batch(timeout=0) == []
        async with log.consume("orders", group="billing", until_empty=True) as orders:
            assert await orders.batch() == []


@every_form
async def test_new_group_starts_at_the_end_once(node, log: AsyncClient) -> None:
    def run() -> bytes:
        with Client(node.config.http_url) as client:
            found = []
            with client.consume(
                "orders", group="billing", start="latest", until_empty=True
            ) as orders:
                while batch := orders.batch(2):
                    found += batch
                assert orders.is_stopped
            return values_of(found)

    assert await asyncio.to_thread(run) == b""
    await log.produce("orders", ["f", "g", "h"])
    assert await asyncio.to_thread(run) == b"fgh"
    assert await asyncio.to_thread(run) == b""
    with pytest.raises(ValueError, match="start: expected one of earliest, latest"):
        log.consume("orders", group="billing", start="soon")


@pytest.mark.parametrize("form", ["log"], indirect=True)
async def test_filtered_consumer_commits_what_it_skipped_on_leaving(log: AsyncClient) -> None:
    await log.produce("orders", "x", key="rare")
    async with asyncio.timeout(SOON_S):
        async with log.consume_log("orders", group="billing", key="rare") as orders:
            await anext(orders)
            await log.produce("orders", "not for it")
            assert await orders.batch(timeout=0.02) == []
        assert (await log.group("billing")).streams[0].lag == 0
        await log.trim("orders", 7)
        await log.produce("orders", "y", key="rare")
        async with log.consume_log("orders", group="billing", key="rare"):
            pass  # leaving does not skip a record that matches
        async with log.consume_log("orders", group="billing", key="rare", until_empty=True) as rest:
            assert [record.value async for record in rest] == [b"y"]
