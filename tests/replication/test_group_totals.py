"""The totals of all groups are counted in steps, between which the state may change."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from cute_logger.replication.api import group_totals
from cute_logger.replication.model.open_jobs import JobCounts
from cute_logger.replication.state.commands import CreateStream, DeleteStream
from cute_logger.replication.state.jobs.queue import OpenJob
from cute_logger.replication.state.positions import Position
from support.applied import Applied


async def test_totals_leave_out_a_stream_that_is_deleted_between_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_totals, "STEP_ROWS", 1)
    monkeypatch.setattr(group_totals, "_CACHED_S_PER_STEP", 3600)
    applied = Applied()
    groups = applied.machine.groups
    for count, name in enumerate("abcde", 1):
        applied(CreateStream(name, {}, 0), applied.batch(*[b"x"] * count, stream=name))
        for group in ("readers", "workers"):
            groups.position_table.put(group, name, Position(0))
        groups.jobs.begin("workers", name, count).load([(0, OpenJob(0, 0))])
    counter = group_totals.GroupCounter(
        applied.machine, SimpleNamespace(log_ms=lambda: applied.now)
    )
    callers = asyncio.gather(counter.totals(), counter.totals())
    await asyncio.sleep(0)
    applied(DeleteStream("e", 0))
    first, second = await callers
    assert first == group_totals.GroupTotals(4, JobCounts(4, 0, 0, 0))
    assert second is first
