"""Many runs, most of which continue an earlier one from a situation that has been rare so far.

A bug may need several unlikely steps in a row. Starting again from the rare situations multiplies
the chances of each further step, instead of requiring all of them in one run.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from cute_logger.replication.raft.fatal import Fatal

from .checks.records import Violation
from .cluster import Cluster, Event, Node, Shape
from .sampling import Holds, Sampler, draw_shape
from .schedule import Outcome, Schedule, as_violation

FRESH_SHARE = 0.3
"""The share of runs that begin with a new cluster."""
PREFIX_EVENTS_MAX = 300
EPOCH_RUNS = 20_000
"""The runs after which the situations are forgotten, so that a long search does not stagnate."""
HANG_CPU_S = 30.0


class Prefix(NamedTuple):
    """The first `length` events of an earlier run, and the faults that lasted at that point."""

    shape: Shape
    events: list[Event]
    length: int
    holds: Holds


@dataclass(slots=True)
class Situation:
    prefix: Prefix
    visits: int = 1


class Search:
    """The runs of one seed, which determines them exactly."""

    def __init__(self, seed: int) -> None:
        self.totals: Counter[str] = Counter()
        self._rng = Random(seed)
        self._by_facts: dict[tuple, Situation] = {}
        self._situations: list[Situation] = []

    def run_once(self) -> Outcome:
        rng = self._rng
        if self.totals["runs"] % EPOCH_RUNS == 0:
            self._by_facts.clear()
            self._situations.clear()
        self.totals["runs"] += 1
        is_fresh = not self._situations or rng.random() < FRESH_SHARE
        prefix = Prefix(draw_shape(rng), [], 0, {}) if is_fresh else self._rare_prefix()
        schedule = Schedule(prefix.shape, prefix.events[: prefix.length])
        try:
            with _hang_detection():
                self._extend(schedule, prefix.holds)
        except (Exception, Fatal) as error:
            return Outcome(schedule, as_violation(error))
        return Outcome(schedule, None)

    def _extend(self, schedule: Schedule, holds: Holds) -> None:
        rng = self._rng
        cluster = Cluster(schedule.shape)
        for event in schedule.events:
            cluster.run(event)
        replayed = cluster.counts.copy()
        sampler = Sampler(rng, cluster, schedule.events, holds, self._record)
        if not schedule.events and rng.random() < 0.85:
            sampler.bootstrap()
        sampler.run(rng.choice((100, 200, 400)))
        self.totals.update(cluster.counts - replayed)

    def _rare_prefix(self) -> Prefix:
        drawn = self._rng.choices(self._situations, k=4)
        situation = min(drawn, key=lambda each: each.visits * (each.prefix.length + 30))
        situation.visits += 1
        return situation.prefix

    def _record(self, sampler: Sampler, node: Node) -> None:
        """Count the situation after an event. Keep a short way to it, and now and then another."""
        length = len(sampler.events)
        if length > PREFIX_EVENTS_MAX:
            return
        facts = _facts(sampler.cluster, node, sampler.events[-1])
        situation = self._by_facts.get(facts)
        if situation is not None:
            situation.visits += 1
            is_renewed = length < 120 and self._rng.random() * situation.visits < 4
            if length >= situation.prefix.length and not is_renewed:
                return
        prefix = Prefix(sampler.cluster.shape, sampler.events, length, sampler.remaining_holds())
        if situation is None:
            self._by_facts[facts] = Situation(prefix)
            self._situations.append(self._by_facts[facts])
        else:
            situation.prefix = prefix


def _facts(cluster: Cluster, node: Node, event: Event) -> tuple:
    """Return the few facts about a node and its last event that tell situations apart."""
    process = node.process
    wal, history, membership = process.wal, process.history, process.wal.membership
    applied = process.applied_index
    state = process.core.state_name()
    shared = min(wal.last_index, len(history.committed))
    return (
        cluster.last_delivery or event.name,
        state,
        membership and min(4, len(membership.voters)),
        membership and membership.index > applied,
        min(2, wal.term - node.disk.term),
        wal.term > node.disk.term and process.core.synced,
        wal.last_index > wal.durable_index,
        applied > 0 and wal.entries[applied - 1].term == wal.term,
        history.newest_term > wal.term,
        shared > 0 and wal.entries[shared - 1] != history.committed[shared - 1],
        process.members.fenced_by and (process.core.synced,),
        bool(process.loads),
        None if state == "follower" else _waiting_stale_message(node),
    )


def _waiting_stale_message(node: Node) -> type | None:
    """Return the kind of a message of an earlier term that is about to reach the node, if any."""
    for connection in node.links.arriving:
        if connection.queue and connection.queue[-1] is not connection.hello:
            message = connection.queue[-1].message
            if 0 < getattr(message, "term", 0) < node.process.wal.term:
                return type(message)
    return None


@contextmanager
def _hang_detection() -> Iterator[None]:
    def on_timeout(*_: object) -> None:
        raise Violation("node hangs", f"one run took {HANG_CPU_S:.0f} s of CPU time")

    previous = signal.signal(signal.SIGVTALRM, on_timeout)
    signal.setitimer(signal.ITIMER_VIRTUAL, HANG_CPU_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
