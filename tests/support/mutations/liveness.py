"""Deliberate bugs that lose nothing, and whose outage ends when the faults are healed.

`test_liveness.py` plays each with the lasting fault that exposes it.
"""

from __future__ import annotations

import pytest

from cute_logger.replication.engine.health import flush_times, handover
from cute_logger.replication.engine.health.flush_times import FlushTimes
from cute_logger.replication.engine.health.latencies import Latencies
from cute_logger.replication.engine.health.link_load import LinkLoad
from cute_logger.replication.raft.elections import ElectionTimeout
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.progress import Tracker
from cute_logger.testing.sim.engine import liveness
from support.mutations.registry import mutation


@mutation("a leader with a slow disk stays", "FlushTimes.sustained_s", "liveness")
def slow_disk_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FlushTimes, "sustained_s", lambda self, now, horizon_s: 0.0)


@mutation("a leader with slow links stays", "Latencies.round_trip_s", "liveness", is_rare=True)
def slow_links_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Latencies, "round_trip_s", lambda self, peer: (0.0, 0.0))


@mutation(
    "a leader with slow stream files stays",
    "Latencies.sustained_streams_wait_s",
    "liveness",
    is_rare=True,
)
def waits_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Latencies, "sustained_streams_wait_s", lambda self, now: 0.0)


@mutation("a leader whose disk stalls often stays", "HORIZONS_S", "liveness", is_rare=True)
def stalls_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(handover, "HORIZONS_S", flush_times.HORIZONS_S[:1])


@mutation(
    "a leader's own queue counts as a slow link", "LinkLoad.queue_s", "liveness", is_rare=True
)
def queues_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LinkLoad, "queue_s", lambda self, probe: 0.0)


@mutation("a narrow link counts as load", "LinkLoad.results", "liveness", is_rare=True)
def probes_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LinkLoad, "results", lambda self, now_us: {})


@mutation("an election does not wait for a slow disk", "Gate.holds_vote", "liveness", is_rare=True)
def slow_votes_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Gate, "holds_vote", False)


def _majority_needs_a_slow_link(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(liveness, "PROGRESS_SHARE", 1)
    patch.setattr(liveness, "SLOW", ("slow_links",))


@mutation(
    "an election does not wait for a slow link",
    "Elections.on_pre_vote_reply",
    "liveness",
    is_rare=True,
    provoke=_majority_needs_a_slow_link,
)
def late_pre_votes_are_ignored(patch: pytest.MonkeyPatch) -> None:
    never = property(lambda self: False, lambda self, value: None)
    patch.setattr(ElectionTimeout, "is_doubled", never, raising=False)


@mutation("a linearizable read waits for all voters", "Tracker.count_replied", "liveness")
def reads_need_all_voters(patch: pytest.MonkeyPatch) -> None:
    count = Tracker.count_replied
    patch.setattr(
        Tracker, "count_replied", lambda self, sent: count(self, sent) * self.all_replied(sent)
    )
