"""The liveness check: some nodes stay broken, and the cluster must serve without an operator.

It has two variants. With a healthy majority, appends must return to their normal rate. With a
majority that needs one slow node, they must make progress. In both, one node must keep leading, and
the readers on healthy nodes must reach the end of the stream. Some seeds add an import, or promote
a member meanwhile.

Other seeds check the opposite: equal nodes keep their leader under an import that saturates them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft.members import Config, with_member, without_member

from .checks.history import History
from .clients.probes import STREAM, AppendProbe, BulkWriter, ReadProbe
from .cluster import Cluster
from .faults.faults import Faults
from .faults.lasting import ABSENT, SLOW, UNSTEADY, LastingFaults
from .world.node import SimNode, ignore_result


class Demand(NamedTuple):
    """The service that every window of time must show, from `within_s` after the faults began."""

    within_s: float
    window_s: int
    waiting_share: float
    """The largest share of a window for which the appender may wait; it normally waits for 2 %."""
    hold_s: float
    """The time without a shortfall after which most runs end."""


NORMAL_RATE = Demand(within_s=15.0, window_s=2, waiting_share=0.12, hold_s=7.0)
PROGRESS = Demand(within_s=30.0, window_s=10, waiting_share=1.0, hold_s=12.0)
PROGRESS_SHARE = 0.25
LONG_HOLD_S = 45.0
"""The hold of a few runs, which outlasts a leader's minimum tenure."""
LONG_SHARE = 0.03
EQUAL_SHARE = 0.1
EQUAL_S = 20
SETTLE_S = 8.0
"""The time after which the passing faults no longer justify a transfer."""
UNSTEADY_SHARE = 0.15
IMPORT_SHARE = 0.15
IMPORT_WRITERS = 8
PROMOTION_SHARE = 0.3
"""The share of the seeds with only slow nodes in which a member is promoted."""
SET_UP_S = 30.0
REMOVED = "removed"


class Sample(NamedTuple):
    """The state of the cluster and the appender; one is taken every second."""

    at: float
    leader: tuple[str, int] | None
    """The leader's id and term."""
    acked: int
    waited_s: float
    end_offset: int


class Liveness:
    """Chooses and injects the lasting faults of one seed, and watches the cluster under them."""

    def __init__(self, world: Cluster, history: History) -> None:
        self._world = world
        self._rng = Random(f"liveness {world.seed}")
        self._variants = Random(f"variants {world.seed}")
        self._lasting = LastingFaults(world, self._rng)
        self._appender = AppendProbe(world, Random(f"probe {world.seed}"), history)
        self._importers = [
            BulkWriter(world, Random(f"import {number} {world.seed}"), history)
            for number in range(IMPORT_WRITERS)
        ]
        self._readers = {name: ReadProbe(world, node) for name, node in world.nodes.items()}
        self._broken: dict[str, str] = {}
        """The description of each broken node's fault."""

    def run(self, faults: Faults) -> None:
        """End the passing `faults`, and check the cluster under lasting ones."""
        world, rng = self._world, self._rng
        world.network.reset_cuts()
        world.network.late_share = 0.0
        faults.heal()
        for node in world.nodes.values():
            node.resume()
        self._appender.begin()
        # Bootstrap needs all nodes. After it, faults may also begin before there is a leader.
        self._wait_for("a new cluster", self._is_bootstrapped)
        if rng.random() < 0.7:
            self._wait_for("an append", lambda: self._appender.acked > 0)
        if self._variants.random() < EQUAL_SHARE:
            self._check_equal_nodes()
        else:
            self._check_broken_nodes()
        world.trace.add("lasting faults end")
        for writer in (self._appender, *self._importers):
            writer.is_stopped = True
        self._lasting.end()

    def _check_broken_nodes(self) -> None:
        rng = self._rng
        demand = PROGRESS if rng.random() < PROGRESS_SHARE else NORMAL_RATE
        plan = self._choose(demand)
        kinds = {kind for _, kind in plan}
        learner = None
        if self._variants.random() < PROMOTION_SHARE and kinds <= {*SLOW, "stalling_disk"}:
            learner = next(node for node in self._world.nodes.values() if node not in dict(plan))
            self._set_role(learner, as_voter=False)
        # A link is narrow only for a load. A slow majority has no rate to spare for one.
        elif demand is NORMAL_RATE and (
            self._variants.random() < IMPORT_SHARE or "narrow_links" in kinds
        ):
            self._start_import()
        self._inject(plan)
        if learner is not None:
            self._set_role(learner, as_voter=True)
        self._watch(demand._replace(hold_s=LONG_HOLD_S) if rng.random() < LONG_SHARE else demand)

    def _check_equal_nodes(self) -> None:
        world, scheduler = self._world, self._world.scheduler
        scheduler.run_until(scheduler.now + SETTLE_S)
        for reader in self._readers.values():
            reader.poll()
        limits, first = self._lasting.limit_all(), self._sample()
        world.trace.add(f"all nodes have {limits}")
        self._start_import()
        scheduler.run_until(scheduler.now + EQUAL_S)
        last = self._sample()
        if last.leader != first.leader:
            text = f"{first.leader}, then {last.leader}, although all nodes have {limits}"
            world.checks.violate("needless change of leader", text)
        elif not any(writer.acked for writer in self._importers) and not scheduler.is_over:
            world.checks.violate("no progress", f"nothing is imported with {limits}")

    def _start_import(self) -> None:
        self._world.trace.add("an import begins")
        for writer in self._importers:
            writer.begin()

    def _wait_for(self, what: str, is_done: Callable[[], bool]) -> None:
        scheduler = self._world.scheduler
        end = scheduler.now + SET_UP_S
        while not scheduler.is_over and not is_done():
            scheduler.run_until(scheduler.now + 0.1)
            if scheduler.now > end:
                self._world.checks.violate("no progress", f"healthy nodes wait for {what}")

    def _is_bootstrapped(self) -> bool:
        nodes = self._world.nodes.values()
        is_known = all(node.is_up and node.members.is_known for node in nodes)
        return is_known and STREAM in self._world.checks.created

    # ---- faults

    def _choose(self, demand: Demand) -> list[tuple[SimNode, str]]:
        """Return the nodes to break, usually with the leader among them, and their faults."""
        world, rng = self._world, self._rng
        minority = len(world.nodes) // 2
        if demand is PROGRESS:
            kinds = [*rng.choices(ABSENT, k=minority), rng.choice(SLOW)]
            rng.shuffle(kinds)
        else:
            count = rng.choice((1, minority, minority))
            steady = [kind for kind in self._lasting.actions if kind not in UNSTEADY]
            kinds = rng.choices([*steady, REMOVED], k=count)
            if self._variants.random() < UNSTEADY_SHARE:
                kinds[0] = self._variants.choice(UNSTEADY)
        nodes = rng.sample([*world.nodes.values()], len(world.nodes))
        if rng.random() < 0.6:
            nodes.sort(key=lambda node: node is not world.leader())
        return [*zip(nodes, kinds, strict=False)]

    def _inject(self, plan: list[tuple[SimNode, str]]) -> None:
        world = self._world
        for node, kind in sorted(plan, key=lambda each: each[1] != REMOVED):
            role = "the leader " if node is world.leader() else ""
            severity = self._remove(node) if kind == REMOVED else self._lasting.actions[kind](node)
            self._broken[node.id] = f"{role}{node.id} {kind} {severity or ''}".strip()
            world.trace.add(f"lasting fault: {self._broken[node.id]}")
        leader = world.leader()
        if leader is not None and leader.id not in self._broken and self._rng.random() < 0.7:
            leader.kill(power=False)  # the broken nodes take part in the election
            leader.start_after(0.2)

    def _remove(self, node: SimNode) -> str:
        """Remove a member that keeps running, perhaps without its knowledge."""
        is_unaware = self._rng.random() < 0.5
        if is_unaware:
            node.pause(SET_UP_S)

        def plan(config: Config) -> Config:
            return without_member(config, node.id) if config.get(node.id) else config

        self._wait_for("a removal", partial(self._try_change, node, plan))
        if is_unaware:
            node.kill(power=False)  # with the messages that it has not read
            node.start()
        return "unaware" if is_unaware else ""

    def _set_role(self, node: SimNode, *, as_voter: bool) -> None:
        self._world.trace.add(f"{node.id} becomes a {'voter' if as_voter else 'learner'}")
        plan = partial(with_member, node=node.id, address=(node.id, 0), as_voter=as_voter)
        self._wait_for("a change of role", partial(self._try_change, node, plan))

    def _try_change(self, node: SimNode, plan: Callable[[Config], Config]) -> bool:
        """Take the next step of a change to the member `node`; return whether it is committed."""
        leader = self._world.leader()
        if leader is None or leader.process is None:
            return False
        engine, config = leader.process.engine, leader.members.newest
        if (wanted := plan(config)) == config:
            member = config.get(node.id)
            return engine.core.may_change_members() and not (member and member.becomes_voter)

        def change() -> None:  # later, if the leader is paused
            with suppress(MembershipConflict):
                if leader.members.newest == config:
                    engine.change_members(wanted)

        if leader is node:
            leader.enter(lambda: ignore_result(engine.hand_off_leadership(None)))
        else:
            leader.enter(change)
        return False

    # ---- the check

    def _watch(self, demand: Demand) -> None:
        """Run until `demand` has been met for its hold time, or is missed too late."""
        scheduler = self._world.scheduler
        began_at = met_since = scheduler.now
        samples = [self._sample()]
        while not scheduler.is_over and scheduler.now < met_since + demand.hold_s - 0.5:
            for reader in self._readers.values():
                reader.poll()
            scheduler.run_until(scheduler.now + 1.0)
            samples.append(self._sample())
            if len(samples) <= demand.window_s or scheduler.is_over:
                continue
            first = samples[-1 - demand.window_s]
            if shortfall := self._shortfall(demand, first, samples[-1]):
                kind, text = shortfall
                self._world.trace.add(f"shortfall: {kind}: {text}")
                met_since = first.at + 1.0
                if round(first.at - began_at) >= demand.within_s:
                    faults = "; ".join(self._broken.values())
                    text += f", {first.at - began_at:.0f} s after: {faults}"
                    self._world.checks.violate(kind, text)

    def _sample(self) -> Sample:
        world, appender, node = self._world, self._appender, self._world.leader()
        leader = (node.id, node.process.core.term()) if node and node.process else None
        end_offset = world.checks.acked_ends.get(STREAM, 0)
        return Sample(world.scheduler.now, leader, appender.acked, appender.waited_s(), end_offset)

    def _shortfall(self, demand: Demand, first: Sample, last: Sample) -> tuple[str, str] | None:
        """Return the kind and description of a window's shortfall, if it has one."""
        if last.leader is None or last.leader != first.leader:
            return "no stable leader", f"{first.leader}, then {last.leader}"
        leader, _ = last.leader
        if last.acked == first.acked:
            return "no progress", f"{leader} acknowledges nothing for {demand.window_s} s"
        share = (last.waited_s - first.waited_s) / demand.window_s
        if share > demand.waiting_share:
            return "slow appends", f"{leader} leads at {1 - share:.0%} of the rate"
        for name, reader in self._readers.items():
            is_cut_off = frozenset((name, leader)) in self._lasting.broken_links
            if name not in self._broken and not is_cut_off and reader.offset < first.end_offset:
                return "a reader is behind", f"{name} is at {reader.offset} of {last.end_offset}"
        return None
