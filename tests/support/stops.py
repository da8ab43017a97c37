"""Every combination of a few faults, and what a stop then does to a simulated cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from itertools import combinations, permutations
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from cute_logger import ClusterInfo
from cute_logger.replication.api.probe import WriteProbe
from cute_logger.replication.api.status import Status
from cute_logger.replication.engine import background
from cute_logger.replication.levels import NEWEST_LEVEL, build_version
from cute_logger.replication.raft.members import with_drained
from cute_logger.replication.state.commands import CreateStream
from cute_logger.testing.sim.engine.checks.history import History
from cute_logger.testing.sim.engine.clients.callers import CONFIG
from cute_logger.testing.sim.engine.clients.probes import STREAM, AppendProbe
from cute_logger.testing.sim.engine.cluster import Cluster
from cute_logger.testing.sim.engine.limits import LIMITS
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.patching import gc_disabled, simulated_time_and_randomness
from cute_logger.testing.sim.engine.world.node import SimNode

FAULTS_MAX = 3
"""The most faults in one case, not counting the stop."""
RESERVE_SHARES = {"low": 2, "full": 20}
SETTLE_S = 4.5
"""A time after which stopped nodes are silent, and a leader without space has handed over."""
RECOVERY_S = 15
STEADY_S = 4
"""Time for which one leader must serve: longer than it waits between two attempts to hand over."""

Fault = tuple[str, tuple[int, ...]]
"""`low`, `full`, `drained` or `stopped` with a voter's number, or `cut` with two."""


class Case(NamedTuple):
    """The faults of a cluster whose voter 0 leads at first, and the voter to be stopped."""

    voters: int
    faults: tuple[Fault, ...]
    target: int

    def __str__(self) -> str:
        faults = (kind + "".join(map(str, voters)) for kind, voters in self.faults)
        return "-".join([f"of{self.voters}", *faults, f"stop{self.target}"])

    @classmethod
    def parse(cls, name: str) -> Case:
        size, *faults, stop = name.split("-")
        kinds = [each.rstrip("0123456789") for each in faults]
        numbers = [each.removeprefix(kind) for each, kind in zip(faults, kinds, strict=True)]
        parsed = zip(kinds, (tuple(map(int, each)) for each in numbers), strict=True)
        return cls(int(size[-1]), tuple(parsed), int(stop[-1]))

    def having(self, *kinds: str) -> list[int]:
        return [voters[0] for kind, voters in self.faults if kind in kinds]

    def renumbered(self, numbers: tuple[int, ...]) -> Case:
        faults = (
            (kind, tuple(sorted(numbers[each] for each in voters))) for kind, voters in self.faults
        )
        return Case(self.voters, tuple(sorted(faults)), numbers[self.target])


@cache
def all_cases(voters: int) -> list[Case]:
    """Return one of each set of cases that differ only in the followers' numbers."""
    kinds = ("low", "full", "drained", "stopped")
    possible: list[Fault] = [(kind, (voter,)) for kind in kinds for voter in range(voters)]
    possible += [("cut", pair) for pair in combinations(range(voters), 2)]
    orders = [(0, *followers) for followers in permutations(range(1, voters))]
    cases, seen = [], set()
    for count in range(FAULTS_MAX + 1):
        for faults in combinations(sorted(possible), count):
            for case in (Case(voters, faults, target) for target in (0, 1)):
                if case not in seen and _is_possible(case):
                    seen.update(map(case.renumbered, orders))
                    cases.append(case)
    return cases


def _is_possible(case: Case) -> bool:
    """Return whether the faults can coexist, and a majority runs after the stop."""
    disks, stopped = case.having("low", "full"), case.having("stopped")
    return (
        len(disks) == len({*disks})
        and len(case.having("drained")) < case.voters
        and case.target not in stopped
        and 2 * (len(stopped) + 1) < case.voters
    )


class Rehearsal:
    """A simulated cluster with the faults of a case."""

    def __init__(self, world: Cluster, case: Case) -> None:
        self._world = world
        self._history = History()
        for node in world.nodes.values():
            node.start()
        while (leader := world.leader()) is None or not leader.process.core.synced:
            self._run(0.1)
        leader.enter(lambda: leader.submit(CreateStream(STREAM, CONFIG, leader.wall_ms()), str))
        self._run(0.2)
        self._voters = Random(world.seed).sample([*world.nodes.values()], case.voters)
        self._voters.sort(key=lambda node: not node.is_leader)
        self.target = self._voters[case.target]
        self._inject(case)

    def _inject(self, case: Case) -> None:
        """Cut links before disks fill, so that the leader's memory of a disk can be outdated."""
        world, voters = self._world, self._voters
        for number in sorted(case.having("drained"), reverse=True):
            self._drain(voters[number])
        for kind, numbers in case.faults:
            if kind == "cut":
                for source, target in permutations(numbers):
                    world.network.cut(voters[source].id, voters[target].id, 1e6)
            elif kind in RESERVE_SHARES:
                self.fill_disk(numbers[0], kind)
        self._run(1.5)
        for number in case.having("stopped"):
            voters[number].kill(power=False)
        self._run(SETTLE_S)

    def fill_disk(self, number: int, kind: str) -> None:
        self._voters[number].disk.room_bytes = LIMITS.disk_reserve_bytes // RESERVE_SHARES[kind]

    def _drain(self, node: SimNode) -> None:
        leader = self._voters[0]
        config = with_drained(leader.members.newest, node.id, is_drained=True)
        leader.enter(partial(leader.process.engine.change_members, config))
        self._run(0.1)

    def _run(self, seconds: float) -> None:
        self._world.scheduler.run_until(self._world.scheduler.now + seconds)
        assert not self._world.checks.violations

    def probe(self) -> tuple[ClusterInfo, int, list[ClusterInfo]] | None:
        """Return the leader's status after a test write, that write's index, and all statuses."""
        if (leader := self._world.leader()) is None:
            return None
        probe, index = WriteProbe(leader.process.writes), leader.process.core.commit_index() + 1
        probe.attach(leader.process.engine)
        leader.enter(probe.send)
        self._run(0.3)
        views = {node.id: self._status_of(node) for node in self._voters if node.is_up}
        return (views[leader.id], index, [*views.values()]) if leader.is_leader else None

    def _status_of(self, node: SimNode) -> ClusterInfo:
        hello = SimpleNamespace(
            version=build_version(),
            level=NEWEST_LEVEL,
            held_level=None,
            http_url=None,
            raft=None,
            rack=None,
        )
        peers: Any = SimpleNamespace(
            hellos=dict.fromkeys(self._world.nodes, hello),
            refused_by={},
            is_refused_as_non_member=False,
            other_clusters=SimpleNamespace(by_node=dict),
            outdated=dict,
            connection_fault=lambda peer: None,
        )
        status, found = Status(node._config(), peers), []
        status.attach(node.process.engine)
        node.enter(lambda: found.append(status.cluster()))
        return found[0]

    def stop(self, *, is_crash: bool) -> None:
        self.target.start = lambda: None
        if is_crash:
            self.target.kill(power=False)
        else:
            self.target.stop()
            self._run(0.6)

    def serves(self, within_s: int = RECOVERY_S, steady_s: int = STEADY_S) -> bool:
        """Return whether one leader acknowledges appends in each of `steady_s` seconds in a row."""
        appender = AppendProbe(self._world, Random(0), self._history)
        appender.record_bytes, appender.think_s = 20, (0.4, 0.5)
        appender.begin()
        served_s = 0
        for _ in range(within_s):
            acked, leader = appender.acked, self._leader_and_term()
            self._run(1.0)
            is_served = appender.acked > acked and leader == self._leader_and_term()
            served_s = served_s + 1 if is_served else 0
            if served_s == steady_s:
                break
        appender.is_stopped = True
        return served_s == steady_s

    def _leader_and_term(self) -> tuple[str, int] | None:
        leader = self._world.leader()
        return leader and (leader.id, leader.process.core.term())

    def close(self) -> None:
        for node in self._voters:
            node.kill(power=False)


@contextmanager
def rehearsal(case: Case, seed: int) -> Iterator[Rehearsal]:
    """Yield the case's cluster."""
    mode = Mode("stops", nodes=case.voters, durability_share=0.0, varies=False)
    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory() as scratch, gc_disabled():
        patch.setattr(background, "PERIOD_S", 0.1)  # idle polls would take most of the time
        world = Cluster(seed, mode, 0, scratch)
        world.network.late_share = 0.0
        with (
            simulated_time_and_randomness(world.monotonic, seed),
            closing(Rehearsal(world, case)) as cluster,
        ):
            yield cluster
