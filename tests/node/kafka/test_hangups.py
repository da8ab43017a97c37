"""Connections that a node ends so that its clients look for the right node again."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cute_logger.node.kafka import hangups
from support.kafka import DEADLINE_S, kafka, one

from ..conftest import node_config, serving
from .test_connection import fetched
from .test_transactions import OUTSIDER, PLACE, registered


async def is_turned_away(node: Any) -> bool:
    async with kafka(node.config.http) as end:
        try:
            await end.ask("ApiVersions", 0)
        except ConnectionResetError:
            return True
    return False


async def test_a_node_that_reads_its_log_turns_new_clients_away(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with serving(node_config(tmp_path)) as node:
        assert [await is_turned_away(node) for _ in range(2)] == [True, True]
        await node.until(lambda: not (node.context.under_way or node.context.bodies.taken))
    assert caplog.text.count("Kafka") == 1, "a client that tries for ever must not fill the log"


@pytest.mark.parametrize("start_s", [0, 10 * DEADLINE_S])
async def test_only_a_node_that_has_just_started_lets_them_wait_until_it_has_caught_up(
    start_node: Any, monkeypatch: pytest.MonkeyPatch, start_s: float
) -> None:
    monkeypatch.setattr(hangups, "START_S", start_s)
    node = await start_node()
    with monkeypatch.context() as patch:
        patch.setattr(type(node.context), "has_caught_up", False)
        asked = asyncio.create_task(is_turned_away(node))
        await node.until(lambda: asked.done() or (start_s and node.context.under_way))
    assert await asked == (not start_s)


async def test_only_an_idle_producer_whose_offsets_stay_away_is_woken(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("orders")
    address = node.config.http
    async with kafka(address) as prompt, kafka(address) as busy, kafka(address) as stuck:
        who = await registered(prompt)
        awaited = node.server.broker.hangups._awaited
        for name, fields in (
            ("TxnOffsetCommit", OUTSIDER | {"topics": PLACE}),
            ("EndTxn", {"commits": False}),
        ):
            await prompt.ask("AddOffsetsToTxn", **who, group="billing")
            assert awaited
            await prompt.ask(name, **who, **fields)
            assert not awaited

        monkeypatch.setattr(hangups, "OFFSETS_S", 0.01)
        # Both are sent before the node, which runs on this event loop, reads the first.
        announced = busy.send("AddOffsetsToTxn", **who, group="billing")
        fetching = busy.send("Fetch", 11, **fetched(wait_ms=60_000))
        await busy.answer(announced)
        await node.until(lambda: not awaited)
        await node.append("orders", "a")
        assert one((await busy.answer(fetching))["topics"])["high_watermark"] == 1

        await stuck.ask("AddOffsetsToTxn", **who, group="billing")
        await stuck.until_closed()
