"""One round: programs share a few stream names while nodes fail, and then all requests end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from cute_logger.client import AsyncClient, Client
from support.waiting import DEADLINE_S, until

from .faults import Faults
from .history import UNAVAILABLE, UNKNOWN, Fault, History
from .programs import READS, Program
from .proxy import Proxy, Route

PROGRAMS: Final[tuple[tuple[type[AsyncClient | Client], Route], ...]] = (
    (AsyncClient, "direct"),
    (AsyncClient, "direct"),
    (Client, "direct"),
    (AsyncClient, "follower"),
    (AsyncClient, "balancer"),
    (Client, "balancer"),
)
FAULTS_PER_ROUND: Final = 2
CALLS_BETWEEN_FAULTS: Final = 80
"""Counted in calls instead of seconds, so that a busy machine has fewer rounds, but full ones."""


@asynccontextmanager
async def connected_programs(faults: Faults, seed: int) -> AsyncIterator[list[Program]]:
    async with AsyncExitStack() as stack:
        programs = []
        for number, (client_class, route) in enumerate(PROGRAMS):
            proxy = await stack.enter_async_context(Proxy(number + 2, route, faults))
            client = client_class(proxy.urls)
            if isinstance(client, Client):
                stack.push_async_callback(asyncio.to_thread, client.close)
            else:
                stack.push_async_callback(client.close)
            programs.append(Program(number, client, proxy, seed))
        yield programs


class Round:
    """The names are new in each round, so an unknown outcome stays open only in its own."""

    def __init__(self, number: int, programs: list[Program], faults: Faults) -> None:
        self.node_faults: list[Fault] = []
        self.histories = {
            f"round-{number}-{letter}": History(faults=self.node_faults) for letter in "ab"
        }
        self._programs = programs
        self._faults = faults

    async def play(self, rate: float) -> None:
        """Fill the histories, with at most about `rate` calls a second."""
        await self._faults.find_leader()
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for program in self._programs:
                tasks.create_task(program.run(self.histories, rate / len(self._programs), stop))
            await self._wait_for_calls()
            for _ in range(FAULTS_PER_ROUND):
                if fault := await self._faults.disturb_nodes():
                    self.node_faults.append(fault)
                self._faults.release_requests()
                await self._wait_for_calls()
            stop.set()
        await self._deliver_late_requests()
        for operation in *READS, "delete_stream":
            await self._call_on_each_stream(operation)
        await self._faults.find_leader()

    def count_definite_calls(self) -> int:
        calls = [call for history in self.histories.values() for call in history.calls]
        return sum(call.outcome not in (UNKNOWN, UNAVAILABLE) for call in calls)

    async def _wait_for_calls(self) -> None:
        goal = self.count_definite_calls() + CALLS_BETWEEN_FAULTS

        async def has_progressed() -> bool:
            return self.count_definite_calls() >= goal

        await until(has_progressed, f"{CALLS_BETWEEN_FAULTS} calls with a definite result")

    async def _deliver_late_requests(self) -> None:
        async def have_ended() -> bool:
            self._faults.release_requests()
            return not any(program.proxy.writes_in_flight for program in self._programs)

        await until(have_ended, "the responses to all late requests")

    async def _call_on_each_stream(self, operation: str) -> None:
        for stream, history in self.histories.items():
            call = await self._programs[0].call(stream, operation, {}, DEADLINE_S)
            history.calls.append(call)
            assert call.outcome != UNAVAILABLE, f"the last {operation} failed: {call.detail}"
