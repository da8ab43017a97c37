"""A leader that may have been deposed gives no final response from its own state."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication.errors import ConditionFailed, NoLeader, RecordTooLarge
from cute_logger.replication.model.types import NoRecord, Receipt
from support.replicas import MakeCluster, append_of

pytestmark = pytest.mark.slow


async def test_responses_without_a_log_entry_need_a_majority(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    await leader.writes.append(append_of(b"x" * 2_000, idempotency_key="large"), timeout_s=60)
    await leader.writes.alter_stream("s", {"max.message.bytes": 1_024}, timeout_s=60)
    conditional = append_of(b"a", idempotency_key="k", conditions=[NoRecord.with_value(b"k", -1)])
    await leader.writes.append(conditional, timeout_s=60)
    appends = [
        conditional,
        append_of(b"x" * 2_000, idempotency_key="large"),
        append_of(b"x" * 2_000),
        append_of(b"b", if_offset=0),
    ]

    async def outcomes() -> list[object]:
        calls = (leader.writes.append(append, timeout_s=60) for append in appends)
        return await asyncio.gather(*calls, return_exceptions=True)

    expected = [Receipt, Receipt, RecordTooLarge, ConditionFailed]
    assert all(map(isinstance, await outcomes(), expected, strict=False))
    monkeypatch.setattr(leader._engine.core, "receive", lambda peer, message: None)
    assert [type(outcome) for outcome in await outcomes()] == [NoLeader] * 4
