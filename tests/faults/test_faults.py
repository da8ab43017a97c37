"""No acknowledged record is lost, moved or duplicated under any fault."""

from __future__ import annotations

import pytest

from support.arena import Arena
from support.extent import sampled
from support.faults import FAULTS
from support.tracing import why_not as why_no_tracing

GAP_S_MAX = 60.0
"""A generous limit for busy machines; `tests/campaigns/chaos.py` measures the actual gaps."""
SAMPLE = (
    *("cut off leader", "lose packets", "power off all"),
    *("fail leader's fsync", "hang leader's fsync", "stall followers' fsync"),
    *("fill leader's disk", "jump clocks", "damage log", "damage segment"),
)
"""One fault of each family. `tests/cluster/test_crashes.py` covers killed and frozen nodes."""


@pytest.mark.parametrize("name", sampled(FAULTS, SAMPLE))
async def test_every_acknowledged_record_survives(arena: Arena, name: str) -> None:
    fault = FAULTS[name]
    if fault.needs_tracing and (reason := why_no_tracing()):
        pytest.skip(reason)
    async with arena.loaded() as load:
        await fault.strike(arena, load)
        await load.goes_on(1)  # beside the 50 before the fault and the 50 after it
    assert sum(1 for _ in load.seen.acknowledged()) > 100
    assert await arena.violations(load) == []
    gap_s = load.first_after_strike_s() if fault.takes_all else load.gap_s()
    assert gap_s < GAP_S_MAX
