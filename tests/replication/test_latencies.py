"""A node's estimates of its own delays."""

from __future__ import annotations

from cute_logger.replication.engine.latencies import PROBE_S, Latencies
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from support.in_turn import AtOnce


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
