from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Awaitable
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    ClusterUnreachable,
    ConditionFailed,
    NoLeader,
    OutcomeUnknown,
    Record,
    RecordTooLarge,
    Refused,
    Throttled,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.transport.links.lifetime import Lifetime
from support.scripted_node import Plays, ScriptedNode
from support.waiting import DEADLINE_S

NOBODY = "http://127.0.0.1:9"


async def test_receipt_has_the_offsets_and_advances_the_session_token(node: ScriptedNode) -> None:
    async with AsyncClient([node.url]) as log:
        receipt = await log.produce("s", [b"a", "b", Record(b"c", key=b"k")])

        assert (receipt.first_offset, receipt.last_offset, receipt.count) == (0, 2, 3)
        assert log.session_token == receipt.index
        await log.read("s")
    assert node.values == [b"a", b"b", b"c"]
    assert node.queries[-1]["after"] == str(receipt.index)


async def test_a_503_is_tried_again_with_the_same_sequence(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(503, "no_leader"), Plays.refuse(503, "not_ready")]
    async with AsyncClient([node.url]) as log:
        receipt = await log.produce("s", b"a")

    assert not receipt.duplicate
    assert [body["producer"] for body in node.appends] == [{"id": 1, "epoch": 0, "sequence": 0}] * 3


async def test_retry_after_a_lost_response_returns_the_original_receipt(node: ScriptedNode) -> None:
    node.plays = [Plays.hang_up(carry_out=True)]
    async with AsyncClient([node.url]) as log:
        receipt = await log.produce("s", b"a")

    assert (receipt.first_offset, receipt.duplicate, node.values) == (0, True, [b"a"])


async def test_the_next_append_takes_the_next_sequence_of_the_same_producer(
    node: ScriptedNode,
) -> None:
    async with AsyncClient([node.url]) as log:
        for _ in range(3):
            await log.produce("s", b"a")
    assert [body["producer"]["sequence"] for body in node.appends] == [0, 1, 2]
    assert node.producers == 1


async def test_a_refusal_does_not_use_up_a_sequence(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(413, "record_too_large", limit=5)]
    async with AsyncClient([node.url]) as log:
        with pytest.raises(RecordTooLarge) as refused:
            await log.produce("s", b"too large")
        await log.produce("s", b"a")
    assert refused.value.limit == 5
    assert [body["producer"]["sequence"] for body in node.appends] == [0, 0]


async def test_a_final_refusal_is_raised_at_once(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(404, "unknown_stream", retryable=True)]
    async with AsyncClient([node.url]) as log:
        with pytest.raises(UnknownStream):
            await log.produce("s", b"a")
    assert len(node.appends) == 1


async def test_failed_condition_reports_the_actual_offset(node: ScriptedNode) -> None:
    async with AsyncClient([node.url]) as log:
        await log.produce("s", b"a", if_offset=0)
        with pytest.raises(ConditionFailed) as failed:
            await log.produce("s", b"b", if_offset=0)
    assert failed.value.actual == 1


async def test_no_response_before_the_deadline_is_an_unknown_outcome(
    node: ScriptedNode,
) -> None:
    async with AsyncClient([node.url]) as log:
        await log.produce("s", b"connected")  # which may take longer than the next one has
        node.plays = [Plays.hang_up(carry_out=False)] * 100
        with pytest.raises(OutcomeUnknown):
            await log.produce("s", b"a", timeout=1.5)
        node.plays.clear()
        await log.produce("s", b"b")
    assert node.producers == 2, "the producer with the doubtful sequence must not be used again"
    assert node.appends[-1]["producer"] == {"id": 2, "epoch": 0, "sequence": 0}


async def test_refusals_until_the_deadline_raise_an_error(node: ScriptedNode) -> None:
    async with AsyncClient([node.url]) as log:
        await log.produce("s", b"connected")  # which may take longer than the next one has
        node.plays = [Plays.refuse(503, "no_leader")] * 100
        with pytest.raises(NoLeader):
            await log.produce("s", b"a", timeout=1.5)
        node.plays.clear()
        await log.produce("s", b"b")
    assert node.producers == 1


async def test_no_reachable_node_raises_unreachable_not_unknown_outcome() -> None:
    async with AsyncClient([NOBODY]) as log:
        with pytest.raises(ClusterUnreachable):
            await log.produce("s", b"a", timeout=0.3)


async def test_another_node_is_asked_at_once(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def no_pause(_: Lifetime, seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(Lifetime, "sleep", no_pause)
    async with AsyncClient([NOBODY, node.url]) as log:
        await log.produce("s", b"a")
    assert pauses == [0.0]


async def test_expired_producer_is_replaced_transparently(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(409, "producer_expired")]
    async with AsyncClient([node.url]) as log:
        receipt = await log.produce("s", b"a")
    assert (receipt.first_offset, node.producers) == (0, 2)


async def test_producer_expiry_after_an_unanswered_attempt_is_an_unknown_outcome(
    node: ScriptedNode,
) -> None:
    node.plays = [Plays.hang_up(carry_out=False), Plays.refuse(409, "producer_expired")]
    async with AsyncClient([node.url]) as log:
        with pytest.raises(OutcomeUnknown):
            await log.produce("s", b"a")


async def test_idempotency_key_replaces_the_producer_sequence(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(504, "outcome_unknown", "maybe")]
    async with AsyncClient([node.url]) as log:
        first = await log.produce("s", b"a", idempotency_key="k1")
        again = await log.produce("s", b"a", idempotency_key="k1")
    assert (first.duplicate, again.duplicate, again.first_offset) == (False, True, 0)
    assert node.producers == 0
    assert "producer" not in node.appends[0]


async def test_cancelled_append_discards_its_producer(node: ScriptedNode) -> None:
    never = asyncio.Event()
    node.plays = [Plays.after(never)]
    async with AsyncClient([node.url]) as log:
        task = asyncio.create_task(log.produce("s", b"a"))
        await node.wait_for_appends(1)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await log.produce("s", b"b")
    assert node.appends[-1]["producer"]["id"] == 2


async def test_concurrent_appends_use_at_most_64_producers(node: ScriptedNode) -> None:
    async with AsyncClient([node.url]) as log:
        receipts = await asyncio.gather(*(log.produce("s", b"%d" % i) for i in range(200)))
    assert sorted(r.first_offset for r in receipts) == list(range(200))
    assert node.producers <= 64


@pytest.mark.parametrize(
    ("arguments", "options", "kind"),
    [
        (("s", 5), {}, TypeError),
        ((5, b""), {}, TypeError),
        (("No Such Name", b""), {}, ValueError),
        (("s", []), {}, ValueError),
        (("s", b""), {"if_offset": "1"}, TypeError),
        (("s", b""), {"if_offset": -1}, ValueError),
        (("s", b""), {"headers": {"a": 1}}, TypeError),
        (("s", b""), {"idempotency_key": ""}, ValueError),
        (("s", b""), {"timeout": "1"}, TypeError),
        (("s", [b""]), {"key": b"k"}, ValueError),
    ],
)
async def test_invalid_arguments_are_refused_before_sending(
    node: ScriptedNode, arguments: tuple[Any, ...], options: dict[str, Any], kind: type[Exception]
) -> None:
    async with AsyncClient([node.url]) as log:
        with pytest.raises(kind):
            await log.produce(*arguments, **options)
    assert node.appends == []
    assert node.producers == 0


async def test_a_refusal_leaves_nothing_to_the_garbage_collector(node: ScriptedNode) -> None:
    """The garbage collector runs rarely, and a refused batch may be large."""

    async def refused(call: Awaitable[object]) -> weakref.ref[Refused] | None:
        try:
            await call
        except Refused as refusal:
            return weakref.ref(refusal)
        return None

    node.plays = [Plays.refuse(404, "unknown_stream") for _ in range(2)]
    gc.disable()
    try:
        async with AsyncClient([node.url]) as log:
            for call in (
                log.produce("s", b"a"),
                log.produce("s", b"a", idempotency_key="k"),
                log.lease("g", "s", timeout=0.5),
                log.transact([TxAppend("s", b"a")], timeout=0.5),
            ):
                refusal = await refused(call)
                assert refusal is not None
                assert refusal() is None
    finally:
        gc.enable()


async def test_waiting_appends_get_slots_in_order_and_lose_none(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.client.producer.producer_pool.PRODUCERS_MAX", 1)
    node.plays = [Plays.after(event := asyncio.Event())]
    async with AsyncClient([node.url]) as log:

        async def first() -> None:
            await log.produce("s", "a", timeout=DEADLINE_S)
            tasks["c"].cancel()  # it has just been given the slot

        tasks = {"a": asyncio.create_task(first())}
        for number, name in enumerate("bcde", 2):  # with other timeouts, they share no batch
            tasks[name] = asyncio.create_task(log.produce("s", name, timeout=number * DEADLINE_S))
        await node.wait_for_appends(1)
        with pytest.raises(Throttled, match="too many appends"):
            await log.produce("s", "late", timeout=0.01)
        tasks["b"].cancel()
        event.set()
        await asyncio.wait(tasks.values())
        await log.produce("s", "f")
        assert log._pool._free_slots == 1
    assert node.values == [b"a", b"d", b"e", b"f"]
