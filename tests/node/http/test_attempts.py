"""The headers `Cute-Attempt` and `Cute-If-Stream-Id`, as an HTTP caller uses them."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.common.attempts import Ticket
from cute_logger.node.http import calls
from cute_logger.node.requests.admission.access import Caller
from cute_logger.replication.api.permits import Permit
from cute_logger.replication.errors import NoLeader, OutcomeUnknown, UnknownStream
from cute_logger.replication.raft.messages import AppendReply
from cute_logger.replication.state.commands import CreateStream, DeleteStream
from support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = "/v1/streams/orders"
JOBS = "/v1/groups/mail/streams/orders/jobs"


def attempt(node, number: int) -> dict[str, str]:
    return {"Cute-Attempt": f"call-0001 {number} {node.replica.status.term}.0"}


@pytest.mark.parametrize("ticket", ["", "0.0", "999.0", "1.7"])
async def test_refusal_of_a_ticket_gives_a_valid_one(node, ticket) -> None:
    headers = {"Cute-Attempt": f"call-0001 1 {ticket}"}
    problem = await node.refused("PUT", ORDERS, "stale_ticket", headers=headers)
    headers = {"Cute-Attempt": f"call-0001 1 {problem['ticket']}"}
    await node.call("PUT", ORDERS, status=201, headers=headers)


async def test_every_attempt_after_a_success_gets_its_response(node) -> None:
    created = await node.call("PUT", ORDERS, status=201, headers=attempt(node, 2))
    await node.call("DELETE", ORDERS, status=204, headers=attempt(node, 1))  # another call
    for number in (1, 2, 3):
        assert await node.call("PUT", ORDERS, status=201, headers=attempt(node, number)) == created
    await node.refused("GET", ORDERS, "unknown_stream")


async def test_only_a_later_attempt_is_executed_after_a_refusal(node) -> None:
    await node.refused("DELETE", ORDERS, "unknown_stream", headers=attempt(node, 2))
    await node.create("orders")
    for number in (1, 2):
        await node.refused("DELETE", ORDERS, "outcome_unknown", headers=attempt(node, number))
    await node.call("DELETE", ORDERS, status=204, headers=attempt(node, 3))


async def test_call_id_is_not_reused_for_a_recreated_stream(node) -> None:
    async def headers_for_new_stream() -> dict[str, str]:
        created = await node.call("PUT", ORDERS, status=201)
        return {**attempt(node, 1), "Cute-If-Stream-Id": created["id"]}

    await node.call("DELETE", ORDERS, status=204, headers=await headers_for_new_stream())
    headers = await headers_for_new_stream()
    problem = await node.refused("DELETE", ORDERS, "invalid_request", headers=headers)
    assert "expected a new id" in problem["detail"]


async def test_misuse_is_refused(node) -> None:
    await node.call("PUT", ORDERS, status=201, headers=attempt(node, 1))
    malformed = ("short 1", "call-0001", "call-0001 0", "call-0001 1 x")
    for method, path, headers, body in (
        *(("DELETE", ORDERS, {"Cute-Attempt": text}, None) for text in malformed),
        ("PUT", ORDERS, attempt(node, 2), {"partitions": 2}),
        ("POST", f"{ORDERS}/records", attempt(node, 1), {"records": [{"value": "a"}]}),
    ):
        problem = await node.refused(method, path, "invalid_request", headers=headers, json=body)
        assert problem["field"] == "Cute-Attempt"


async def test_replaced_attempt_of_a_worker_takes_no_job(node) -> None:
    await node.create("orders")
    body = {"member": "w", "take": 1, "wait_ms": 30_000}
    awaited = node.replica.jobs._awaited
    first = asyncio.create_task(
        node.call("POST", JOBS, status=504, json=body, headers=attempt(node, 1))
    )
    await until(lambda: "orders" in awaited)
    second = asyncio.create_task(
        node.call("POST", JOBS, status=200, json=body, headers=attempt(node, 2))
    )
    await until(lambda: sum(len(each.idle) for each in awaited.get("orders", ())) == 2)
    await node.append("orders", "job")
    assert len((await second)["jobs"]) == 1
    await first


async def test_replaced_attempt_of_a_worker_reads_no_records_ahead(node) -> None:
    await node.create("orders")
    body = {"member": "w", "take": 1, "wait_ms": 30_000}
    first = asyncio.create_task(
        node.call(
            "POST", f"{JOBS}?timeout_ms=60000", status=504, json=body, headers=attempt(node, 1)
        )
    )
    await until(lambda: "orders" in node.replica.jobs._awaited)
    await node.call(
        "POST", f"{JOBS}?timeout_ms=500", status=200, json=body, headers=attempt(node, 2)
    )
    await node.append("orders", "job")
    await first
    await node.create("later")  # all earlier commands are applied now
    assert node.replica.jobs.open("mail", "orders", 0, 10) == []


async def test_replaced_attempt_of_a_worker_holds_no_response_bytes(node, monkeypatch) -> None:
    await node.create("orders")
    await node.append("orders", "a", "b")
    records = node.replica.jobs.records

    async def revoke_and_read_one(stream, offsets, bytes_max):
        node.replica.writes.permits.check().revoke()
        return await records(stream, offsets, 1)

    monkeypatch.setattr(node.replica.jobs, "records", revoke_and_read_one)
    await node.call("POST", JOBS, status=504, json={"take": 2}, headers=attempt(node, 1))
    assert node.context.responses.taken == 0


async def test_new_leader_gives_no_result_before_its_log_is_applied(cluster, monkeypatch) -> None:
    """A proxy may have sent the same first attempt to the previous leader."""
    leader, successor, _ = cluster
    core = successor.replica._engine.core
    monkeypatch.setitem(core._handlers, AppendReply, lambda peer, message: None)
    await leader.replica.members.transfer_leadership(successor.config.id, timeout_s=60)
    path = "/v1/cluster/members/n9?timeout_ms=1"
    await successor.refused("DELETE", path, "throttled", headers=attempt(successor, 1))


async def test_permit_of_an_ended_term_changes_nothing(node) -> None:
    replica = node.replica
    with replica.writes.permits.require(Permit(replica.status.term - 1)):
        with pytest.raises(NoLeader):
            await replica.writes.create_stream("orders", {}, timeout_s=60)
        with pytest.raises(NoLeader):
            await replica.members.add("n2", ("127.0.0.1", 1), "learner", timeout_s=60)
        with pytest.raises(NoLeader):
            await replica.members.transfer_leadership(None, timeout_s=60)


async def test_revoked_permit_withdraws_a_queued_command(node) -> None:
    writes, permit = node.replica.writes, Permit(node.replica.status.term)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.replica._engine, "_propose", lambda: None)
        asyncio.get_running_loop().call_soon(permit.revoke)
        with writes.permits.require(permit), pytest.raises(OutcomeUnknown):
            await writes.create_stream("orders", {}, timeout_s=60)
    await node.create("orders")


async def test_condition_on_the_stream_id(node) -> None:
    own = {"Cute-If-Stream-Id": (await node.call("PUT", ORDERS, status=201))["id"]}
    await node.call("POST", f"{ORDERS}/trim", status=200, json={"before": 0}, headers=own)
    await node.call("DELETE", ORDERS, status=204, headers=own)
    await node.create("orders")
    await node.refused("POST", f"{ORDERS}/trim", "unknown_stream", json={"before": 0}, headers=own)
    problem = await node.refused("DELETE", ORDERS, "unknown_stream", headers=own)
    assert (await node.call("GET", ORDERS, status=200))["id"] in problem["detail"]


async def test_deletion_spares_a_stream_whose_creation_is_in_flight(node) -> None:
    old = await node.call("PUT", ORDERS, status=201)
    writes = node.replica.writes
    for command in (DeleteStream("orders", 0), CreateStream("orders", {}, 0)):
        writes.submit(command, 0, lambda outcome: None)
    with pytest.raises(UnknownStream):
        await writes.delete_stream("orders", old["id"], timeout_s=60)
    assert node.replica.reads.stream("orders").id != old["id"]


def test_memory_is_bounded_and_keeps_what_valid_tickets_need(monkeypatch) -> None:
    monkeypatch.setattr(calls, "WINDOW_CALLS", 3)
    recent, issued = calls.RecentCalls(), []
    assert recent.ticket(4) == Ticket(4, 0)
    running = recent.remember(b"running", 0)
    running.running = 1
    for key in (b"%d" % number for number in range(20)):
        issued.append((key, recent.ticket(4)))
        recent.remember(key, 0)
        kept = recent._current | recent._previous
        assert len(kept) <= 7
        assert all(each in kept for each, ticket in issued if recent.covers(ticket, 4))
    assert recent.remember(b"running", 0) is running
    assert not recent.covers(recent.ticket(4), 5)


async def test_stream_id_earns_no_refund_on_a_route_that_ignores_it(node, monkeypatch) -> None:
    refunds = []
    monkeypatch.setattr(Caller, "refund_request", lambda caller: refunds.append(caller))
    headers = attempt(node, 1) | {"Cute-If-Stream-Id": "any"}
    await node.call("PUT", ORDERS, status=201, headers=headers)
    assert not refunds
