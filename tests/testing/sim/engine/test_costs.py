"""Count the calls for a small append on three simulated nodes, where the count is deterministic.

tests/benchmarks/README.md says how to measure the other costs.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from cute_logger.replication.engine import batcher
from cute_logger.replication.engine.batcher import BURST_COMMANDS
from cute_logger.testing.sim.engine.cluster import Cluster
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.patching import simulated_time_and_randomness
from cute_logger.testing.sim.engine.world.process import Process
from support.replicas import append_of

APPENDS = 100
MODULES = ("cute_logger.replication.", "cute_logger.storage.", "pysyncobj.")
BOUNDS = {"Engine._iterate": 5.5, "Flush.run": 3.1, "Gate.post": 4.3, "Engine._on_timer": 1.2}
CALLS_MAX = 695


def test_append_call_count_is_bounded(tmp_path: Path) -> None:
    """The appends are sequential. Lower the bounds when you make appends cheaper."""
    called: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals["__name__"]
        if event == "call" and module.startswith(MODULES) and ".sim." not in module:
            called[frame.f_code.co_qualname] += 1

    async def work(leader: Process) -> None:
        sys.setprofile(count)
        for _ in range(APPENDS):
            await append_to(leader)
        sys.setprofile(None)

    run_on_leader(work, tmp_path)
    each = {name: called[name] / APPENDS for name in BOUNDS}
    assert all(0 < times <= BOUNDS[name] for name, times in each.items()), each
    assert called.total() / APPENDS <= CALLS_MAX


def test_leader_waits_for_its_disk_only_with_one_entry_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With more entries in flight, the leader has requests and followers'
    messages to read meanwhile."""
    waits: list[bool] = []

    async def work(leader: Process) -> None:
        run_quickly = leader.runtime.run_quickly

        def count(*job: Any) -> Any:
            waits.append(leader.core.has_many_waiting)
            return run_quickly(*job)

        monkeypatch.setattr(leader.runtime, "run_quickly", count)
        for _ in range(APPENDS):
            await append_to(leader)
        assert waits
        appends = []
        for _ in range(APPENDS):
            appends.append(asyncio.ensure_future(append_to(leader)))
            await asyncio.sleep(0.0005)
        await asyncio.gather(*appends)

    run_on_leader(work, tmp_path)
    assert not any(waits)


@pytest.mark.parametrize(
    ("each_iteration", "burst_s", "is_one_entry"),
    [(BURST_COMMANDS, 60, True), (BURST_COMMANDS - 1, 60, False), (BURST_COMMANDS, 0, False)],
)
def test_a_burst_shares_one_entry_while_it_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, each_iteration, burst_s, is_one_entry
) -> None:
    monkeypatch.setattr(batcher, "BURST_S", burst_s)
    receipts = []

    async def work(leader: Process) -> None:
        for _ in range(5):
            for _ in range(each_iteration):
                leader.writes.submit_appends(
                    [append_of(b"x")], lambda _, got: receipts.extend(got), timeout_s=10
                )
            await asyncio.sleep(0)
        await append_to(leader)

    run_on_leader(work, tmp_path)
    assert len(receipts) == 5 * each_iteration
    assert (len({each.index for each in receipts}) == 1) == is_one_entry


async def append_to(leader: Process) -> None:
    await leader.writes.append(append_of(b"x" * 1000), timeout_s=10)


def run_on_leader(work: Callable[[Process], Awaitable[None]], folder: Path) -> None:
    """Run `work` on a fault-free cluster that has a stream `s`."""

    async def whole() -> None:
        assert leader.process is not None
        await leader.process.writes.create_stream("s", {}, timeout_s=10)
        await work(leader.process)
        world.scheduler.is_over = True

    world = Cluster(1, Mode("quiet", varies=False), None, str(folder))
    world.network.late_share = 0.0  # one late message changes the counts by several per cent
    with simulated_time_and_randomness(world.monotonic, 1):
        for node in world.nodes.values():
            node.start()
        world.scheduler.run_until(3.0)
        leader = next(node for node in world.nodes.values() if node.is_leader)
        leader.enter(lambda: leader.run(whole()))
        world.scheduler.run_until(60.0)
    for node in world.nodes.values():
        node.kill(power=False)
