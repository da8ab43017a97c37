"""Concurrent requests for the cluster's status share their work, but never an old result."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.node.http import status_rounds
from cute_logger.node.http.status_rounds import StatusRounds
from cute_logger.node.requests.admission.access import ANYBODY, STRANGER

pytestmark = pytest.mark.slow


@pytest.fixture
def computations(monkeypatch: pytest.MonkeyPatch) -> Mock:
    counted = Mock(wraps=status_rounds.full_status)
    monkeypatch.setattr(status_rounds, "full_status", counted)
    return counted


async def test_concurrent_probes_share_computations(node: Any, computations: Mock) -> None:
    await asyncio.gather(*(node.call("GET", "/v1/cluster", status=200) for _ in range(50)))
    assert 1 <= computations.call_count < 50


async def test_sole_caller_gets_a_new_status_at_once(node: Any, computations: Mock) -> None:
    rounds = StatusRounds(node.context)
    for _ in range(300):
        await rounds.status_for(ANYBODY)
    assert computations.call_count == 300


async def test_callers_of_one_round_see_only_their_own_streams(
    node: Any, computations: Mock
) -> None:
    await node.call("PUT", "/v1/streams/secret", json={}, status=201)
    await node.call(
        "POST", "/v1/streams/secret/records", json={"records": [{"value": "x"}]}, status=200
    )
    await node.until(lambda: "secret" in repr(node.replica.stream_sizes.usage()))
    rounds = StatusRounds(node.context)
    full, limited = await asyncio.gather(rounds.status_for(ANYBODY), rounds.status_for(STRANGER))
    assert computations.call_count == 1
    assert "secret" in repr(full)
    assert "secret" not in repr(limited)


async def test_cancelled_request_does_not_end_its_round(node: Any) -> None:
    rounds = StatusRounds(node.context)
    first, second = (asyncio.create_task(rounds.status_for(ANYBODY)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).node == "n1"
