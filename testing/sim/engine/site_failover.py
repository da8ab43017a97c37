"""The end of a run with a second site: a partition, a site failover, the fence, and recovery.

The first site is either destroyed or continues by itself. The failover may be a rehearsal, and the
second learner may become a third cluster. `checks/site_checks.py` has the invariants.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from random import Random

from cute_logger.replication.api.writes import build_append_command
from cute_logger.replication.engine.recovery import fenced_folder, forced_recovery
from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.model.types import Append
from cute_logger.replication.raft.members import with_member
from cute_logger.storage.batches.record import Record, encode_records

from .checks.site_checks import SiteChecks
from .clients.callers import SHARED_STREAMS
from .cluster import Cluster
from .world.disk import SimDisk
from .world.machine import DATA
from .world.node import SimNode

STREAM = SHARED_STREAMS[1]
APPEND_EVERY_S = 0.25
DEADLINE_S = 60.0
"""The timeout for each step of the site failover, in seconds."""
UNDERSTATED_S = 0.3
"""Tolerance for the learner's lag as the leader reports it: the learner's report may be late."""


class Failed(Exception):
    """A check has failed, and the run is over."""


class SiteFailover:
    """Runs a site failover at the end of a simulation, under its own `SiteChecks`.

    Each step must finish within `DEADLINE_S`; the first failed check ends the run.
    """

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._rng = Random(f"takeover {world.seed}")
        self._checks = SiteChecks(world, world.nodes)
        self._first = [world.nodes[name] for name in world.initial_members]
        self._successor, self._other = (
            each for each in world.nodes.values() if each not in self._first
        )
        self._numbers = count()
        self._old = self._first[0].members.cluster_id

    def run(self) -> None:
        """Run the site failover, and add its violations to those of the simulation."""
        world, before = self._world, self._world.checks
        self._checks.violations = before.violations
        for node in world.nodes.values():
            node.kill(power=False)
        world.reset(self._checks)
        world.network.far = {self._successor.id, self._other.id}
        world.network.line_s = self._rng.uniform(0.02, 0.1)
        for node in world.nodes.values():
            node.start_after(0.1)
        self._append()
        with suppress(Failed):
            self._run_failover()
        world.checks = before

    def _run_failover(self) -> None:
        rng, successor, other = self._rng, self._successor, self._other
        self._add(self._old, [successor, other], as_voter=False)
        self._cut(self._first)
        self._run_for(rng.uniform(0.5, 3.0))
        self._check_loss()
        burns, is_rehearsal, has_sibling = (rng.random() < share for share in (0.6, 0.2, 0.25))
        for node in self._first if burns else ():
            node.kill(power=True)
        self._checks.replaced = None if is_rehearsal else self._old
        successors = [successor, other] if has_sibling else [successor]
        new = [self._force_recovery(node, is_rehearsal=is_rehearsal) for node in successors]
        self._run_for(1.0)
        met_at, is_whole = self._world.scheduler.now, rng.random() < 0.6
        self._world.network.heal()
        # the others must learn it from that one node
        self._cut([] if is_whole else self._first[1:])
        for node in self._first:
            node.start_after(rng.uniform(0.0, 0.2))
        if is_rehearsal:
            self._run_for(3.0)
            self._wait_for_appends(self._old, *new)
            return
        old = [node for node in self._world.nodes.values() if node not in successors]
        self._run_until(lambda: all(node.id in self._checks.fenced for node in old), "a fence")
        if burns and is_whole and self._checks.acks_of(self._old, met_at):
            self._fail("the old site acknowledges on its return", str(self._checks.acks[-1]))
        self._restart_alone()
        self._wait_for_appends(*new)
        if not has_sibling:
            (self._lift_fences if rng.random() < 0.25 else self._fail_back)(old, new[0])

    def _restart_alone(self) -> None:
        """Power-cycle the first site during a partition, to check that the fence is durable."""
        self._cut(self._first)
        for node in self._first:
            node.kill(power=True)
            node.start_after(0.1)
        self._run_for(3.0)
        self._world.network.heal()

    def _lift_fences(self, old: list[SimNode], new: str) -> None:
        """Lift the fence on each old node; the running new cluster must not fence it again."""
        for node in old:
            with _while_stopped(node) as disk:
                fenced_folder.overrule(DATA, new, files=disk)
            self._checks.fenced.remove(node.id)
            self._run_for(0.5)
        self._checks.replaced = None
        self._run_for(2.0)
        self._wait_for_appends(self._old)

    def _fail_back(self, old: list[SimNode], new: str) -> None:
        """Add the old nodes to the new cluster, by rejoin or on empty disks; compare the data."""
        for node in old:
            with _while_stopped(node) as disk:
                if self._rng.random() < 0.5:
                    fenced_folder.rejoin(DATA, discards=True, files=disk)
                else:
                    node.new_disk(self._world.seed)
            self._checks.fenced.remove(node.id)
        for node in self._rng.sample(old, 2):
            self._world.scheduler.after(self._rng.uniform(5.0, 10.0), partial(_crash, node))
        self._add(new, old, as_voter=False)
        self._add(new, self._first, as_voter=True)
        self._wait_for_appends(new)
        self._world.is_healing = True
        acked = {each.receipt.first_offset: each.value for each in self._checks.acks_of(new)}
        nodes = list(self._world.nodes.values())
        self._run_until(lambda: all(_has_written(node, max(acked)) for node in nodes), "a rest")
        values = [_read_values(node)[: max(acked) + 1] for node in nodes]
        if any(each != values[0] for each in values):
            self._fail("nodes differ in the end", "after the way back")
        if any(values[0][offset] != value for offset, value in acked.items()):
            self._fail("lost", "a record that the new cluster has acknowledged")

    def _check_loss(self) -> None:
        """Check that the leader does not understate what a site failover would lose now."""
        leader = self._leader(self._old)
        if leader is None or leader.process is None or self._successor.process is None:
            return
        has, told = self._successor.process.core.journal.last_index, list[float]()
        lost = [each.at for each in self._checks.acks if each.receipt.index > has]
        behind = partial(leader.process.engine.background.lag.lag_of, self._successor.id)
        leader.enter(lambda: told.extend(each.ms / 1000 for each in [behind()] if each))
        if lost and sum(told) < self._world.scheduler.now - lost[0] - UNDERSTATED_S:
            self._fail("the loss is understated", f"{told} s, the first at {lost[0]}")

    # ---- what operators and clients do

    def _append(self) -> None:
        """Append on the leader of every cluster, and schedule the next round of appends."""
        for node in self._world.nodes.values():
            if node.is_leader and not self._world.is_healing:
                node.enter(partial(self._submit, node))
        self._world.scheduler.after(self._rng.expovariate(1 / APPEND_EVERY_S), self._append)

    def _submit(self, node: SimNode) -> None:
        value = b"site %9d" % next(self._numbers) * 20
        append = Append(STREAM, encode_records([Record(value)]), 1, len(value))
        on_outcome = partial(self._checks.on_appended, node, value)
        node.submit(build_append_command(append, node.wall_ms(), None), on_outcome)

    def _add(self, cluster_id: str | None, nodes: list[SimNode], *, as_voter: bool) -> None:
        """Add the nodes one after the other, and wait until all have caught up."""

        def is_added(node: SimNode) -> bool:
            leader = self._leader(cluster_id)
            if leader is None or leader.process is None:
                return False
            engine, members = leader.process.engine, leader.members.newest
            member = members.get(node.id)
            if member is not None and as_voter in (member.is_voter, member.becomes_voter):
                return member.is_voter == as_voter

            def add() -> None:
                with suppress(MembershipConflict):
                    engine.change_members(
                        with_member(members, node.id, (node.id, 0), as_voter=as_voter)
                    )

            leader.enter(add)
            return False

        for node in nodes:
            self._run_until(partial(is_added, node), f"{node.id} as a member")
        self._run_until(
            lambda: all(n.process and n.process.core.synced for n in nodes), "a catch-up"
        )
        self._run_for(1.0)

    def _force_recovery(self, node: SimNode, *, is_rehearsal: bool) -> str:
        self._world.trace.add(f"{node.id} takes over")
        with _while_stopped(node) as disk:
            cluster, old = {node.id: (node.id, 0)}, self._old or ""
            done = forced_recovery.force(
                DATA, node.id, cluster, old, is_rehearsal=is_rehearsal, files=disk
            )
        return done.new_cluster_id

    def _cut(self, nodes: list[SimNode]) -> None:
        for near, far in product(nodes, (self._successor, self._other)):
            self._world.network.cut(near.id, far.id, 10 * DEADLINE_S)
            self._world.network.cut(far.id, near.id, 10 * DEADLINE_S)

    # ---- waiting

    def _leader(self, cluster_id: str | None) -> SimNode | None:
        leaders = (node for node in self._world.nodes.values() if node.is_leader)
        return next((node for node in leaders if node.members.cluster_id == cluster_id), None)

    def _wait_for_appends(self, *cluster_ids: str | None) -> None:
        since = self._world.scheduler.now
        for each in cluster_ids:
            self._run_until(partial(self._checks.acks_of, each, since), f"an append in {each}")

    def _run_until(self, condition: Callable[[], object], what: str) -> None:
        end = self._world.scheduler.now + DEADLINE_S
        while not condition():
            if self._world.scheduler.now > end:
                self._fail("no convergence", f"{what} is missing")
            self._run_for(0.1)

    def _run_for(self, seconds: float) -> None:
        self._world.scheduler.run_until(self._world.scheduler.now + seconds)
        if self._checks.violations:
            raise Failed

    def _fail(self, kind: str, text: str) -> None:
        self._checks.violate(kind, text)
        raise Failed


@contextmanager
def _while_stopped(node: SimNode) -> Iterator[SimDisk]:
    """Kill the node, yield its disk for offline operations, and then restart the node."""
    node.kill(power=False)
    disk, node.disk.is_usable = node.disk, True
    yield disk
    disk.is_usable = False
    node.start_after(0.1)


def _crash(node: SimNode) -> None:
    node.kill(power=True)
    node.start_after(0.5)


def _has_written(node: SimNode, offset: int) -> bool:
    machine = node.process.recovered.machine if node.process is not None else None
    if machine is None or STREAM not in machine.streams or machine.backlog.unwritten_bytes:
        return False
    return machine.streams[STREAM].next_offset > offset


def _read_values(node: SimNode) -> list[bytes | None]:
    assert node.process is not None
    recovered, node.disk.is_usable = node.process.recovered, True
    batches = recovered.stream_files.read(recovered.machine.streams[STREAM].id, 0, 1 << 30)
    node.disk.is_usable = False
    return [record.value for batch in batches for record in batch.records()]
