"""A node's estimates of its own delays."""

from __future__ import annotations

from statistics import median

import pytest

from cute_logger.replication.engine.health.latencies import PROBE_S, Latencies
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from support.in_turn import AtOnce, Ringing


def test_late_timers_are_reported_even_if_timers_are_rare() -> None:
    latencies, jobs = Latencies(), Jobs(AtOnce(), lambda step, *args: step(*args))
    now = clock.now()
    for late_s in (0.25, 0.0):
        for second in range(12):
            if second % 4 == 0:
                latencies.add_timer_delay(late_s)
            now += PROBE_S
            latencies.poll(now, jobs)
        assert latencies.report(now, []).timer_delay_us == late_s * 1e6


@pytest.mark.parametrize("period_ms", [100, 250, 390, 500, 1000])
def test_throttled_follower_reports_late_timers_whatever_the_period(
    monkeypatch: pytest.MonkeyPatch, period_ms: int
) -> None:
    """Its election timer is never late if the timeout is a multiple of the period."""
    now_ms = 0
    monkeypatch.setattr(clock, "now", lambda: now_ms / 1000)
    latencies, runtime = Latencies(), Ringing()
    jobs = Jobs(runtime, lambda step, *args: step(*args))

    def run_once_per(step_ms: int) -> float:
        """Let a minute pass, and return the median of the reported delays, in milliseconds."""
        nonlocal now_ms
        delays_ms = []
        for step in range(60_000 // step_ms):
            now_ms += step_ms
            if step % 8 == 0:
                latencies.add_timer_delay(0.0)
            while runtime.timers and runtime.timers[0][0] <= clock.now():
                runtime.timers.pop(0)[1]()
            latencies.poll(clock.now(), jobs)
            delays_ms.append(latencies.report(clock.now(), []).timer_delay_us / 1000)
        return median(delays_ms)

    assert period_ms / 4 < run_once_per(period_ms) <= period_ms
    assert run_once_per(10) <= 10
