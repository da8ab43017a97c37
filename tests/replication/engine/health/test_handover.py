"""When a leader hands over: real measurements, reports and rules, on scripted disks and links."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.engine.health.handover import Handover
from cute_logger.replication.engine.health.link_load import LinkLoad
from cute_logger.replication.engine.health.reports import Reports
from cute_logger.replication.model.metrics import Counters, CpuLimit, Throttling
from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.replication.raft.messages import Reach
from cute_logger.replication.runtime import clock

pytestmark = pytest.mark.slow

STEP_S = 0.05
FAST_S = 0.001


class Node:
    """One node's measurements and rules; it also stands in for the Raft core."""

    is_transferring = False
    sent_bytes = 0
    journal = SimpleNamespace(last_index=0)

    def __init__(self, cluster: Cluster, name: str, names: list[str]) -> None:
        self.flush_s = self.streams_s = self.link_s = FAST_S
        self.frozen_until = self.late_s = 0.0
        self.is_apply_paused = False
        self.applied = 0
        self.bytes_per_s = math.inf
        self.stalls_s = (0.0, 1.0, 0.0)
        """The length, period and start of the disk's stalls."""
        self.outages_s = (0.0, 1.0, 0.0)
        """The same for the outages of its links."""
        self.cluster, self.node_id, self.timing = cluster, name, Timing()
        self.gate, self.measures = self, Counters()
        newest = SimpleNamespace(members=[], voters=lambda: names)
        self.members = SimpleNamespace(
            newest=newest,
            index=1,
            bootstraps_alone=False,
            record_peer_config=lambda *_: None,
            marks=CommitMarks(),
            record_mark=lambda *_: None,
        )
        unused: Any = SimpleNamespace(
            **dict.fromkeys(("free_bytes", "disk_bytes", "inodes", "count")),
            **dict.fromkeys(
                (
                    "own_ms",
                    "leader_time",
                    "record_reading",
                    "full_in_ms",
                    "record_progress",
                    "report",
                ),
                lambda *_: None,
            ),
            is_short=lambda: False,
            own_progress=lambda: Reach(0, None, {}, self.applied),
        )
        self.reports = Reports(self, unused, unused, self.measures, unused, unused, {}, unused)
        self.handover = Handover(self, self.reports, self.measures)

    @property
    def is_leader(self) -> bool:
        return self.cluster.leader is self

    def is_connected(self, peer: str) -> bool:
        return True

    def silence_s(self) -> float:
        return 0.0

    def last_seen_s(self, peer: str) -> float:
        return max(node.outage_s()[0] for node in (self, self.cluster.nodes[peer]))

    def outage_s(self) -> tuple[float, float]:
        """Return the time since the current outage began, and until it ends."""
        length_s, period_s, start = self.outages_s
        since_s = (self.cluster.now - start) % period_s
        return (since_s, length_s - since_s) if since_s < length_s else (0.0, 0.0)

    def applied_index(self) -> int:
        return self.applied

    def set_unfit_peers(self, *, slow: set[str], unelectable: set[str]) -> None:
        self.slow_peers = slow

    def may_lead(self, peer: str) -> bool:
        return True

    def successor(self, among: Any) -> str:
        return min(among)

    def transfer_leadership(self, peer: str, extra_s: float) -> None:
        self.cluster.leader = self.cluster.nodes[peer]
        self.cluster.transfers.append(self.cluster.now)

    def post(self, peer: str, report: Any) -> None:
        other = self.cluster.nodes[peer]
        deliver = partial(other.reports.on_report, self.node_id, report)
        size = len(report.padding) + self.is_leader * self.cluster.queued_bytes
        delay_s = max(node.link_s + node.outage_s()[1] for node in (self, other))
        other.after(delay_s + size / self.bytes_per_s, deliver)

    def run(self, thread: Any, job: Any, done: Any) -> None:
        self.after(self.streams_s, partial(done, None))

    def call_at(self, when: float, step: Callable[[], None]) -> None:
        self.after(when - self.cluster.now, step)

    def after(self, delay_s: float, step: Callable[[], None]) -> None:
        at = max(self.cluster.now + delay_s, self.frozen_until)
        heapq.heappush(self.cluster.events, (at, next(self.cluster.numbers), step))

    def poll(self) -> None:
        now, latencies = self.cluster.now, self.reports.latencies
        if self.is_leader and (queued := self.cluster.queued_bytes):
            self.sent_bytes += int(STEP_S * min(self.bytes_per_s, queued / self.link_s / 2))
        self.reports.poll(now)
        latencies.add_timer_delay(self.late_s)
        if self.is_apply_paused:
            latencies.streams_needed_at = now
        latencies.poll(now, self)
        self.handover.poll(now)
        if latencies.flushes.running_since is None:
            latencies.flushes.running_since = now
            flush_s = self.flush_s + self.is_leader * self.cluster.leading_s
            stall_s, period_s, start = self.stalls_s
            flush_s += max(0.0, stall_s - (now - start) % period_s)
            self.after(flush_s, partial(latencies.flushes.end, flush_s))
        self.after(STEP_S, self.poll)


class Cluster:
    def __init__(self, patch: pytest.MonkeyPatch, count: int) -> None:
        self.now = self.cpu_share = 0.0
        self.queued_bytes = 0
        """Bytes that an import keeps in flight."""
        self.leading_s = 0.0
        """Time added to the flushes of whichever node leads."""
        self.events, self.numbers, self.transfers = [], itertools.count(), []
        patch.setattr(clock, "now", lambda: self.now)
        patch.setattr(clock, "cpu_s", lambda: self.now * self.cpu_share)
        names = [f"n{number + 1}" for number in range(count)]
        self.nodes = {name: Node(self, name, names) for name in names}
        self.leader = self.nodes["n1"]
        for node, peer in itertools.permutations(self.nodes.values(), 2):
            node.reports.on_hello(peer.node_id, SimpleNamespace(level=7, disk_id=""))
        for number, node in enumerate(self.nodes.values()):
            node.after(0.21 * number, node.poll)
        self.run(10)

    def run(self, seconds: float) -> str:
        """Let time pass, and return the leader."""
        end = self.now + seconds
        while self.events[0][0] < end:
            self.now, _, step = heapq.heappop(self.events)
            step()
        self.now = end
        return self.leader.node_id


@pytest.fixture(params=[3, 5], ids="{} voters".format)
def cluster(request: Any, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(monkeypatch, request.param)


FAULTS = [
    ("flush_s", 0.06, 4),
    ("flush_s", 0.26, 4),
    ("flush_s", 1.5, 4),
    ("flush_s", 2.5, 2.5),
    ("flush_s", math.inf, 2.5),
    ("streams_s", math.inf, 7),
    ("link_s", 0.04, 6),
    ("link_s", 0.3, 6),
    ("late_s", 0.08, 5),
]
"""The slow part, its time, and the seconds within which its node gives up leadership."""


@pytest.mark.parametrize(("part", "seconds", "within_s"), FAULTS)
def test_slow_leader_hands_over_once(cluster, caplog, part, seconds, within_s) -> None:
    setattr(slow := cluster.leader, part, seconds)
    assert cluster.run(within_s) == "n2"
    cluster.run(10)
    assert len(cluster.transfers) == slow.measures.slow_leader_transfers == 1
    (line,) = caplog.records
    assert line.own_ms > 50 > line.successor_ms


@pytest.mark.parametrize(("part", "seconds"), [fault[:2] for fault in FAULTS])
def test_fault_of_all_nodes_causes_no_transfer(cluster, part, seconds) -> None:
    for value in (seconds, FAST_S):
        for node in cluster.nodes.values():
            setattr(node, part, value)
        cluster.run(15)
        assert not any(node.handover.is_stalled for node in cluster.nodes.values())
    assert cluster.transfers == []


@pytest.mark.parametrize(("part", "range_s"), [("flush_s", (0.1, 4)), ("streams_s", (5, 12))])
def test_equally_slow_disks_cause_no_transfer_whenever_their_reports_are_sent(
    monkeypatch, part, range_s
) -> None:
    transferred = []
    for seed in range(25):
        random, cluster = Random(seed), Cluster(monkeypatch, 3)
        seconds = random.uniform(*range_s)
        cluster.run(random.random())
        for node in random.sample(list(cluster.nodes.values()), 3):
            setattr(node, part, seconds * random.uniform(0.8, 1.2))
            cluster.run(random.uniform(0, 0.1))
        cluster.run(15)
        transferred += [seed] * len(cluster.transfers)
    assert transferred == []


def test_single_stalls_and_mild_slowness_cause_no_transfer(cluster) -> None:
    for flush_s, for_s in ((1.8, 1), (FAST_S, 5), (0.3, 2), (FAST_S, 5), (0.04, 10)):
        cluster.leader.flush_s = flush_s
        cluster.run(for_s)
    cluster.leader.flush_s = FAST_S
    cluster.leader.frozen_until = cluster.now + 4
    cluster.run(15)
    assert cluster.transfers == []


@pytest.mark.parametrize("stalls_s", [(1.0, 3.0), (1.7, 2.7), (1.9, 5.0), (0.4, 1.2)])
@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_repeated_stalls_cause_a_transfer_unless_all_disks_have_them(cluster, stalls_s) -> None:
    for number, node in enumerate(cluster.nodes.values()):
        node.stalls_s = (*stalls_s, 0.9 * number)
    assert cluster.run(25) == "n1"
    for node in cluster.nodes.values():
        node.stalls_s = (0.0, 1.0, 0.0)
    cluster.run(16)
    assert cluster.transfers == []
    cluster.leader.stalls_s = (*stalls_s, cluster.now)
    assert cluster.run(13) == "n2"


BETWEEN_REPORTS = (0.35, 1.0, 0.98)
"""Outages that delay no report of n1, n2 or n3, so that no round trip shows them."""


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_outages_that_no_round_trip_shows_cause_a_transfer(cluster) -> None:
    for node in cluster.nodes.values():
        node.reports._report_at = cluster.now + 0.6
    (flapping := cluster.leader).outages_s = BETWEEN_REPORTS
    assert cluster.run(6) == "n2"
    assert flapping.reports.latencies.report(cluster.now, ["n2"]).longest_trips_us["n2"] < 10_000


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_outages_of_all_links_or_a_single_one_cause_no_transfer(cluster) -> None:
    for node in cluster.nodes.values():
        node.outages_s = (0.3, 0.83, 0.0)
    cluster.run(20)
    for node in cluster.nodes.values():
        node.outages_s = (0.0, 1.0, 0.0)
    cluster.run(7)
    cluster.leader.outages_s = (1.5, 100.0, cluster.now)
    cluster.run(7)
    assert cluster.transfers == []


def test_follower_with_outages_is_the_last_choice_as_successor(cluster) -> None:
    cluster.nodes["n2"].outages_s = (0.45, 1.05, 0.0)
    cluster.run(2)
    for _ in range(25):
        cluster.run(1)
        assert cluster.leader.slow_peers == {"n2"}


def test_gap_in_the_evidence_does_not_delay_stepping_down(cluster) -> None:
    leader, resigned_at = cluster.leader, []
    leader.journal = SimpleNamespace(last_index=1)
    leader.transfer_leadership = lambda peer, extra_s: None
    leader.resign = lambda: resigned_at.append(cluster.now)
    leader.flush_s = 0.3
    while leader.reports.service.handover_reason is None:
        cluster.run(0.1)
    found_at = cluster.now
    for keeps_slow_leader, for_s in ((False, 2), (True, 0.3), (False, 1.2)):
        leader.timing.keeps_slow_leader = keeps_slow_leader
        cluster.run(for_s)
    assert resigned_at[0] == pytest.approx(found_at + 3, abs=0.3)


def test_probe_that_is_requested_as_an_import_begins_stays_large_enough() -> None:
    load, bytes_per_s = LinkLoad(), 2_000_000
    for second in range(1, 13):
        load.count(second * bytes_per_s, second)
        if second == 3:
            probe = load.probe_bytes(), 1_000
    assert load.queue_s(probe) < 0.05


@pytest.mark.parametrize("bytes_per_s", [5e5, 12e6])
def test_import_that_fills_equal_links_causes_no_transfer(cluster, bytes_per_s) -> None:
    for node in cluster.nodes.values():
        node.bytes_per_s = bytes_per_s
    for cluster.queued_bytes in (1_000_000, 0):
        cluster.run(15)
        assert cluster.leader.reports.service.links_are_full
    assert cluster.transfers == []


@pytest.mark.parametrize(("part", "value"), [("bytes_per_s", 1e6), ("link_s", 0.1)])
def test_slow_link_is_found_during_an_import(cluster, part, value) -> None:
    for node in cluster.nodes.values():
        node.bytes_per_s = 125e6
    setattr(cluster.leader, part, value)
    cluster.queued_bytes = 500_000
    assert cluster.run(10) == "n2"


def test_light_traffic_does_not_excuse_a_distant_leader(cluster) -> None:
    for node in cluster.nodes.values():
        node.bytes_per_s = 12e6
    cluster.leader.link_s, cluster.queued_bytes = 0.15, 500_000
    assert cluster.run(10) == "n2"


def test_tenure_after_slow_links_does_not_protect_a_slow_disk(cluster) -> None:
    (first := cluster.leader).link_s = 0.1
    assert cluster.run(6) == "n2"
    first.link_s = FAST_S
    cluster.run(10)
    assert cluster.leader.reports.tenure.ends_at > cluster.now + 10
    cluster.leader.flush_s = 0.3
    assert cluster.run(5) == "n1"


def test_node_lags_only_behind_a_voter_that_works(cluster) -> None:
    def lagging():
        return {name for name, node in cluster.nodes.items() if node.reports.is_lagging}

    cluster.nodes["n2"].applied = 7
    cluster.run(4)
    assert lagging() == set()
    cluster.run(4)
    assert lagging() == cluster.nodes.keys() - {"n2"}
    cluster.nodes["n2"].flush_s = math.inf
    cluster.run(8)
    assert lagging() == set()


def test_busy_leader_may_respond_slowly(cluster) -> None:
    busy, cluster.cpu_share = cluster.leader, 0.9
    busy.link_s = busy.late_s = busy.streams_s = 0.2
    busy.is_apply_paused = True
    assert cluster.run(20) == "n1"


STOPPED_S = 0.09
"""Time for which a quota of a quarter core can stop an operation."""
THROTTLED_WAITS = [("flush_s", 0.09), ("link_s", 0.045), ("late_s", 0.08)]


def throttle(cluster: Cluster, cores: float, peers: float | None, exhausted_s: float = 5) -> Node:
    """Let the leader use up its limit, and return it; with None, the peers report no limits."""
    for node in cluster.nodes.values():
        node.measures.cpu_limit = None if peers is None else CpuLimit(peers)
    throttling = Throttling(exhausted_s, STOPPED_S)
    cluster.leader.measures.cpu_limit = CpuLimit(cores, 1.0, (throttling, throttling))
    cluster.cpu_share = cores
    return cluster.leader


@pytest.mark.parametrize(("part", "seconds"), [*THROTTLED_WAITS, ("link_s", 0.4), ("late_s", 0.4)])
@pytest.mark.parametrize(
    ("cores", "peers"), [(0.15, 0.15), (0.3, 0.3), (0.15, 0.3), (0.2, 0.1), (0.5, 4)]
)
def test_throttled_leader_stays_among_similar_limits(cluster, cores, peers, part, seconds) -> None:
    setattr(throttle(cluster, cores, peers), part, seconds)
    assert cluster.run(20) == "n1"


@pytest.mark.parametrize(("part", "seconds"), THROTTLED_WAITS)
@pytest.mark.parametrize(("cores", "peers"), [(0.1, 0.25), (0.15, math.inf), (0.3, 2)])
def test_throttled_leader_hands_over_to_a_much_larger_limit(
    cluster, caplog, cores, peers, part, seconds
) -> None:
    setattr(throttle(cluster, cores, peers), part, seconds)
    assert cluster.run(7) == "n2"
    assert caplog.messages == ["transferring leadership: this process gets too little CPU time"]


def test_throttled_leader_chooses_the_peer_with_the_larger_limit(cluster) -> None:
    throttle(cluster, 0.2, 0.2).late_s = 0.08
    cluster.nodes["n3"].measures.cpu_limit = CpuLimit(1)
    assert cluster.run(7) == "n3"


@pytest.mark.parametrize("peers", [0.25, math.inf])
def test_throttled_leader_with_a_slow_disk_hands_over(cluster, caplog, peers) -> None:
    throttle(cluster, 0.25, peers).flush_s = 0.3
    assert cluster.run(5) == "n2"
    assert caplog.messages == ["transferring leadership: the disk is slow"]


@pytest.mark.parametrize(("part", "seconds"), THROTTLED_WAITS)
@pytest.mark.parametrize(("peers", "exhausted_s"), [(None, 5), (0.2, 0.2)], ids=["unknown", "rare"])
def test_limit_is_no_excuse_beside_unknown_limits_or_if_it_is_rarely_reached(
    cluster, peers, exhausted_s, part, seconds
) -> None:
    setattr(throttle(cluster, 0.2, peers, exhausted_s), part, seconds)
    assert cluster.run(7) == "n2"


@pytest.mark.parametrize(("link_s", "leader"), [(0.045, "n1"), (0.3, "n2")])
def test_occasional_throttling_excuses_only_short_waits(cluster, link_s, leader) -> None:
    throttle(cluster, 0.2, 0.2, exhausted_s=0.5).link_s = link_s
    assert cluster.run(10) == leader


def test_throttling_that_has_ended_does_not_protect_a_slow_disk(cluster) -> None:
    leader = throttle(cluster, 0.2, 0.2)
    leader.measures.cpu_limit = CpuLimit(0.2, 0.5, (Throttling(), Throttling(5, STOPPED_S)))
    leader.flush_s = 0.09
    assert cluster.run(5) == "n2"


@pytest.mark.parametrize(("raised_to", "leader"), [(1, "n1"), (0.2, "n2")], ids=["all", "peers"])
def test_leader_has_time_to_notice_that_its_limit_rose_too(cluster, raised_to, leader) -> None:
    throttled = throttle(cluster, 0.2, 0.2)
    throttled.late_s = 0.08
    cluster.run(10)
    for node in {*cluster.nodes.values()} - {throttled}:
        node.measures.cpu_limit = CpuLimit(1)
    cluster.run(1.2)
    throttled.measures.cpu_limit = replace(throttled.measures.cpu_limit, cores=raised_to)
    assert cluster.run(3) == leader


def test_new_limit_is_reported_at_once(cluster) -> None:
    for millicores in (100, 200, 300):
        cluster.nodes["n2"].measures.cpu_limit = CpuLimit(millicores / 1000)
        cluster.run(2 * STEP_S)
        assert cluster.leader.reports.health_of("n2").latency.cpu_limit_millicores == millicores


@pytest.mark.parametrize("seconds", [0.2, 1.5, 4.0])
def test_slow_stream_files_cause_a_transfer_once_they_pause_apply(cluster, seconds) -> None:
    cluster.leader.streams_s = seconds
    assert cluster.run(15) == "n1"
    cluster.leader.is_apply_paused = True
    assert cluster.run(1) == "n2"


def test_stream_files_that_stall_once_or_are_slow_everywhere_cause_no_transfer(cluster) -> None:
    cluster.leader.is_apply_paused = True
    everywhere = cluster.nodes.values()
    for nodes, seconds, for_s in (([cluster.leader], 4.5, 2), (everywhere, 0.5, 15)):
        for value, run_s in ((seconds, for_s), (FAST_S, 15)):
            for node in nodes:
                node.streams_s = value
            cluster.run(run_s)
    assert cluster.transfers == []


@pytest.mark.parametrize("part", ["flush_s", "link_s", "streams_s"])
def test_successor_needs_a_healthy_majority(cluster, part) -> None:
    setattr(cluster.nodes["n2"], part, math.inf if part == "streams_s" else 0.3)
    cluster.run(5)
    assert cluster.leader.slow_peers == {"n2"}
    cluster.leader.flush_s = 0.3
    assert cluster.run(15) == ("n3" if len(cluster.nodes) == 5 else "n1")


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_tenure_doubles_while_slowness_follows_leadership(cluster) -> None:
    cluster.leading_s = 0.2
    cluster.run(220)
    assert [round(b - a) for a, b in itertools.pairwise(cluster.transfers)] == [30, 60, 120]
    cluster.leader.flush_s = math.inf
    cluster.run(3)
    assert len(cluster.transfers) == 5, "a hang does not wait for the tenure"


def test_tenure_ends_if_the_former_leader_stays_slow(cluster) -> None:
    for _ in range(3):
        (slow := cluster.leader).flush_s = 0.2
        assert cluster.run(8) != slow.node_id
        cluster.run(7)
        slow.flush_s = FAST_S


def test_former_leader_survives_if_its_successor_becomes_the_only_voter(cluster) -> None:
    cluster.leader.flush_s = 0.2
    assert cluster.run(5) == "n2"
    for node in cluster.nodes.values():
        node.members.newest.voters = lambda: ["n2"]
    assert cluster.run(15) == "n2"


def test_slow_leader_is_kept_but_a_hung_one_is_not(cluster) -> None:
    cluster.leader.timing.keeps_slow_leader = True
    cluster.leader.flush_s = 1.0
    assert cluster.run(15) == "n1"
    cluster.leader.flush_s = math.inf
    assert cluster.run(4) == "n2"


@pytest.mark.parametrize("part", ["flush_s", "streams_s"])
def test_follower_is_stalled_while_its_disk_hangs(cluster, part) -> None:
    setattr(hung := cluster.nodes["n3"], part, 10.0)
    cluster.run(7)
    assert [node for node in cluster.nodes.values() if node.handover.is_stalled] == [hung]
    setattr(hung, part, FAST_S)
    assert (cluster.run(5), hung.handover.is_stalled) == ("n1", False)
