"""The error of a leadership transfer that gets no response."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient, OutcomeUnknown
from support.scripted_node import Plays, ScriptedNode


async def test_unanswered_transfer_names_its_target(node: ScriptedNode) -> None:
    node.plays = [Plays.after(asyncio.Event())] * 10
    async with AsyncClient(node.url) as log:
        with pytest.raises(OutcomeUnknown, match=r"^the transfer to n4 was not confirmed") as info:
            await log.transfer_leadership("n4", timeout=1)
    assert "no response within" in info.value.detail
    assert str(info.value) == info.value.detail
