"""A topic's consumer gets and commits its records in the order of their commits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    Gap,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    Record,
    TxAppend,
    TxCommit,
)
from cute_logger.client.consumer import consumer
from cute_logger.client.global_order import calls
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.global_order.source import NodePages
from cute_logger.client.older_nodes import small_transactions
from cute_logger.common.transactions import OLDER_COMMITS_MAX
from cute_logger.replication.levels import BASE_LEVEL
from support.waiting import until

pytestmark = pytest.mark.slow

GROUP: dict[str, Any] = {"group": "g"}
ROOT = "a-root-token-of-this-test"


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, timeout=120) as log:
        await log.create_stream("orders", partitions=4)
        await log.create_stream("results")
        yield log


@pytest.fixture
async def held_log(start_node, monkeypatch) -> AsyncIterator[AsyncClient]:
    """A client below feature level 11, whose consumers put at most two commits in a transaction."""
    monkeypatch.setattr(small_transactions, "OLDER_COMMITS_MAX", 2)
    node = await start_node(feature_level_max=BASE_LEVEL)
    async with AsyncClient(node.config.http_url, timeout=120) as log:
        await log.create_stream("orders", partitions=4)
        await log.create_stream("results")
        yield log


@pytest.fixture
def page_requests(monkeypatch: pytest.MonkeyPatch) -> list[LogOptions]:
    sent, log_page = [], NodePages.log_page

    async def note(self: NodePages, options: LogOptions, *args: Any) -> Any:
        sent.append(options)
        return await log_page(self, options, *args)

    monkeypatch.setattr(NodePages, "log_page", note)
    return sent


async def append(log: AsyncClient, partitions: Iterable[int], first: int = 0) -> None:
    """Append consecutive numbers, each to the next of `partitions`."""
    for number, partition in enumerate(partitions, first):
        await log.produce(f"orders@{partition}", str(number))


def numbers(records: Iterable[Record]) -> list[int]:
    return [int(record.value) for record in records]


async def drain(log: AsyncClient, **options: Any) -> list[int]:
    async with log.consume("orders", until_empty=True, **GROUP | options) as records:
        return numbers([record async for record in records])


async def offsets(log: AsyncClient) -> list[int | None]:
    return [await log.committed_offset("g", f"orders@{number}") for number in range(4)]


@pytest.mark.quick
async def test_new_and_resumed_groups_follow_the_commits(log) -> None:
    await append(log, [3, 3, 0, 2, 0, 1, 3, 2, 2, 0])
    async with log.consume("orders", **GROUP) as orders:
        assert numbers(await orders.batch(4)) == [0, 1, 2, 3]
        await anext(orders)
    assert await offsets(log) == [1, 0, 1, 2]
    assert await drain(log) == [*range(4, 10)]


@pytest.mark.parametrize("is_older_node", [False, True])
async def test_uneven_group_gets_each_unread_record(log, monkeypatch, is_older_node) -> None:
    log_page = NodePages.log_page

    async def refuse_group(self: NodePages, options: LogOptions, *args: Any) -> Any:
        if options.group is not None:
            raise InvalidRequest("group: unknown parameter", facts={"field": "group"})
        return await log_page(self, options, *args)

    monkeypatch.setattr(calls, "PAGE_RECORDS", 4)
    if is_older_node:
        monkeypatch.setattr(NodePages, "log_page", refuse_group)
    await append(log, [0, 1, 2, 3] * 6)
    ends = [6, 1, 6, 4]
    await log.transact(commits=[TxCommit("g", f"orders@{n}", end) for n, end in enumerate(ends)])
    assert await drain(log) == [n for n in range(24) if n // 4 >= ends[n % 4]]


async def test_only_the_start_and_an_uneven_backlog_name_the_group(log, page_requests, monkeypatch):
    monkeypatch.setattr(calls, "PAGE_RECORDS", 4)
    await append(log, [0, *[1] * 30, 0])
    assert len(await drain(log)) == 32
    assert [each.group for each in page_requests if each.group] == [page_requests[0].group] == ["g"]
    await log.commit_offset("g", "orders@0", 0)
    page_requests.clear()
    assert await drain(log) == [0, 31]
    assert [each.group for each in page_requests] == ["g", None, "g", None]


async def test_commit_is_one_entry_that_the_cluster_does_not_remember(node, log, monkeypatch):
    monkeypatch.setattr(consumer, "COMMIT_EVERY_S", 3600)
    await append(log, [0, 1, 2, 3] * 2)
    async with log.consume("orders", **GROUP) as orders:
        await orders.batch(4)
        assert len((await orders.transact()).commits) == 4
        await orders.batch(4)
        await orders.batch(timeout=0)
        before = node.replica.status.applied_index
        await orders._commit()
        assert node.replica.status.applied_index == before + 1
    assert await offsets(log) == [2] * 4
    assert [table.count for table in node.replica._engine.machine.transaction_tables] == [0, 0]


@pytest.mark.parametrize(
    ("commit", "options"),
    [({"lease": None}, {}), ({"metadata": "m"}, {}), ({}, {"idempotency_key": "mine"})],
)
async def test_other_commits_are_remembered(node, log, commit, options) -> None:
    lease = None if "lease" in commit else await log.lease("g", "results")
    await log.transact(
        commits=[TxCommit("g", "results", 0, **{"lease": lease} | commit)], **options
    )
    assert sum(table.count for table in node.replica._engine.machine.transaction_tables) == 1


async def test_refusal_after_a_lost_response_leaves_the_outcome_unknown(log, monkeypatch) -> None:
    await append(log, [0])
    lease, call = await log.lease("g", "orders@0"), log._caller.call

    async def lose_response(sent: Any, attempts: Any, decode: Any) -> Any:
        monkeypatch.setattr(log._caller, "call", call)
        await call(sent, attempts, decode)
        await log.release_lease(lease)
        attempts.unanswered = True
        return await call(sent, attempts, decode)

    monkeypatch.setattr(log._caller, "call", lose_response)
    with pytest.raises(OutcomeUnknown):
        await log.transact(commits=[TxCommit("g", "orders@0", 1, lease)])
    assert await log.committed_offset("g", "orders@0") == 1
    with pytest.raises(LeaseLost):
        await log.transact(commits=[TxCommit("g", "orders@0", 1, lease)])


async def test_order_holds_while_a_plain_stream_grows(log) -> None:
    async with log.consume("results", **GROUP) as records:
        await log.produce("results", "0")
        await anext(records)
        waiting = asyncio.ensure_future(records.batch(3))
        await log.alter_stream("results", partitions=2)
        for number in 1, 2, 3:
            await log.produce(f"results@{number % 2}", str(number))
        assert numbers(await waiting) == [1, 2, 3]


async def test_later_records_wait_for_a_partition_that_another_member_holds(log) -> None:
    async with log.consume("orders", **GROUP) as orders:
        await append(log, [0])
        await anext(orders)
        await log.alter_stream("orders", partitions=5)
        lease = await log.lease("g", "orders@4", ttl_ms=3_600_000)
        await append(log, [1, 4, 4, 2], first=1)
        assert numbers([await anext(orders)]) == [1]
        assert await orders.batch(timeout=1) == []
        await log.commit_offset("g", "orders@4", 1, lease=lease)
        await log.release_lease(lease)
        assert numbers(await orders.batch(2)) == [3, 4]


async def test_free_partition_is_taken_without_a_record(log) -> None:
    async with log.consume("orders", **GROUP) as orders:
        await log.alter_stream("orders", partitions=5)
        lease = await log.lease("g", "orders@4", ttl_ms=3_600_000)
        await append(log, [0])
        await anext(orders)
        await log.release_lease(lease)
        waiting = asyncio.ensure_future(anext(orders, None))
        await until(lambda: "orders@4" in orders._held.leases)
        orders.stop()
        await waiting


@pytest.mark.parametrize("on_gap", ["raise", "skip"])
async def test_trim_passes_a_running_consumer(log, monkeypatch, on_gap) -> None:
    monkeypatch.setattr(calls, "PAGE_RECORDS", 2)
    await append(log, [0, 1, 2, 3, 2, 0, 3])
    async with log.consume("orders", on_gap=on_gap, until_empty=True, **GROUP) as orders:
        assert numbers(await orders.batch(2)) == [0, 1]
        await log.trim("orders@1", 1)  # only what it has had
        assert numbers(await orders.batch(2)) == [2, 3]
        await log.trim("orders@2", 2)
        if on_gap == "raise":
            with pytest.raises(Gap, match="orders@2"):
                await anext(orders)
        else:
            assert numbers([record async for record in orders]) == [5, 6]
    assert await offsets(log) == ([1, 1, 1, 1] if on_gap == "raise" else [2, 1, 2, 2])


async def test_start_is_read_on_a_node_that_has_applied_the_leases(log, page_requests) -> None:
    """Another node may have the group's offsets from before a rewind."""
    await append(log, [1])
    async with log.consume("orders", **GROUP) as orders:
        await anext(orders)
        granted = max(lease.index for lease in orders._held.leases.values())
    assert (page_requests[0].group, page_requests[0].min_index) == ("g", granted)


async def test_late_commit_changes_no_partition(log) -> None:
    await append(log, [0, 1] * 2)
    async with log.consume("orders", **GROUP) as orders:
        await orders.batch(3)
        await orders.transact()
        late = orders._held.commits_of({"orders@1": 2, "orders@0": 1})
        with pytest.raises(ConditionFailed):
            await log.transact(commits=late)
    await log.commit_offset("g", "orders@0", 0)
    with pytest.raises(LeaseLost):
        await log.transact(commits=late)
    assert await offsets(log) == [0, 1, 0, 0]


async def test_token_of_one_topic_suffices(start_node, tmp_path, monkeypatch) -> None:
    """With more partitions than an older transaction has commits, the consumer asks the level."""
    monkeypatch.setattr(small_transactions, "OLDER_COMMITS_MAX", 2)
    (file := tmp_path / "root").touch(mode=0o600)
    file.write_text(ROOT)
    url = (await start_node(root_token_file=str(file))).config.http_url
    async with AsyncClient(url, token=ROOT, timeout=120) as log:
        await log.create_stream("orders", partitions=4)
        await append(log, [3, 2, 1, 0])
        token = await log.create_token("orders", role="write", streams=["orders"], groups=["g"])
    async with (
        AsyncClient(url, token=token, timeout=120) as log,
        log.consume("orders", start="-1d", **GROUP) as orders,
    ):
        assert numbers(await orders.batch(4)) == [0, 1, 2, 3]
        assert len((await orders.transact()).commits) == 4


# ---- below feature level 11


async def test_large_transaction_names_the_level(held_log, monkeypatch) -> None:
    monkeypatch.setattr(small_transactions, "OLDER_COMMITS_MAX", OLDER_COMMITS_MAX)
    commits = [TxCommit(f"g{number}", "results", 0) for number in range(101)]
    with pytest.raises(InvalidRequest, match="at most 100 below feature level 11"):
        await held_log.transact(commits=commits)
    await held_log.transact(commits=commits[:100])


async def test_each_small_commit_is_a_cut(held_log, monkeypatch) -> None:
    log, partitions = held_log, [0, 1, 0, 2, 3, 3, 1, 2, 0]
    monkeypatch.setattr(consumer, "COMMIT_EVERY_S", 3600)
    await append(log, partitions)
    transact, states = log.transact, []

    async def note_offsets(**options: Any) -> None:
        await transact(**options)
        states.append(await offsets(log))

    async with log.consume("orders", until_empty=True, **GROUP) as orders:
        assert len([record async for record in orders]) == 9
        monkeypatch.setattr(log, "transact", note_offsets)
    assert states == [[partitions[:count].count(n) for n in range(4)] for count in (3, 6, 8)]
    assert await offsets(log) == [3, 2, 2, 2]


async def test_batch_fits_into_a_small_transaction(held_log) -> None:
    await append(held_log, [3, 0, 1, 0, 2, 3])
    async with held_log.consume("orders", **GROUP) as orders:
        await anext(orders)
        assert numbers(await orders.batch(5)) == [1, 2, 3]
        assert len((await orders.transact([TxAppend("results", b"r")])).commits) == 2
        assert await offsets(held_log) == [2, 1, 0, 1]
