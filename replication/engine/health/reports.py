"""Health reports that each node sends to all others once a second, so that any node knows them all.

A node whose reports have stopped is *silent*, although connections to it may stay open: its process
hangs or is frozen, or its machine is gone.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from ...model.cluster_status import Health
from ...model.measurements import bounded
from ...model.memory import MemoryLimit
from ...model.metrics import Counters
from ...raft.core import RaftCore
from ...raft.messages import Hello, Report
from ...runtime import clock
from ...streams.disk.free_space import Capacity
from ...streams.repair.repairs import Repairs
from ...streams.snapshots.source_choice import PeerDistance
from .clocks import Clocks
from .follower_lag import FollowerLag
from .latencies import Latencies
from .service_watch import ServiceWatch

REPORT_S = 1.0
SILENT_S = 3.0
"""Time without a report after which a node is silent."""
LEADERLESS_S = 5.0
"""Time without a leader after which this node suspects that its member list is outdated."""
LAG_S = 5.0
"""Time by which a node must be behind another voter to be lagging."""
CAUGHT_UP_S = 2.0
"""Time to which a lagging node must reduce its lag."""
RESIZE_S = 2.0
"""Time after which a peer's raised CPU limit counts: this node's may have risen too, unnoticed."""
STEADY = 8
"""Smoothing factor of round-trip times: a new sample has the weight 1 / STEADY."""


class Tenure(NamedTuple):
    """The time for which a slow leader stays, after its predecessor handed over as too slow."""

    began_at: float = -math.inf
    length_s: float = 0.0
    covers_disk: bool = True
    """False if the predecessor's disk was not at fault; a slow disk then ends the tenure."""

    @property
    def ends_at(self) -> float:
        return self.began_at + self.length_s


@dataclass(slots=True)
class PeerReport:
    """The latest information from one peer."""

    at: float
    """Time of the peer's last report or `Hello`."""
    hello: Hello
    report: Report | None = None
    round_trip_s: float | None = None
    round_trip_s_min: float = math.inf
    sampled_at: float = -math.inf
    """Time at which a round trip was last passed to `Latencies`."""
    applied: deque[tuple[float, int]] = field(default_factory=deque)
    """Arrival time and applied index of the last LAG_S of reports, and of the one before them."""
    former_cores: float = math.inf
    """The peer's CPU limit before `resized_at`."""
    resized_at: float = -math.inf


class Reports:
    """Sends this node's health report, and keeps the latest report and round trip of each peer.

    Passes what reports carry on to the clocks, the follower lag, the member list and the commit
    marks. Nothing here is replicated or stored.
    """

    def __init__(
        self,
        core: RaftCore,
        clocks: Clocks,
        capacity: Capacity,
        measures: Counters,
        repairs: Repairs,
        lag: FollowerLag,
        settings: dict[str, int],
        service: ServiceWatch,
    ) -> None:
        """Create the reporter; `settings` are the node settings that should match on all nodes."""
        self._core = core
        self._clocks = clocks
        self._capacity = capacity
        self._measures = measures
        self.settings = settings
        self._repairs = repairs
        self._lag = lag
        self.latencies = Latencies()
        self.service = service
        self.wants_probes = False
        """True while this leader needs its followers' bandwidth; set by `Handover`."""
        self.is_lagging = False
        """True if this node has not applied what a working voter had applied seconds ago."""
        self._tenure = Tenure()
        self._heard: dict[str, PeerReport] = {}
        self._report_at = float("-inf")
        self._reported_inodes: object = None
        self._reported_short = False
        self._reported_cores: float | None = None
        self._memory_limits: dict[str, MemoryLimit | None] = {}
        """The limit that each node last reported, which outlasts its connection."""
        self._led_at = clock.now()
        """Time at which this node last heard a leader, or started."""

    # ---- queries

    def is_responsive(self, peer: str) -> bool:
        """Return whether `peer` is connected and not silent."""
        heard = self._heard.get(peer)
        is_silent = heard is None or heard.at <= clock.now() - SILENT_S
        return self._core.is_connected(peer) and not is_silent

    def silence_s(self, peer: str) -> float | None:
        """Return the seconds since `peer` last reported; None if it never did."""
        heard = self._heard.get(peer)
        return None if heard is None or heard.report is None else clock.now() - heard.at

    def health_of(self, node: str) -> Health:
        """Return the health that `node` reports; all fields are None if it is silent."""
        if node == self._core.node_id:
            return bounded(self._health())
        report = self._current_report(node)
        return report.health if report is not None and report.health is not None else Health()

    def memory_limits(self) -> dict[str, MemoryLimit]:
        """Return the last known memory limit of this node and of each member that has one."""
        members = self._core.members.newest
        return {
            node: limit
            for node, limit in self._memory_limits.items()
            if limit is not None and (node == self._core.node_id or members.get(node) is not None)
        }

    def current_memory_limit(self, peer: str) -> MemoryLimit | None:
        """Return the limit of the process that runs as `peer` now; None if it has reported none."""
        report = self._current_report(peer)
        return None if report is None else report.memory

    def cpu_cores_of(self, peer: str) -> float | None:
        """Return the CPU limit of `peer`, or infinity; None if it does not report one."""
        cores = _cpu_cores(self._current_report(peer))
        if cores is not None and clock.now() < self._heard[peer].resized_at + RESIZE_S:
            return min(cores, self._heard[peer].former_cores)
        return cores

    def _current_report(self, peer: str) -> Report | None:
        return self._heard[peer].report if self.is_responsive(peer) else None

    def set_memory_limit(self, limit: MemoryLimit | None) -> None:
        if limit != self._memory_limits.get(self._core.node_id):
            self.poll_soon()
        self._memory_limits[self._core.node_id] = limit

    def round_trip_ms(self, peer: str) -> float | None:
        """Return the smoothed round-trip time to `peer`, both nodes' own work included."""
        round_trip_s = self._heard[peer].round_trip_s if self.is_responsive(peer) else None
        return None if round_trip_s is None else round(round_trip_s * 1000, 3)

    def distances(self) -> dict[str, PeerDistance]:
        """Return the minimum round-trip time and replication progress of each responsive peer."""
        return {
            peer: PeerDistance(heard.round_trip_s_min, heard.report.reach)
            for peer, heard in sorted(self._heard.items())
            if heard.report is not None
            and heard.round_trip_s is not None
            and self.is_responsive(peer)
        }

    @property
    def tenure(self) -> Tenure:
        """The newest minimum tenure that any node has set."""
        tenures = [self._tenure]
        for heard in self._heard.values():
            if heard.report is not None and heard.report.tenure_us is not None:
                length_us, age_us = heard.report.tenure_us
                tenures.append(
                    Tenure(
                        heard.at - age_us / 1e6, length_us / 1e6, heard.report.tenure_covers_disk
                    )
                )
        return max(tenures)

    def set_tenure(self, tenure: Tenure) -> None:
        self._tenure = tenure
        self.poll_soon()

    def _health(self) -> Health:
        measures, capacity = self._measures, self._capacity
        fsync_s = measures.flushes.recent(0.99)
        inodes = capacity.inodes.counts() if capacity.inodes is not None else None
        peers = [*filter(self.is_responsive, self._heard)]
        trips_s = {peer: self._heard[peer].round_trip_s for peer in peers}
        links_us = {peer: None if s is None else _to_us(s) for peer, s in trips_s.items()}
        return Health(
            uptime_ms=int((clock.now() - measures.started_at) * 1000),
            disk_free_bytes=capacity.free_bytes,
            disk_bytes=capacity.disk_bytes,
            fsync_p99_us=None if fsync_s is None else int(fsync_s * 1e6),
            disk_is_short=capacity.is_short(),
            disk_full_in_ms=capacity.full_in_ms(),
            damaged_places=self._repairs.count,
            file_limit=measures.file_limit,
            settings=self.settings,
            open_files=measures.open_files,
            disk_free_inodes=None if inodes is None else inodes.free,
            disk_reserve_inodes=None if inodes is None else inodes.reserve,
            latency=self.latencies.report(clock.now(), peers, measures.cpu_limit),
            bootstraps_alone=self._core.members.bootstraps_alone,
            service=self.service.report(links_us),
        )

    # ---- the exchange of reports

    def on_hello(self, peer: str, hello: Hello) -> None:
        """Record a peer's hello, and send it a first report."""
        self._heard[peer] = PeerReport(clock.now(), hello)
        self.send_report(peer)

    def send_report(self, peer: str, probe_bytes: int = 0, health: Health | None = None) -> None:
        """Send a report to `peer`, if it is connected.

        With `probe_bytes`, send it as a probe of that size, and only if a probe is due.
        Reports that are sent together share their `health`.
        """
        heard = self._heard.get(peer)
        if heard is None or not self._core.is_connected(peer):
            return
        now_us, echo = _to_us(clock.now()), None
        load = self.latencies.load
        padding = load.begin_probe(peer, probe_bytes, now_us) if probe_bytes else b""
        if probe_bytes and not padding:
            return
        if heard.report is not None:
            echo = heard.report.sent_us, max(0, now_us - _to_us(heard.at))
        members = self._core.members
        ids = tuple(member.id for member in members.newest.members)
        listed, reach = (members.index, ids), self._lag.own_progress()
        (began_at, length_s, covers_disk), tenure = self._tenure, None
        if began_at > -math.inf:
            tenure = _to_us(length_s), now_us - _to_us(began_at)
        report = Report(
            self._clocks.own_ms(),
            health or self._health(),
            now_us,
            echo,
            listed,
            reach,
            tenure,
            covers_disk,
            load.probe_bytes() if self.wants_probes else 0,
            padding,
            self._clocks.leader_time(),
            memory=self._memory_limits.get(self._core.node_id),
            commit_mark=members.marks.own,
        )
        self._core.gate.post(peer, bounded(report))

    def on_report(self, peer: str, report: Report) -> None:
        now = clock.now()
        heard = self._heard[peer]
        is_first = heard.report is None
        if (cores := _cpu_cores(heard.report)) is not None and cores != _cpu_cores(report):
            heard.former_cores, heard.resized_at = cores, now
        heard.at, heard.report = now, report
        self._memory_limits[peer] = report.memory
        if report.echo is not None:
            self._measure_link(peer, *report.echo)
        if report.probe_bytes and self._core.node_id in (
            voters := self._core.members.newest.voters()
        ):
            for voter in sorted({*voters} - {peer}):
                self.send_report(voter, report.probe_bytes)
        if report.padding:
            self.send_report(peer)
        self._clocks.record_reading(peer, report.wall_ms)
        if report.log_time is not None:
            self._clocks.record_leader_time(*report.log_time)
        if report.members is not None:
            self._core.members.record_peer_config(peer, *report.members)
        self._core.members.record_mark(heard.hello, report.commit_mark)
        if report.reach is not None:
            self._lag.record_progress(peer, report.reach)
            heard.applied.append((now, report.reach.applied_index))
            while len(heard.applied) > 1 and heard.applied[1][0] <= now - LAG_S:
                heard.applied.popleft()
            if is_first or report.echo is None:
                self.send_report(peer)  # both know the round trip before either fetches a snapshot

    def _measure_link(self, peer: str, sent_us: int, held_us: int) -> None:
        """Time the report that this node sent at `sent_us`, and `peer` echoed `held_us` later."""
        heard = self._heard[peer]
        taken_s = max(0.0, heard.at - (sent_us + held_us) / 1e6)
        heard.round_trip_s_min = min(heard.round_trip_s_min, taken_s)
        if self.latencies.load.end_probe(peer, sent_us, _to_us(taken_s - heard.round_trip_s_min)):
            return
        before_s = taken_s if heard.round_trip_s is None else heard.round_trip_s
        heard.round_trip_s = before_s + (taken_s - before_s) / STEADY
        # Reports that queued up during one stall of this node arrive together.
        if heard.at >= heard.sampled_at + REPORT_S / 2:
            heard.sampled_at = heard.at
            # An old echo means that the next report is still in this node's queue.
            overdue_s = heard.at - sent_us / 1e6 - 2 * REPORT_S
            self.latencies.add_round_trip(peer, max(taken_s, overdue_s))

    def _is_behind(self, peer: str, before: float) -> bool:
        """Return whether `peer` works, and had applied more by `before` than this node has now."""
        latency = self.health_of(peer).latency
        if latency is None or latency.disk_wait_us > _to_us(LAG_S):
            return False
        applied = self._heard[peer].applied
        return any(at <= before and index > self._core.applied_index() for at, index in applied)

    def poll_soon(self) -> None:
        """Make the next poll send the reports."""
        self._report_at = float("-inf")

    def poll(self, now: float) -> None:
        """Send the reports if they are due; called periodically."""
        inodes = self._capacity.inodes
        if (
            inodes is not None
            and inodes.is_near_reserve()
            and inodes.counts() != self._reported_inodes
        ):
            self._reported_inodes = inodes.counts()
            self.poll_soon()  # the leader admits new streams by these counts
        if self._capacity.is_short() != self._reported_short:
            self._reported_short = not self._reported_short
            self.poll_soon()  # the leader may refuse appends at once, and must name the cause
        if (cpu := self._measures.cpu_limit) is not None and cpu.cores != self._reported_cores:
            self._reported_cores = cpu.cores
            self.poll_soon()  # a leader whose limit fell too must not take this node for larger
        if now >= self._report_at:
            self._report_at = now + REPORT_S
            self._led_at = max(self._led_at, now - self._core.silence_s())
            self._core.members.is_leaderless = self._led_at < now - LEADERLESS_S
            before = now - (CAUGHT_UP_S if self.is_lagging else LAG_S)
            voters = sorted(self._heard.keys() & self._core.members.newest.voters())
            self.is_lagging = any(self._is_behind(peer, before) for peer in voters)
            health = self._health() if self._heard else None
            for peer in sorted(self._heard):
                self.send_report(peer, health=health)


def _cpu_cores(report: Report | None) -> float | None:
    if report is None or report.health is None or report.health.latency is None:
        return None
    millicores = report.health.latency.cpu_limit_millicores
    if millicores is None:
        return None
    return millicores / 1000 if millicores else math.inf


def _to_us(seconds: float) -> int:
    return int(seconds * 1e6)
