"""A stream that is deleted and recreated under the same name is a new stream,
and readers are told."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    TxAppend,
    TxCommit,
    Unchanged,
    UnknownStream,
)

pytestmark = pytest.mark.slow

STREAM = "/v1/streams/orders"
RECORDS = f"{STREAM}/records"
POSITION = "/v1/groups/billing/streams/orders/offset"


@pytest.fixture
async def orders(node):
    await node.create("orders")
    await node.append("orders", *"abcde")
    return node


@pytest.fixture
async def log(orders):
    async with AsyncClient([orders.config.http_url]) as log:
        yield log


async def id_of(node) -> str:
    return (await node.call("GET", STREAM, status=200))["id"]


async def make_again(node) -> tuple[str, str]:
    """Recreate the stream with more records than before; return the old and the new id.

    Deletion and creation share one entry, so that no reader sees the stream missing.
    """
    before = await id_of(node)
    writes = node.replica.writes
    gone = asyncio.create_task(writes.delete_stream("orders", timeout_s=10))
    made = asyncio.create_task(writes.create_stream("orders", {}, timeout_s=10))
    await asyncio.gather(gone, made)
    await node.append("orders", *"ABCDEFGH")
    return before, await id_of(node)


async def test_all_responses_about_a_stream_carry_its_id(orders) -> None:
    known = await id_of(orders)
    (listed,) = (await orders.call("GET", "/v1/streams", status=200))["streams"]
    await orders.call("PUT", POSITION, status=200, json={"offset": 1})
    lease = await orders.call(
        "POST", POSITION.replace("offset", "lease"), status=200, json={"member": "m"}
    )
    (position,) = (await orders.call("GET", "/v1/groups/billing", status=200))["streams"]
    appends = [{"stream": "orders", "records": [{"value": "f"}]}]
    done = await orders.call("POST", "/v1/tx", status=200, json={"appends": appends})
    answers = [
        listed,
        await orders.append("orders", "g"),
        await orders.read("orders"),
        await orders.read("orders", order="desc"),
        lease,
        position,
        await orders.call("GET", POSITION, status=200),
        done["appends"][0],
    ]
    assert [answer["id"] for answer in answers] == [known] * len(answers)
    headers = {"Accept": "application/vnd.cute.batch"}
    async with orders.http.get(orders.url(RECORDS), headers=headers) as response:
        assert response.headers["Cute-Stream-Id"] == known


async def test_recreated_stream_has_a_new_id(orders) -> None:
    before, after = await make_again(orders)
    assert before != after
    assert before.startswith(f"{orders.replica.status.cluster_id}-")


@pytest.mark.parametrize("path", [STREAM, RECORDS, f"{STREAM}/keys/k", POSITION])
async def test_stale_stream_id_is_refused(orders, path: str) -> None:
    before, after = await make_again(orders)
    named = [{"params": {"stream_id": before}}, {"headers": {"Cute-Stream-Id": before}}]
    for options in named:
        problem = await orders.refused("GET", path, "stream_replaced", **options)
        assert (problem["status"], problem["stream_id"], problem["id"]) == (410, before, after)
    assert len((await orders.read("orders", stream_id=after))["records"]) == 8


async def test_waiting_read_does_not_continue_in_a_recreated_stream(orders) -> None:
    async def poll() -> dict:
        query = {"offset": 5, "wait_ms": 30_000}
        return await orders.refused("GET", RECORDS, "stream_replaced", params=query)

    waiting = asyncio.create_task(poll())
    await orders.until(lambda: bool(orders.context.polls))
    before, _ = await make_again(orders)
    assert (await waiting)["stream_id"] == before


async def test_a_commit_belongs_to_the_stream_it_was_meant_for(orders) -> None:
    before, after = await make_again(orders)
    commit = {"offset": 5, "stream_id": before}
    await orders.refused("PUT", POSITION, "stream_replaced", json=commit)
    commits = [{"group": "billing", "stream": "orders", **commit}]
    problem = await orders.refused("POST", "/v1/tx", "stream_replaced", json={"commits": commits})
    assert problem["id"] == after
    await orders.call("PUT", POSITION, status=200, json=commit | {"stream_id": after})


async def test_duplicate_transaction_reports_the_original_stream_id(orders) -> None:
    appends = [{"stream": "orders", "records": [{"value": "f"}]}]
    options = {"json": {"appends": appends}, "headers": {"Idempotency-Key": "k"}}
    await orders.call("POST", "/v1/tx", status=200, **options)
    before, _ = await make_again(orders)
    again = (await orders.refused("POST", "/v1/tx", "transaction_undone", **options))["receipt"]
    assert again["duplicate"]
    assert again["appends"][0]["id"] == before


@pytest.mark.parametrize("key", [None, b"k"])
async def test_tail_does_not_continue_in_a_recreated_stream(orders, log, key) -> None:
    await log.produce("orders", "f", key=b"k")
    async with aclosing(log.tail("orders", 0, key=key)) as records:
        async for record in records:
            if record.value == b"f":
                break
        before, after = await make_again(orders)
        with pytest.raises(UnknownStream) as told:
            await anext(records)
    assert (told.value.code, told.value.facts["stream_id"]) == ("stream_replaced", before)
    assert told.value.replaced_by == after


async def test_paging_does_not_continue_in_a_recreated_stream(orders, log) -> None:
    for order in ("asc", "desc"):
        async with aclosing(log.read_pages("orders", page_records=2, order=order)) as pages:
            await anext(pages)
            await make_again(orders)
            with pytest.raises(UnknownStream):
                await anext(pages)


async def test_client_can_pin_a_stream_id(orders, log) -> None:
    page = await log.read_page("orders")
    lease = await log.lease("billing", "orders")
    before, after = await make_again(orders)
    assert page.stream_id == lease.stream_id == before
    meant = {"stream_id": page.stream_id}
    with pytest.raises(UnknownStream):
        await log.read_page("orders", page.next_offset, **meant)
    with pytest.raises(UnknownStream):
        await log.commit_offset("billing", "orders", 5, **meant)
    with pytest.raises(UnknownStream):
        await log.transact(commits=[TxCommit("billing", "orders", 5, **meant)])
    with pytest.raises(UnknownStream):
        await anext(log.tail("orders", page.next_offset, **meant))
    assert (await log.stream("orders")).id == after
    assert (await log.produce("orders", "i")).stream_id == after


async def test_browser_does_not_resume_in_the_middle_of_a_recreated_stream(orders) -> None:
    """A browser resends the last event's id automatically, so the error event resets that id."""
    headers = {"Accept": "text/event-stream"}
    async with orders.http.get(orders.url(RECORDS), headers=headers) as response:
        assert response.headers["Cute-Stream-Id"] == await id_of(orders)
        await response.content.readuntil(b'"value":"e"')
        await make_again(orders)
        rest = await response.content.read()
    assert b"\nid:\nevent: error\ndata: " in rest
    assert b"stream_replaced" in rest


async def test_an_expected_offset_belongs_to_the_stream_it_was_read_from(orders, log) -> None:
    before, after = await make_again(orders)
    with pytest.raises(ConditionFailed) as refused:
        await log.produce("orders", "x", if_offset=8, stream_id=before)
    assert refused.value.facts["id"] == after
    with pytest.raises(ConditionFailed):
        await log.transact([TxAppend("orders", "x", if_offset=8, stream_id=before)])
    with pytest.raises(ConditionFailed):
        await log.produce("orders", "x", stream_id=before)
    with pytest.raises(ConditionFailed):
        await log.produce("orders", "x", only_if=Unchanged("k", 7, before), stream_id=after)
    with pytest.raises(ConditionFailed):
        await log.produce("orders", "x", if_offset=7, stream_id=after)
    await log.produce("orders", "x", if_offset=8, stream_id=after)
    await log.transact([TxAppend("orders", "y", if_offset=9, stream_id=after)])
    assert (await log.produce("orders", "z", stream_id=after)).first_offset == 10
