"""The end of the grace period after an outage."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from cute_logger.replication.engine.outages import OUTAGE_S, Outages
from cute_logger.replication.runtime import clock


def test_reservation_ends_although_every_commit_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(clock, "now", lambda: now)
    core = SimpleNamespace(
        term=lambda: 1, quorum_heard_at=clock.now, timing=SimpleNamespace(append_period_s=0.1)
    )
    groups = SimpleNamespace(now=lambda log_ms: log_ms, meta=lambda: SimpleNamespace(next_lease=2))
    machine = SimpleNamespace(applied_index=0, applied_term=1, groups=groups)
    outages = Outages(core, machine, SimpleNamespace(log_ms=lambda: int(now * 1000)))
    reserved = []
    for _ in range(6):
        now += OUTAGE_S + 1
        machine.applied_index += 1
        outages.poll(now)
        reserved.append(outages.reserves_lease(1, expires_at=1_000))
    assert reserved == [True] * 5 + [False]
