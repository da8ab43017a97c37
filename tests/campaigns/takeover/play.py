"""One case: interrupt the owner between two requests, let another take over, check the result."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cute_logger.replication.state.producers import PRODUCERS_MAX
from cute_logger.testing import Program
from support.holding_proxy import SERVER_HOST, Hold, HoldingProxy
from support.kafka import kafka

from .cases import Case
from .owners import OWNERS, SESSION_S, START
from .results import Work, late_writes, problems_of
from .servers import Servers

PATIENCE_S: Final = 90.0
"""Timeout for each step. It exceeds all leases, sessions and transaction timeouts."""
SHORT_TRANSACTION_S: Final = 8
LONG_TRANSACTION_S: Final = 45
TRY_S: Final = 3.0
"""Time in which an instance may do wrong, where the right behavior is to wait or to do nothing."""
QUEUEING_S: Final = 1.5
"""Time in which a long poll ends, and further requests queue behind the held one."""
SLOW_RESPONSE_S: Final = 0.2
POLL_S: Final = 0.2
RECORDS: Final = 5
"""The number of inputs that each step adds."""
CONSUMER_BACKLOG: Final = 200
"""Inputs for four seconds, so that a consumer has some in its buffer when it loses its lease."""
INSTANCES_MAX: Final = 4
_INSTANCE_FENCED: Final = re.compile("(?i)instance.?id")
"""The error of a static member that was replaced.

A former one whose session has timed out joins as a new one, and so replaces its successor. Apache
Kafka allows that too.
"""


class Stuck(Exception):
    """A step of the case did not end."""


@dataclass
class Instance:
    number: int
    proxy: HoldingProxy
    program: Program

    @property
    def has_exited(self) -> bool:
        return self.program.exit_code is not None


async def play(case: Case, servers: Servers, folder: Path) -> list[str]:
    """Run the case, and return its problems. `folder` gets the logs, and `steps.log`."""
    async with AsyncExitStack() as stack:
        takeover = _Takeover(case, servers, folder, stack)
        try:
            await takeover.run()
        except Stuck as error:
            return [str(error), *await takeover.problems()]
        finally:
            takeover.write_steps()
        return await takeover.problems()


class _Takeover:
    def __init__(self, case: Case, servers: Servers, folder: Path, stack: AsyncExitStack) -> None:
        self._case, self._owner = case, OWNERS[case.owner]
        self._servers, self._folder, self._stack = servers, folder, stack
        self._work = Work(self._owner.program, servers, folder)
        self._hold = Hold(self._owner.moments[case.moment], case.skip, "response" in case.details)
        if case.moment == "Metadata":  # the consumer's, and not the producer's
            self._hold.after = "Fetch"
        self._instances: list[Instance] = []
        self._steps = [(time.monotonic(), str(case))]

    async def run(self) -> None:
        case, first = self._case, await self._reach_moment()
        held_at = time.monotonic()
        if case.fate == "killed":
            first.program.kill()
        elif case.fate in ("frozen", "quiet"):
            first.program.pause()
        elif case.fate == "stalled":
            await asyncio.sleep(QUEUEING_S)
        if case.fate == "stalled" or "early" in case.details:
            await self._cause_event()
        await self._work.add(RECORDS)
        if case.fate == "stalled":
            first.proxy.delay_s = SLOW_RESPONSE_S
            await asyncio.sleep(TRY_S)
        else:
            await self._take_over(first)
            if "early" not in case.details:
                await self._cause_event()
        if case.fate == "quiet":
            self._note("short-lived producers come and go")
            await _register_producers(await self._servers.leader_port(), PRODUCERS_MAX + 50)
        if "expires" in case.details:
            await asyncio.sleep(held_at + SHORT_TRANSACTION_S + 2 - time.monotonic())
        await self._resume(first)
        for _ in range(2):  # an error often shows only in the transaction after the next
            await self._work.add(RECORDS)
            await self._finish_work()

    async def _reach_moment(self) -> Instance:
        """Start the first instance, and keep it busy until the proxy holds the chosen request."""
        await self._work.add(RECORDS)
        first = await self._start_instance()
        if self._case.moment != START:
            await self._wait_for("the first results", is_done_enough=True)
        backlog = CONSUMER_BACKLOG if self._owner.program == "consumer" else RECORDS
        first.proxy.hold, deadline = self._hold, time.monotonic() + PATIENCE_S
        while not self._hold.reached.is_set():
            if time.monotonic() > deadline or first.has_exited:
                raise Stuck(f"instance 1 did not reach the moment {self._case.moment}")
            if await self._work.backlog() < backlog:
                await self._work.add(backlog)
            await asyncio.sleep(POLL_S)
        held = "the response to " * self._hold.is_response + f"{self._hold.request}"
        self._note(f"the proxy holds {held}; fate: {self._case.fate}")
        return first

    async def _take_over(self, first: Instance) -> None:
        """Start a second instance, and wait until it has done the work or may be unable to.

        An owner that still runs may keep its place. Kafka's successor may have to wait for the
        owner's open transaction, from the request for its offsets on.
        """
        second = await self._start_instance()
        request, limit_s = "OffsetFetch", TRY_S
        if self._case.fate in ("doubled", "proxy"):
            request, limit_s = ".*", SESSION_S + TRY_S
            await self._wait_for("a request of instance 2", lambda: second.proxy.requests)
        if self._case.fate == "proxy":
            self._note("the proxy of instance 1 stops")
            await first.proxy.stop()

        def has_tried() -> bool:
            since = second.proxy.first_time_of(request)
            return second.has_exited or (since is not None and time.monotonic() > since + limit_s)

        await self._wait_for("the takeover", has_tried, is_done_enough=True)

    async def _resume(self, first: Instance) -> None:
        """Let the first instance act before there is new work, which would favor the second."""
        self._note("instance 1 and its request continue")
        self._hold.released.set()
        first.program.resume()
        if self._case.fate == "proxy":
            await first.proxy.start()
        deadline = time.monotonic() + TRY_S
        await self._wait_for("its return", lambda: first.has_exited or time.monotonic() > deadline)
        first.proxy.delay_s = 0

    async def _finish_work(self) -> None:
        """Wait for all results. Like a supervisor, start an instance whenever none runs."""

        def have_all_exited() -> bool:
            return all(each.has_exited for each in self._instances)

        while True:
            await self._wait_for("the results", have_all_exited, is_done_enough=True)
            if await self._work.backlog() <= 0:
                return
            if len(self._instances) == INSTANCES_MAX:
                raise Stuck(f"all {INSTANCES_MAX} instances exited")
            await self._start_instance()

    async def _cause_event(self) -> None:
        if self._case.event != "nothing":
            self._note(f"event: {self._case.event}")
            await self._servers.undergo(self._case.event)
            for each in self._instances:
                each.proxy.close_removed_ports()

    async def _start_instance(self) -> Instance:
        case, servers, number = self._case, self._servers, len(self._instances) + 1
        proxy = HoldingProxy(number + 1, servers.ports, servers.members)
        await self._stack.enter_async_context(proxy)
        is_short = number == 1 and (case.fate == "killed" or "expires" in case.details)
        timeout_s = SHORT_TRANSACTION_S if is_short else LONG_TRANSACTION_S
        settings: dict[str, object] = {"transaction.timeout.ms": timeout_s * 1000}
        if self._owner.has_transactional_id:
            settings["transactional.id"] = servers.name + f"-{number}" * ("own-id" in case.details)
        words = self._owner.command(proxy.address, servers.name, str(number), **settings)
        self._note(f"instance {number} starts")
        program = Program(words, self._folder / f"instance-{number}.log", cwd=self._folder)
        self._stack.callback(program.close)
        self._instances.append(Instance(number, proxy, program))
        return self._instances[-1]

    async def _wait_for(
        self, what: str, condition: Callable[[], object] = bool, *, is_done_enough: bool = False
    ) -> None:
        """Wait for the condition or, with `is_done_enough`, until all inputs have results."""
        deadline = time.monotonic() + PATIENCE_S
        while not (condition() or (is_done_enough and await self._work.backlog() <= 0)):
            if time.monotonic() > deadline:
                raise Stuck(f"timed out after {PATIENCE_S:.0f} s waiting for {what}")
            await asyncio.sleep(POLL_S)
        self._note(f"waited for {what}")

    async def problems(self) -> list[str]:
        case, results = self._case, await self._work.results()
        problems = problems_of(self._owner.program, results, self._work.count)
        # An instance that is held before it has registered is the newer one when it continues.
        if case.moment == START:
            return problems
        if self._owner.has_transactional_id and "own-id" not in case.details:
            problems += late_writes(results)
        # A copier may take the timeout of its transaction for a fence, also on Apache Kafka.
        may_first_exit = case.fate != "stalled" or (
            "expires" in case.details and self._owner.has_transactional_id
        )
        return problems + [
            f"instance {each.number} exited, though nothing replaced it: {self._error_of(each)}"
            for each in self._instances[may_first_exit:]
            if each.has_exited and not _INSTANCE_FENCED.search(self._error_of(each))
        ]

    def _error_of(self, instance: Instance) -> str:
        lines = instance.program.output.splitlines()
        return next((line for line in reversed(lines) if line[:1].strip()), "no output")[:300]

    def _note(self, text: str) -> None:
        self._steps.append((time.monotonic(), text))

    def write_steps(self) -> None:
        """Write the steps and the instances' requests, in the order of their times."""
        requests = [
            (at, f"    {each.number}: {name}")
            for each in self._instances
            for at, name in each.proxy.requests
        ]
        began, lines = self._steps[0][0], sorted(self._steps + requests)
        text = "".join(f"{at - began:7.3f} {line}\n" for at, line in lines)
        (self._folder / "steps.log").write_text(text)


async def _register_producers(port: int, count: int, connections: int = 50) -> None:
    """Register at least `count` producers without names, as each short-lived program does."""

    async def register() -> None:
        async with kafka((SERVER_HOST, port)) as end:
            missing = -(-count // connections)
            while missing:
                response = await end.ask("InitProducerId", transactional_id=None, transaction_ms=0)
                missing -= not response["error"]

    async with asyncio.timeout(2 * PATIENCE_S):
        await asyncio.gather(*(register() for _ in range(connections)))
