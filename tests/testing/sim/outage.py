"""An outage outlasts all leases, and their holders reach the cluster later than their rivals."""

from __future__ import annotations

import asyncio
from itertools import combinations
from typing import TYPE_CHECKING

from cute_logger import AsyncClient
from cute_logger.testing.sim.system.kernel import kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

OUTAGE_S = 17
LATER_S = 1.5


def simulate(sim: Sim) -> None:
    passed_on: list[object] = []
    finished: list[bytes] = []

    async def wait_for_leader() -> None:
        while sim._cluster.leader() is None:
            await asyncio.sleep(0.05)

    async def cause_outage() -> None:
        machines = [node.machine for node in sim._cluster.nodes]
        for one, other in combinations(machines, 2):
            one.cut(other, kernel.scheduler.now + OUTAGE_S)
        await asyncio.sleep(OUTAGE_S - 1)
        while sim._cluster.leader() is None:
            for machine in machines:
                machine.cut(kernel.process.machine, kernel.scheduler.now + LATER_S)
            await asyncio.sleep(0.05)

    async def hold() -> None:
        # With the short timeout, whole renewals fail instead of their attempts.
        async with AsyncClient(timeout=2 if sim.seed % 2 else 30) as log:
            await wait_for_leader()
            await log.produce("s", "running", create=True)
            await log.lease("orphaned", "s", member="dead", ttl_ms=15_000)
            await log.work("s", group="unattended", ttl=15)._exchange.send_reports([], take=1)
            async with (
                log.consume("s", group="consumers") as records,
                log.work("s", group="workers", ttl=15) as jobs,
            ):
                async with await anext(jobs):
                    await asyncio.sleep(6)
                    await cause_outage()
                    await asyncio.sleep(10)
                finished.append((await anext(records)).value)
                await asyncio.Event().wait()

    async def compete(call: str, group: str) -> None:
        await asyncio.sleep(5)
        async with AsyncClient() as log, getattr(log, call)("s", group=group) as source:
            await anext(source)
            passed_on.append(group)

    sim.run("holder", hold)
    for group in ("consumers", "orphaned"):
        sim.run(group, compete, "consume", group)
    for group in ("workers", "unattended"):
        sim.run(group, compete, "work", group)

    def live_holders_keep_their_leases() -> None:
        assert set(passed_on) <= {"orphaned", "unattended"}, passed_on

    sim.always(live_holders_keep_their_leases)
    sim.eventually(lambda: len(passed_on) == 2 and finished == [b"running"])
