"""The transfer of leadership away from a node that hangs, is slow, is drained or is low on space.

Nothing commits until it is durable on the leader, so its disk and links limit every append. The
leader judges itself by low estimates, and its peers by high ones: their reports are a second old,
and a fault that hits all nodes must cause no transfer. `replication/DESIGN.md` has the rules.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from ....common.health.leadership import is_electable
from ...model.cluster_status import Latency
from ...model.metrics import Counters
from ...raft.core import RaftCore
from .excuses import Excuse, excuse_towards
from .flush_times import HORIZONS_S
from .reports import Reports, Tenure

logger = logging.getLogger(__name__)

CHECK_S = 0.1
RETRY_S = 3.0
RATIO = 4
"""Factor by which a disk or link must be slower than the peers'; five is thus detected reliably."""
GAIN = 2
"""Factor by which a transfer must shorten an append."""
FLOOR_SHARE = 0.1
"""Share of the shortest election timeout up to which nothing counts as slow."""
WAL_HANG_S = 2.0
STALL_S = 5.0
STALL_FLUSHES = 50
"""Number of a peer's flushes that a stall must outlast: a checkpoint needs many fsyncs."""
TENURE_S = 30.0
TENURE_S_MAX = 1800.0
"""Limit of the minimum tenure, which doubles with each transfer until this time passes without."""
CONFIRM_S = 7.0
"""Time after a transfer at which the measurements no longer include this node's time as leader."""
RELIEVE_S = 3.0
"""Time that a leader waits before it hands over, if it is low on space or took over while drained.

By then the other nodes have reported whether they are low on space too, and a former leader that is
stopping has closed its links.
"""
SLOW_DISK = "the disk is slow"
LITTLE_CPU = "this process gets too little CPU time"


class Cost(NamedTuple):
    """The times that an append waits, with a given node as the leader."""

    disk_s: float
    network_s: float
    files_s: float
    processor_s: float


REASONS = (
    SLOW_DISK,
    "this node or its network is slow",
    "the streams' files are slow",
    LITTLE_CPU,
)
"""The reason for a transfer, for each part of a `Cost`."""


class Fault(NamedTuple):
    reason: str
    own_s: float
    peers_s: dict[str, float]
    """The voters that would do better, each with its own figure."""
    is_urgent: bool = False
    """True if the minimum tenure does not apply."""


class Handover:
    """Compares this node with its peers, and as their leader hands over to a healthier one."""

    def __init__(self, core: RaftCore, reports: Reports, measures: Counters) -> None:
        self.is_stalled = False
        """True while this node's disk does not respond, and another voter's does."""
        self._core = core
        self._reports = reports
        self._own = reports.latencies
        self._measures = measures
        self._check_at = self._retry_at = self._links_full_at = -math.inf
        self._confirm_at = math.inf
        self._low_space_transfer_at = self._drained_transfer_at = 0.0
        self._was_leading = False
        self._leaving_for: Fault | None = None
        self._waiting: tuple[int, float] | None = None
        """Raft index of an entry that was in flight during this leader's fault, and since when.

        It outlasts gaps in the evidence for the fault, as when a follower restarts.
        """

    def poll(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        core, reports = self._core, self._reports
        self._own.load.count(core.gate.sent_bytes, now)
        self._watch_silences(now)
        fault = stall = None
        reports.wants_probes = False
        if self._own.may_exceed(self._floor_s, now):
            peers = self._peers()
            fault, stall = self._hang(now, peers), self._stall(now, peers)
            if not core.timing.keeps_slow_leader:
                fault = fault or stall or self._slowness(now, peers)
            self._watch_links(now, peers)
        self.is_stalled = stall is not None
        reports.service.handover_reason = fault.reason if fault else None
        # The smoothed round trips of the status take about a tenure to forget a queue.
        reports.service.links_are_full = core.is_leader and now < self._links_full_at + TENURE_S
        if fault is not None and self._confirm_at <= now < self._confirm_at + RETRY_S:
            self._confirm_at = math.inf
            reports.set_tenure(Tenure(now))  # the fault did not follow the leadership
        if not core.is_leader:
            self._waiting = None
            self._start_tenure(now)
            return
        core.set_unfit_peers(
            slow=self._slow_peers(self._peers()), unelectable=self._unelectable_peers()
        )
        is_attempting = now < self._retry_at or core.is_transferring
        if not is_attempting:
            self._leaving_for = None
        if fault is None or self._is_within_tenure(fault, now):
            return
        if self._is_blocking(fault, now):
            logger.warning("stepping down: %s", fault.reason)
            self._leaving_for = fault
            core.resign()
        elif not is_attempting:
            self._transfer(fault, now)

    def leave_if_low_on_space(self, now: float) -> None:
        """Transfer leadership if this node is low on disk space, and a majority is not."""
        core = self._core
        if not (core.is_leader and core.disk_is_short and core.majority_has_room()):
            self._low_space_transfer_at = now + RELIEVE_S
        elif now >= self._low_space_transfer_at:
            self._low_space_transfer_at = now + RELIEVE_S
            if (successor := core.successor()) is not None:
                extra = {"to": successor}
                logger.warning("transferring leadership: low disk space", extra=extra)
                core.transfer_leadership(successor)

    def leave_if_drained(self, now: float, *, is_leading: bool) -> None:
        """Transfer leadership if this node is drained and another one can lead.

        `is_leading`: this node leads, and has applied an entry of its term.
        """
        core = self._core
        was_leading, self._was_leading = self._was_leading, is_leading
        if not (is_leading and core.members.is_drained):
            return
        if not was_leading:
            self._drained_transfer_at = now + RELIEVE_S
        if now < self._drained_transfer_at or not core.may_change_members():
            return
        if (successor := core.successor()) is not None:
            self._drained_transfer_at = now + RELIEVE_S
            extra = {"to": successor}
            logger.info("transferring leadership: this node is drained", extra=extra)
            core.transfer_leadership(successor)

    def _is_within_tenure(self, fault: Fault, now: float) -> bool:
        tenure = self._reports.tenure
        is_covered = not fault.is_urgent and (tenure.covers_disk or fault.reason != SLOW_DISK)
        return is_covered and now < tenure.ends_at

    def _is_blocking(self, fault: Fault, now: float) -> bool:
        """Return whether an entry has waited for RETRY_S despite the attempts to transfer, and
        the healthier voters form a majority. A transfer needs this node to send its whole log.
        """
        core = self._core
        if self._waiting is None or self._waiting[0] <= core.applied_index():
            self._waiting = core.journal.last_index, now
        is_majority = 2 * len(fault.peers_s) > len(core.members.newest.voters())
        may_lead = fault.is_urgent or any(map(core.may_lead, fault.peers_s))
        return is_majority and may_lead and now >= self._waiting[1] + RETRY_S

    def _transfer(self, fault: Fault, now: float) -> None:
        successor = self._core.successor(among=fault.peers_s)
        if successor is None:
            return
        figures = {"own_ms": fault.own_s, "successor_ms": fault.peers_s[successor]}
        extra = {name: round(seconds * 1000, 1) for name, seconds in figures.items()}
        logger.warning("transferring leadership: %s", fault.reason, extra=extra | {"to": successor})
        round_trip_s = self._own.round_trip_s(successor)[1]
        self._leaving_for, self._retry_at = fault, now + RETRY_S + 2 * round_trip_s
        self._core.transfer_leadership(successor, extra_s=2 * round_trip_s)

    def _start_tenure(self, now: float) -> None:
        """Start the successor's minimum tenure, if this node has just left for a fault."""
        reports = self._reports
        left_for, self._leaving_for = self._leaving_for, None
        if left_for is not None:
            self._measures.slow_leader_transfers += 1
            if not left_for.is_urgent:
                last = reports.tenure
                doubled_s = 2 * last.length_s if now < last.ends_at + TENURE_S_MAX else 0.0
                length_s = min(max(doubled_s, TENURE_S), TENURE_S_MAX)
                reports.set_tenure(Tenure(now, length_s, left_for.reason == SLOW_DISK))
                self._confirm_at = now + CONFIRM_S

    def _watch_silences(self, now: float) -> None:
        core = self._core
        followers = self._voters() if core.is_leader else ()
        silences_s = {peer: core.last_seen_s(peer) or 0.0 for peer in followers}
        self._own.outages.observe(silences_s, core.timing.append_period_s, now)

    def _watch_links(self, now: float, peers: dict[str, Latency]) -> None:
        """Ask for probes while this leader's links look slow; tell if its traffic is the cause."""
        reports = self._reports
        trips_s = self._at_majority(self._own.round_trip_s(peer)[1] for peer in peers)
        own_s = max(trips_s, self._outages_s(now, peers))
        if self._core.is_leader and self._floor_s < own_s < math.inf:
            idle_s = min(self._cost_with(peer, peers).network_s for peer in peers)
            queue_s = min(self._queue_s(peer, peers) for peer in peers)
            reports.wants_probes = RATIO * idle_s < own_s
            is_probed = any(latency.link_probes for latency in peers.values())
            if reports.wants_probes and is_probed:
                self._links_full_at = now if own_s - queue_s <= RATIO * idle_s else -math.inf

    # ---- comparisons

    def _hang(self, now: float, peers: dict[str, Latency]) -> Fault | None:
        if (wait_s := self._own.flushes.running_s(now)) <= WAL_HANG_S:
            return None
        # A voter that has not reported its latencies yet is assumed to be healthy.
        disks = dict.fromkeys(filter(self._reports.is_responsive, self._voters()), 0.0)
        disks |= {peer: _disk_s(latency) for peer, latency in peers.items()}
        better = {peer: each for peer, each in disks.items() if RATIO * each < wait_s}
        return (
            Fault("the disk is not responding", wait_s, better, is_urgent=True) if better else None
        )

    def _stall(self, now: float, peers: dict[str, Latency]) -> Fault | None:
        if (wait_s := self._own.disk_wait_s(now)) < STALL_S:
            return None
        better = {
            peer: _disk_s(latency)
            for peer, latency in peers.items()
            if STALL_FLUSHES * _disk_s(latency) < wait_s
        }
        reason = "the streams' files are not responding"
        return Fault(reason, wait_s, better, is_urgent=wait_s > 2 * STALL_S) if better else None

    def _slowness(self, now: float, peers: dict[str, Latency]) -> Fault | None:
        """Find a wait that is markedly shorter with another leader, as is the whole append."""
        cpu, is_busy = self._measures.cpu_limit, self._own.is_busy()
        for horizon in range(len(HORIZONS_S)):
            candidates: dict[Excuse, list[str]] = defaultdict(list)
            for peer in peers:
                cores = self._reports.cpu_cores_of(peer)
                candidates[excuse_towards(cores, cpu, horizon, is_busy=is_busy)].append(peer)
            for excuse, among in candidates.items():
                if fault := self._slowness_beside(among, excuse, now, horizon, peers):
                    return fault
        return None

    def _slowness_beside(
        self, among: list[str], excuse: Excuse, now: float, horizon: int, peers: dict[str, Latency]
    ) -> Fault | None:
        own = self._own_cost(now, horizon, peers, is_busy=excuse.is_busy)
        floor_s = self._floor_s + excuse.shared_s
        if not floor_s < max(own) < math.inf:
            return None
        costs = {peer: self._cost_with(peer, peers, horizon) for peer in among}
        # The part of this node's round trips that its own traffic cannot explain.
        unexplained = {
            peer: own._replace(network_s=own.network_s - self._queue_s(peer, peers))
            for peer, cost in costs.items()
            if GAIN * (cost.disk_s + cost.network_s) < sum(own)
        }
        for part, reason in enumerate(REASONS):
            better = {
                peer: costs[peer][part]
                for peer, rest in unexplained.items()
                if RATIO * costs[peer][part] < rest[part] and floor_s < own[part]
            }
            if better:
                is_throttling = own[part] <= floor_s + excuse.own_s
                return Fault(LITTLE_CPU if is_throttling else reason, own[part], better)
        return None

    def _own_cost(
        self, now: float, horizon: int, peers: dict[str, Latency], *, is_busy: bool
    ) -> Cost:
        own = self._own
        disk_s = own.flushes.sustained_s(now, HORIZONS_S[horizon])
        if is_busy:
            return Cost(disk_s, 0.0, 0.0, 0.0)
        trips_s = self._at_majority(own.round_trip_s(peer)[0] for peer in peers)
        return Cost(
            disk_s,
            max(trips_s, self._outages_s(now, peers)) if horizon else trips_s,
            own.sustained_streams_wait_s(now),
            own.sustained_timer_delay_s(),
        )

    def _outages_s(self, now: float, peers: dict[str, Latency]) -> float:
        """Return the usual length of the outages that keep cutting this node off a majority."""
        return self._at_majority(self._own.outages.sustained_s(peer, now) for peer in peers)

    def _cost_with(self, leader: str, peers: dict[str, Latency], horizon: int = 0) -> Cost:
        """Return the cost of an append that `leader` commits without this node, on idle links."""
        latency = peers[leader]
        followers = [
            (_disk_over_s(peers[peer], horizon), taken_us / 1e6)
            for peer, taken_us in _round_trips_over_us(latency, horizon).items()
            if peer in peers
        ]
        needed_s = self._at_majority(map(sum, followers))
        if needed_s == math.inf:
            return Cost(math.inf, math.inf, math.inf, math.inf)
        needed = (each for each in followers if sum(each) <= needed_s)
        disks_s, trips_s = zip((_disk_over_s(latency, horizon), 0.0), *needed, strict=True)
        # Waits for files and for the processor can have any of these causes.
        wait_s = max(_wait_s(latency), *disks_s, *trips_s)
        return Cost(max(disks_s), max(trips_s), wait_s, wait_s)

    def _queue_s(self, leader: str, peers: dict[str, Latency]) -> float:
        """Return the delay that this node's traffic would add to the round trips of `leader`."""
        probes, followers = peers[leader].link_probes, peers.keys() - {leader}
        return self._at_majority(self._own.load.queue_s(probes.get(peer)) for peer in followers)

    def _slow_peers(self, peers: dict[str, Latency]) -> set[str]:
        """Return the voters that are markedly slower than the fastest follower."""
        times_s = {
            peer: max(_disk_s(latency), _wait_s(latency), self._own.outages.longest_s(peer))
            + min(latency.round_trips_us.values(), default=0) / 1e6
            for peer, latency in peers.items()
        }
        limit_s = max(RATIO * min(times_s.values(), default=0.0), self._floor_s)
        return {peer for peer, each in times_s.items() if each > limit_s}

    def _unelectable_peers(self) -> set[str]:
        """Return the voters that report links to too few others to win an election."""
        voters, leader = self._core.members.newest.voters(), self._core.node_id
        services = {peer: self._reports.health_of(peer).service for peer in self._voters()}
        return {
            peer
            for peer, service in services.items()
            if service is not None and not is_electable(peer, {leader, *service.links_us}, voters)
        }

    @property
    def _floor_s(self) -> float:
        return FLOOR_SHARE * self._core.timing.election_timeout_s_min

    def _at_majority(self, followers_s: Iterable[float]) -> float:
        """Return the time of the follower that completes a majority; infinity with too few."""
        times_s, needed = [0.0, *sorted(followers_s)], len(self._core.members.newest.voters()) // 2
        return times_s[needed] if needed < len(times_s) else math.inf

    def _voters(self) -> list[str]:
        return [each for each in self._core.members.newest.voters() if each != self._core.node_id]

    def _peers(self) -> dict[str, Latency]:
        """Return the figures of the other voters that report them."""
        found = {peer: self._reports.health_of(peer).latency for peer in self._voters()}
        return {peer: latency for peer, latency in found.items() if latency is not None}


def _disk_s(latency: Latency) -> float:
    return max(latency.flush_us or 0, latency.last_wait_us, latency.disk_wait_us) / 1e6


def _disk_over_s(latency: Latency, horizon: int) -> float:
    """Like `_disk_s`, but include the slow flushes within `HORIZONS_S[horizon]`."""
    if horizon < len(latency.slow_flushes_us):
        return max(_disk_s(latency), latency.slow_flushes_us[horizon] / 1e6)
    return math.inf if horizon else _disk_s(latency)  # the peer has reported no slow flushes


def _round_trips_over_us(latency: Latency, horizon: int) -> dict[str, int]:
    """Return the typical round trips; for the long horizon, which finds outages, the longest."""
    return latency.round_trips_us | (latency.longest_trips_us if horizon else {})


def _wait_s(latency: Latency) -> float:
    return max(latency.streams_wait_us, latency.timer_delay_us) / 1e6
