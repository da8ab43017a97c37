"""Measurements of how fast this node's disk, process and links are, to compare with its peers'."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from concurrent.futures import Future
from statistics import median_high

from ...model.cluster_status import Latency
from ...model.metrics import CpuLimit
from ...runtime import clock
from ...runtime.runtime import Jobs, WorkerThread
from .flush_times import HORIZONS_S, FlushTimes
from .link_load import LinkLoad
from .link_outages import LinkOutages

SUSTAINED_COUNT = 3
"""Number of slow samples that rule out a single stall, which can span two."""
PROBE_S = 1.0
PHASE_STEP = (math.sqrt(5) - 1) / 2
"""Share of PROBE_S by which the probe timer moves each time; this ratio spreads it evenly."""
SAMPLES = 5
"""Number of round trips and CPU times that are kept; each is measured once a second."""
STREAMS_SAMPLES = 8
STREAMS_COUNT = 6
"""Number of seconds, of the last STREAMS_SAMPLES, in which the stream files must be slow."""
SLOW_RELOAD_S = 0.25
"""Duration from which a reload counts even if only a follower waits: it may never catch up."""
BUSY_SHARE = 0.25
"""Share of a core above which the process's own work may explain its slow responses."""


class Latencies:
    """This node's recent flush times, round trips and waits for its disk."""

    def __init__(self) -> None:
        self.flushes = FlushTimes()
        self.load = LinkLoad()
        self.outages = LinkOutages()
        self.streams_needed_at = -math.inf
        """Last time at which apply had to wait for the streams' thread, or for a reload."""
        self.reloads: dict[int, float] = {}
        """Start of each running reload of WAL entries, by its first Raft index."""
        self._reloaded_s = 0.0
        """Duration of a reload that has just held up apply, or a follower."""
        self._round_trips: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._cpu: deque[tuple[float, float]] = deque(maxlen=SAMPLES + 1)
        self._probe_at = clock.now() + PROBE_S
        self._probing_since: float | None = None
        self._probed_s = 0.0
        self._streams_waits = deque([0.0], maxlen=STREAMS_SAMPLES)
        self._timer_phase = 0.0
        self._timer_delays: list[float] = []
        self._late_seconds = deque([(0.0, 0.0)], maxlen=SUSTAINED_COUNT)
        """For each of the last seconds, a delay that several timers had, and the longest one."""

    # ---- measuring

    def end_reload(self, start: int, *, holds_up_apply: bool) -> None:
        now, began_at = clock.now(), self.reloads.pop(start)
        if holds_up_apply or now - began_at > SLOW_RELOAD_S:
            self.streams_needed_at, self._reloaded_s = now, now - began_at

    def add_round_trip(self, peer: str, taken_s: float) -> None:
        self._round_trips[peer].append(taken_s)

    def add_timer_delay(self, late_s: float) -> None:
        self._timer_delays.append(late_s)

    def poll(self, now: float, jobs: Jobs) -> None:
        """Take each second's samples, and time an empty job on the thread of the streams' files."""
        if now < self._probe_at:
            return
        if (late_s := now - self._probe_at) > PROBE_S:
            self._timer_delays.append(late_s)  # a starved engine is never idle, and sets no timer
        self._probe_at = now + PROBE_S
        self._cpu.append((now, clock.cpu_s()))
        self.flushes.end_second(now)
        delays, self._timer_delays = self._timer_delays, []
        if delays:
            self._late_seconds.append((_reached(delays, SUSTAINED_COUNT), _reached(delays, 1)))
        self._set_probe_timer(now, jobs)
        since = self._probing_since
        wait_s = self._probed_s if since is None else now - since
        self._streams_waits.append(max(wait_s, self._reloaded_s))
        if not self.reloads:
            self._reloaded_s = 0.0
        if since is None:
            self._probing_since = now
            jobs.run(WorkerThread.STREAMS, lambda: None, self._on_probed)

    def _set_probe_timer(self, now: float, jobs: Jobs) -> None:
        """Measure the delay of one timer, at a different point of each second.

        A follower's only other timer has a fixed interval. Under a CPU quota, which has a fixed
        period too, it can fall due every time while the process is allowed to run.
        """
        self._timer_phase = (self._timer_phase + PHASE_STEP) % 1
        due_at = now + self._timer_phase * PROBE_S
        jobs.call_at(due_at, lambda: self.add_timer_delay(clock.now() - due_at))

    def _on_probed(self, _: Future[None]) -> None:
        assert self._probing_since is not None
        self._probed_s, self._probing_since = clock.now() - self._probing_since, None

    # ---- results

    def may_exceed(self, limit_s: float, now: float) -> bool:
        """Return False if no estimate can exceed `limit_s`; much cheaper than computing them."""
        samples = (*self._round_trips.values(), self._streams_waits, self._late_seconds[-1])
        longest_s = max(self.disk_wait_s(now), *map(max, samples))
        return longest_s > limit_s or self.flushes.has_slow_ones or self.outages.are_repeated

    def disk_wait_s(self, now: float) -> float:
        """Return the time for which the WAL or the streams' files have not responded."""
        streams_s = 0.0 if self._probing_since is None else now - self._probing_since
        reload_s = now - min(self.reloads.values(), default=now)
        return max(streams_s, reload_s, self.flushes.running_s(now))

    def _last_wait_s(self, now: float) -> float:
        """Return the duration of a flush, or a stall of the streams' files, that has just ended."""
        return max(self.flushes.last_s(now), self._probed_s if self._probed_s > PROBE_S else 0.0)

    def round_trip_s(self, peer: str) -> tuple[float, float]:
        """Return a low and a high estimate: the newest round trip and the median, sorted."""
        samples = self._round_trips.get(peer) or [0.0]
        median_s = _reached(samples, SUSTAINED_COUNT)
        return min(samples[-1], median_s), max(samples[-1], median_s)

    def sustained_streams_wait_s(self, now: float) -> float:
        """Return the usual wait for the streams' files, if that has recently held up work."""
        has_paused = now - self.streams_needed_at < STREAMS_SAMPLES * PROBE_S
        return _reached(self._streams_waits, STREAMS_COUNT) if has_paused else 0.0

    def sustained_timer_delay_s(self) -> float:
        """Return the delay that several timers had in each of the last seconds.

        Round trips miss a throttled leader: its heartbeats wake the followers, so their reports
        tend to arrive while it runs.
        """
        return min(repeated_s for repeated_s, _ in self._late_seconds)

    def is_busy(self) -> bool:
        """Return whether this process has used much CPU time in the last seconds."""
        if not self._cpu:
            return True
        (began_at, before_s), (ended_at, after_s) = self._cpu[0], self._cpu[-1]
        return after_s - before_s >= BUSY_SHARE * (ended_at - began_at)

    def report(self, now: float, peers: Sequence[str], cpu: CpuLimit | None = None) -> Latency:
        """Return the figures for other nodes, with the round trips to `peers`."""
        flush_s = self.flushes.typical_s()
        measured = [peer for peer in peers if peer in self._round_trips]
        return Latency(
            flush_us=None if flush_s is None else int(flush_s * 1e6),
            disk_wait_us=int(self.disk_wait_s(now) * 1e6),
            round_trips_us={peer: int(self.round_trip_s(peer)[1] * 1e6) for peer in measured},
            streams_wait_us=int(_reached(self._streams_waits, SUSTAINED_COUNT) * 1e6),
            timer_delay_us=int(median_high(longest_s for _, longest_s in self._late_seconds) * 1e6),
            wal_wait_us=int(self.flushes.running_s(now) * 1e6),
            last_wait_us=int(self._last_wait_s(now) * 1e6),
            slow_flushes_us=tuple(
                int(self.flushes.occasional_s(now, horizon_s) * 1e6) for horizon_s in HORIZONS_S
            ),
            link_probes=self.load.results(int(now * 1e6)),
            longest_trips_us={peer: int(max(self._round_trips[peer]) * 1e6) for peer in measured},
            cpu_limit_millicores=None if cpu is None else cpu.millicores,
            cpu_throttled_percent=None if cpu is None else round(100 * cpu.throttled_share),
        )


def _reached(times_s: Sequence[float], count: int) -> float:
    """Return the longest time that `count` of `times_s` reach; 0 if there are fewer."""
    return max(0.0, sorted(times_s)[-count]) if len(times_s) >= count else 0.0
