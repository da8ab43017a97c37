"""An append that conflicts with applied records is refused without an entry,
but only by a leader."""

from __future__ import annotations

from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, TxAppend, Unchanged
from cute_logger.replication.engine import batcher
from cute_logger.replication.state.commands import AppendBatch, Transact

pytestmark = pytest.mark.slow

RULED_OUT = [{"if_offset": 0}, {"only_if": Unchanged("k", -1)}, {"only_if": NoMatch.any([])}]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("s")
        await log.create_stream("other")
        yield log


@pytest.mark.parametrize("condition", RULED_OUT)
async def test_early_refusal_logs_no_entry_and_exempts_duplicates(
    log, condition, monkeypatch
) -> None:
    parts = [TxAppend("other", "v"), TxAppend("s", "v", **condition)]
    first = await log.transact(parts, idempotency_key="once")
    await log.produce("s", "v", key="k")
    entries = Mock(wraps=batcher.encode_commands)
    monkeypatch.setattr(batcher, "encode_commands", entries)
    with pytest.raises(ConditionFailed):
        await log.produce("s", "v", idempotency_key="new", **condition)
    with pytest.raises(ConditionFailed) as caught:
        await log.transact(parts)
    assert caught.value.facts["part_index"] == 1
    proposed = {type(command) for call in entries.call_args_list for command in call.args[0]}
    assert proposed.isdisjoint({AppendBatch, Transact})
    again = await log.transact(parts, idempotency_key="once")
    assert (again.duplicate, again.index) == (True, first.index)
    assert (await log.stream("other")).high_watermark == 1


async def test_a_transaction_names_its_first_part_that_fails(log: AsyncClient) -> None:
    await log.produce("s", "v")
    with pytest.raises(ConditionFailed) as caught:
        await log.transact([TxAppend("other", "v", if_offset=5), TxAppend("s", "v", if_offset=0)])
    assert caught.value.facts["part_index"] == 0
    with pytest.raises(ConditionFailed) as caught:
        await log.transact([TxAppend("s", "v"), TxAppend("s", "v", if_offset=0)])
    assert (caught.value.facts["part_index"], caught.value.actual) == (1, 2)


async def test_unconfirmed_leader_makes_no_early_refusal(cluster) -> None:
    """Another node may be the leader by now, and have created or recreated the stream or index."""
    leader, *followers = cluster
    await leader.create("s")
    await leader.append("s", "v")
    for follower in followers:
        await follower.replica.stop()
        follower.context.replica = None
    everything = {"no_match": {"any": [[]], "after": -1}}
    for stream, condition in [
        ("s", {"offset": 0}),
        ("s", everything),
        ("s", {"no_match": {"index": "new", "eq": "v", "after": -1}}),
        ("new", everything),
    ]:
        body = {"records": [{"value": "v"}], "if": condition}
        url = leader.url(f"/v1/streams/{stream}/records?timeout_ms=100")
        async with leader.http.post(url, json=body) as response:
            assert (await response.json())["retryable"], (stream, condition)
