"""Transactions that are repeated after their streams were recreated, or their groups rewound."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import pytest

from cute_logger.client import (
    AsyncClient,
    OutcomeUnknown,
    TransactionUndone,
    TxAppend,
    TxCommit,
)
from cute_logger.testing.late_proxy import LateProxy

pytestmark = pytest.mark.slow

APPENDS = [TxAppend("totals", "total"), TxAppend("invoices", "invoice")]


@pytest.fixture
async def log(node):
    async with AsyncClient(node.config.http_url) as log:
        for name in ("orders", "invoices", "totals"):
            await log.create_stream(name)
        await log.produce("orders", ["a", "b", "c"])
        yield log


async def recreate(log: AsyncClient, name: str) -> None:
    await log.delete_stream(name)
    await log.create_stream(name)


async def stored(log: AsyncClient) -> list[int]:
    return [len(await log.read(append.stream)) for append in APPENDS]


UNDO_PROGRESS = {
    "rewind": lambda log: log.commit_offset("billing", "orders", 1),
    "delete the group": lambda log: log.delete_group("billing"),
    "recreate the source": lambda log: recreate(log, "orders"),
}


@pytest.mark.parametrize("key", ["order-1", "ab" * 16, "lease-1-2-", "job-1-orders-0"])
async def test_key_of_any_form_is_refused_after_a_recreation(log, key: str) -> None:
    first = await log.transact(APPENDS, idempotency_key=key)
    await recreate(log, "invoices")
    message = "was applied earlier.*invoices was then recreated.*use a new key"
    with pytest.raises(TransactionUndone, match=message) as refused:
        await log.transact(APPENDS, idempotency_key=key)
    facts = refused.value.facts
    assert (facts["part"], facts["part_index"]) == ("appends", 1)
    assert facts["receipt"]["index"] == first.index
    assert await stored(log) == [1, 0]


async def test_duplicate_keeps_its_receipt_after_progress_trims_and_deletions(log) -> None:
    send = partial(log.transact, APPENDS, [TxCommit("billing", "orders", 2)], idempotency_key="k")
    first = await send()
    for change in (
        partial(log.trim, "invoices", 1),
        partial(log.trim, "orders", 3),
        partial(log.commit_offset, "billing", "orders", 3),
        partial(log.delete_stream, "invoices"),
        partial(log.delete_stream, "orders"),
    ):
        await change()
        again = await send()
        assert (again.duplicate, again.index) == (True, first.index)


@pytest.mark.parametrize("undo", UNDO_PROGRESS)
async def test_undone_commit_is_refused(log, undo: str) -> None:
    send = partial(log.transact, APPENDS, [TxCommit("billing", "orders", 2)], idempotency_key="k")
    await send()
    await UNDO_PROGRESS[undo](log)
    with pytest.raises(TransactionUndone, match=r"commits\[0\].*group billing was then rewound"):
        await send()
    assert await stored(log) == [1, 1]


async def test_rewind_within_an_entry_of_the_global_order_undoes_a_commit(log) -> None:
    commit = TxCommit("billing", "@orders", 2, metadata="2")
    send = partial(log.transact, APPENDS, [commit], idempotency_key="k")
    await send()
    assert (await send()).duplicate
    await log.commit_offset("billing", "@orders", 2)
    with pytest.raises(TransactionUndone):
        await send()


@pytest.mark.parametrize("undo", UNDO_PROGRESS)
async def test_finished_job_is_refused_once_it_is_open_again(node, log, undo: str) -> None:
    path = "/v1/groups/billing/streams/orders/jobs"
    take = partial(node.call, "POST", path, status=200, json={"member": "m", "take": 3})
    lease = (await take())["lease"]

    def finish(key: str, *offsets: int) -> dict[str, object]:
        jobs = {"group": "billing", "stream": "orders", "lease": lease, "offsets": offsets}
        return {"json": {"jobs": [jobs]}, "headers": {"Idempotency-Key": key}}

    for request in (finish("second", 1), finish("others", 0, 2), finish("none")):
        for is_retry in (False, True):
            receipt = await node.call("POST", "/v1/tx", status=200, **request)
            assert receipt["duplicate"] is is_retry
    await UNDO_PROGRESS[undo](log)
    await node.refused("POST", "/v1/tx", "transaction_undone", **finish("second", 1))
    await take()
    await node.refused("POST", "/v1/tx", "transaction_undone", **finish("second", 1))
    # Workers record their reruns in this way.
    assert (await node.call("POST", "/v1/tx", status=200, **finish("none")))["duplicate"]


class LossyProxy(LateProxy):
    """Loses the response to the first transaction, and runs `meanwhile` before its retry."""

    meanwhile: Callable[[], Awaitable[None]] | None = None

    async def deliver(self, request: bytes) -> bytes:
        response = await super().deliver(request)
        if request.startswith(b"POST /v1/tx") and self.meanwhile is not None:
            await self.meanwhile()
            self.meanwhile = None
            raise EOFError
        return response


@pytest.fixture
async def retrying(node, log):
    """A client whose first transaction is retried after `invoices` was recreated."""
    async with (
        LossyProxy([node.config.http_url], Random(0)) as proxy,
        AsyncClient(proxy.url) as client,
    ):
        proxy.meanwhile = partial(recreate, log, "invoices")
        yield client


async def test_retry_with_a_random_key_gets_its_receipt(retrying, log) -> None:
    receipt = await retrying.transact(APPENDS)
    assert receipt.duplicate
    assert [part.stream for part in receipt.appends] == ["totals", "invoices"]
    assert await stored(log) == [1, 0]


async def test_retry_of_a_consumer_gets_its_receipt(retrying) -> None:
    async with retrying.consume("orders", group="billing") as orders:
        await anext(aiter(orders))
        receipt = await orders.transact(APPENDS)
    assert (receipt.duplicate, receipt.commits[0].offset) == (True, 1)


async def test_retry_of_a_worker_gets_its_receipt(retrying) -> None:
    async with retrying.work("orders", group="billing", until_empty=True) as jobs:
        receipts = [await jobs.transact(job, APPENDS) async for job in jobs]
    assert [receipt.duplicate for receipt in receipts] == [True, False, False]


async def test_retry_with_the_callers_key_does_not_claim_that_nothing_was_written(retrying) -> None:
    with pytest.raises(OutcomeUnknown, match="was applied earlier"):
        await retrying.transact(APPENDS, idempotency_key="k")
