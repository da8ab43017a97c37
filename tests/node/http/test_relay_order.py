"""A relayed append does not overtake the earlier ones of its producer that went by HTTP."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.node.http.relay.order import Key, ProducerOrder

pytestmark = pytest.mark.quick_core

KEY = ("orders", 7)


class Appends:
    """Appends that wait for their turn; one that goes by HTTP ends with its `respond`."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self._order = ProducerOrder()
        self._responses: dict[str, asyncio.Event] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def forward(self, name: str) -> None:
        async def run() -> None:
            async with self._order.forwarding(KEY):
                self.sent.append(name)
                await self._responses[name].wait()

        self._responses[name] = asyncio.Event()
        self._tasks.append(asyncio.create_task(run()))
        await self._settle()

    async def relay(self, name: str, key: Key = KEY) -> None:
        async def run() -> None:
            await self._order.wait_to_relay(key)
            self.sent.append(name)

        self._tasks.append(asyncio.create_task(run()))
        await self._settle()

    async def respond(self, name: str) -> None:
        self._responses[name].set()
        await self._settle()

    async def _settle(self) -> None:
        """Let every task run until it waits, and raise the error of any that has failed."""
        for _ in range(20):
            await asyncio.sleep(0)
        for task in self._tasks:
            if task.done():
                task.result()


async def test_relayed_append_waits_for_earlier_responses_and_holds_back_later_appends() -> None:
    appends = Appends()
    await appends.forward("first")
    await appends.forward("second")
    await appends.relay("third")
    await appends.relay("fourth")
    await appends.forward("fifth")
    await appends.relay("another producer's", key=("orders", 8))
    await appends.respond("second")
    assert appends.sent == ["first", "second", "another producer's"]
    appends.sent.clear()

    await appends.respond("first")
    await appends.relay("sixth")
    assert appends.sent == ["third", "fourth", "fifth"]
    await appends.respond("fifth")
    assert appends.sent == ["third", "fourth", "fifth", "sixth"]
