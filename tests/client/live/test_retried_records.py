"""Retries with an idempotency key whose trace headers or due times differ."""

from __future__ import annotations

import asyncio
import json

import pytest

from cute_logger.client import AsyncClient, Client, IdempotencyConflict, Record, TxAppend, Unchanged
from support.command import cute_here

pytestmark = pytest.mark.slow

TRACES = [
    {"traceparent": "1", "who": "ann"},
    {"who": "ann", "Traceparent": "2", "tracestate": "a=b", "baggage": "request=2"},
    {"who": "ann"},
]


@pytest.fixture
async def log(node):
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        await log.create_stream("mails")
        yield log


async def test_retry_in_another_span_gets_the_original_receipt(node, log) -> None:
    def append_and_retry() -> None:
        with Client(node.config.http_url) as blocking:
            for number, first in enumerate(TRACES):
                options = {"idempotency_key": f"k{number}", "compression": "zstd"}
                for attempt, headers in enumerate([first, *TRACES]):
                    records = [Record(b"a" * 700_000, headers=headers)] * 2
                    records.append(Record("b", header_list=[("id", b"\xff"), *headers.items()]))
                    receipt = blocking.produce("orders", records, **options)
                    assert (receipt.first_offset, receipt.duplicate) == (3 * number, attempt > 0)

    await asyncio.to_thread(append_and_retry)
    assert [each.headers for each in (await log.read("orders"))[::3]] == TRACES


async def test_rebuilt_transaction_gets_the_original_receipts(log) -> None:
    await log.produce("mails", "earlier")
    for attempt, headers in enumerate(TRACES):
        appends = [
            TxAppend("orders", Record("a", headers=headers), if_offset=0),
            TxAppend("mails", ["b", "c"], delay=60 + attempt, only_if=Unchanged("k", -1)),
            TxAppend("mails", Record("d", headers=headers), delay=600 + attempt),
        ]
        receipt = await log.transact(appends, idempotency_key="k")
        assert [each.first_offset for each in receipt.appends] == [0, 1, 3]
        assert receipt.duplicate is (attempt > 0)


async def test_any_other_difference_still_conflicts(log) -> None:
    headers = {"traceparent": "1", "cute-not-before": "1900000000000"}
    await log.produce("orders", "a", headers=headers, idempotency_key="k")
    await log.transact([TxAppend("orders", Record("a", headers=headers))], idempotency_key="k")
    headers["traceparent"] = "2"
    for records in (
        Record("b", headers=headers),
        Record("a", "key", headers),
        Record("a", None, headers, 1_800_000_000_000),
        Record("a", headers=headers | {"who": "bob"}),
        Record("a", headers=headers | {"cute-not-before": "1900000000001"}),
        [Record("a", headers=headers)] * 2,
    ):
        with pytest.raises(IdempotencyConflict):
            await log.produce("orders", records, idempotency_key="k")
        with pytest.raises(IdempotencyConflict):
            await log.transact([TxAppend("orders", records)], idempotency_key="k")
    with pytest.raises(IdempotencyConflict) as conflict:
        await log.transact([TxAppend("mails", "a")], idempotency_key="k")
    assert "first_offsets" not in conflict.value.facts
    await log.trim("orders", 2)
    with pytest.raises(IdempotencyConflict, match="could not be compared"):
        await log.produce("orders", "a", headers=headers, idempotency_key="k")
    assert (await log.stream("orders")).high_watermark == 2


async def test_baggage_outside_a_trace_is_data(log) -> None:
    first, other = (Record("a", headers={"baggage": each}) for each in ("1 bag", "2 bags"))
    await log.produce("orders", first, idempotency_key="k")
    await log.transact([TxAppend("orders", first)], idempotency_key="k")
    with pytest.raises(IdempotencyConflict):
        await log.produce("orders", other, idempotency_key="k")
    with pytest.raises(IdempotencyConflict):
        await log.transact([TxAppend("orders", other)], idempotency_key="k")


async def test_import_keeps_records_that_differ_only_in_their_trace(node, log, tmp_path) -> None:
    for trace in "1", "2":
        lines = [{"value": "a"}, {"value": "b", "headers": {"traceparent": trace}}]
        (file := tmp_path / "lines.jsonl").write_text("\n".join(map(json.dumps, lines)))
        done = await cute_here("import", "orders", str(file), "--server", node.config.http_url)
        assert done.code == 0, done.stderr
    assert {each.headers.get("traceparent") for each in await log.read("orders")} == {
        None,
        "1",
        "2",
    }
