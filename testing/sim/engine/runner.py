"""Runs one seed of a simulation: clients and faults, then healing and the final checks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass
from random import Random
from tempfile import TemporaryDirectory
from typing import Protocol

from cute_logger.replication.engine.recovery.forced_recovery import EVENTS
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.errors import CorruptBatch, StorageError

from .checks.checks import Violation
from .checks.history import History
from .clients.aging_appenders import AgingAppender
from .clients.callers import STREAMS, Appender, StreamOwner
from .clients.claimers import Claimer
from .clients.consumers import Consumer
from .clients.copiers import Copier
from .clients.deciders import Decider
from .clients.index_users import IndexUser
from .clients.keyed_appenders import KeyedAppender
from .clients.operators import Operator
from .clients.order_readers import OrderReader
from .clients.readers import Reader
from .clients.stream_recreators import StreamRecreator
from .clients.transactors import Transactor
from .clients.workers import Worker
from .cluster import Cluster
from .error_log import capture_errors
from .faults.faults import Faults
from .liveness import Liveness
from .modes import NAMED_MODES, Mode
from .patching import gc_disabled, simulated_time_and_randomness
from .site_failover import SiteFailover
from .world.node import SimNode
from .world.scheduler import LINES_KEPT

CONVERGENCE_S = 30.0
"""The seconds within which all nodes must agree after the faults have ended."""
MESSAGES_TO_CONVERGE = 1000
"""Extra time allowed for convergence, in message delays: snapshots move in tiny pieces here."""
LONGER_S = 30
"""Maximum seconds by which a run is extended if nothing was acknowledged and read yet."""
AGAIN_S = 8.0
"""The seconds that a restored or newly bootstrapped cluster runs."""
SINCE_COPY_S = 3.0
"""The seconds for which a cluster keeps running between its backup and the loss of all machines."""
KEYED_APPENDERS = 2


@dataclass(frozen=True, slots=True)
class Result:
    mode: str
    seed: int
    trace_hash: str
    violations: list[Violation]
    lines: list[str]
    """The newest lines of the trace."""
    virtual_s: float
    steps: int
    acked: int
    entries: int
    """The number of Raft entries applied."""
    terms: int
    reads: int
    lives: int
    """The number of processes started."""
    checked_durable: int
    """The number of acknowledgements that were checked against the bytes on all disks."""


def simulate(mode: str | Mode, seed: int, *, lines_max: int | None = LINES_KEPT) -> Result:
    """Play seed `seed` of a mode; the same seed gives the same result, in any process."""
    chosen = NAMED_MODES[mode] if isinstance(mode, str) else mode
    with TemporaryDirectory(prefix="cute-sim-") as scratch:
        world = Cluster(seed, chosen, lines_max, scratch)
        simulation = Simulation(world)
        listening = capture_errors(world)
        with (
            closing(simulation),
            simulated_time_and_randomness(world.monotonic, seed),
            listening,
            gc_disabled(),
        ):
            try:
                simulation.run()
            except CorruptBatch as error:  # a node gave a client records that do not decode
                world.checks.violate("unreadable", repr(error))
    return simulation.result()


class Client(Protocol):
    def begin(self) -> None:
        """Schedule the client's first step; each step schedules the next."""


class Simulation:
    """One run of one seed: clients and faults, then healing and the final checks.

    It owns the clients' history and the source of faults, and draws its randomness from the seed.
    """

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._history = History()
        self._faults = Faults(world, Random(f"faults {world.mode.name} {world.seed}"))

    def run(self) -> None:
        world = self._world
        for node in world.nodes.values():
            node.start_after(world.rng.uniform(0.0, 0.3))
        clients = [*self._create_clients()]
        self._start_clients(clients)
        self._faults.begin()
        world.scheduler.run_until(world.mode.duration_s)
        for _ in range(LONGER_S):
            if not (self._has_enough_activity() or world.mode.has_lasting_faults):
                world.scheduler.run_until(world.scheduler.now + 1)
        world.trace.add("faults end")
        world.is_healing = True
        if world.mode.has_lasting_faults:
            Liveness(world, self._history).run(self._faults)
        self._faults.heal()
        if self._converge_and_check() and not world.mode.has_lasting_faults:
            self._lose_all_power()
        self._check_activity()
        if world.mode.is_restored and not world.checks.violations:
            self._restore([each for each in clients if not isinstance(each, StreamRecreator)])
        if world.mode.is_made_again and not world.checks.violations:
            self._recreate_cluster()
        if world.mode.has_second_site and not world.checks.violations:
            SiteFailover(world).run()

    def close(self) -> None:
        """Close the secondary indexes, which are on the real disk."""
        for node in self._nodes():
            if node.process is not None:
                node.process.close()

    def _create_clients(self) -> Iterator[Client]:
        world, seed = self._world, self._world.seed
        yield StreamOwner(world, Random(f"owner {seed}"))
        for number in range(world.mode.appenders):
            yield Appender(world, Random(f"appender {number} {seed}"), self._history, number)
        if not world.mode.has_lasting_faults:  # such seeds are long, and must be cheap
            yield from self._create_feature_clients()

    def _create_feature_clients(self) -> Iterator[Client]:
        world, seed = self._world, self._world.seed
        for number in range(KEYED_APPENDERS):
            yield KeyedAppender(world, Random(f"keyed {number} {seed}"), number)
        yield AgingAppender(world, Random(f"aging {seed}"))
        for number in range(world.mode.readers):
            yield Reader(world, Random(f"reader {number} {seed}"), self._history)
        for number in range(world.mode.consumers):
            yield Consumer(world, Random(f"consumer {number} {seed}"), self._history, number)
        for number in range(world.mode.claimers):
            yield Claimer(world, Random(f"claimer {number} {seed}"), number)
        for number in range(world.mode.workers):
            yield Worker(world, Random(f"worker {number} {seed}"), number)
        if seed % 3 == 2:
            yield Transactor(world, Random(f"transactor {seed}"), self._history)
        if seed % 3 == 1:
            yield Copier(world, Random(f"copier {seed}"), self._history)
        if world.mode.has_indexes:
            yield IndexUser(world, Random(f"indexes {seed}"))
            numbers = range(world.mode.deciders)
            yield from (Decider(world, Random(f"decider {n} {seed}"), n) for n in numbers)
        if world.mode.has_operator:
            yield Operator(world, Random(f"operator {seed}"))
            yield StreamRecreator(world, Random(f"remaker {seed}"))
        if world.mode.readers:
            yield OrderReader(world, Random(f"order {seed}"))

    def _start_clients(self, clients: list[Client]) -> None:
        for client in clients:
            self._world.scheduler.after(self._world.rng.uniform(0.5, 1.5), client.begin)

    def _lose_all_power(self) -> None:
        """Cut the power of all machines at once, and check that nothing acknowledged is lost."""
        for node in self._world.nodes.values():
            node.kill(power=True)
            node.start_after(0.1)
        self._converge_and_check()

    def _recreate_cluster(self) -> None:
        """Bootstrap another cluster on the same machines, with empty data folders.

        Their secondary indexes, on another disk, are still those of the former cluster.
        """
        world = self._world
        world.trace.add("the cluster is made again")
        for node in world.nodes.values():
            node.kill(power=False)
            node.empty_disk()
        world.reset()
        self._history = History()
        self._resume([*self._create_clients()], AGAIN_S)
        world.is_healing = True
        self._converge_and_check()

    def _resume(self, clients: list[Client], seconds: float) -> None:
        """Start all nodes and the clients, which may have run before, and run for `seconds`."""
        for node in self._world.nodes.values():
            node.start_after(0.1)
        self._start_clients(clients)
        self._world.scheduler.run_until(self._world.scheduler.now + seconds)

    def _restore(self, clients: list[Client]) -> None:
        """Back up one node's disk, keep running, lose all machines, then restore from the backup.

        The clients continue with their state.
        """
        world, (source, *_) = self._world, self._members()
        assert source.process is not None
        cluster_id = source.process.recovered.machine.cluster_id
        assert cluster_id is not None
        world.trace.add(f"a copy of {source.id} is taken")
        for node in world.nodes.values():
            node.kill(power=False)
        copy, checks, copied_at = (
            deepcopy(source.disk),
            world.snapshot_checks(),
            world.scheduler.now,
        )
        world.is_set_back = True
        world.reset(world.checks)
        self._resume(clients, SINCE_COPY_S)
        if world.checks.violations:
            return
        world.trace.add("all machines are lost, and the copy is restored")
        for node in world.nodes.values():
            node.kill(power=True)
            node.new_disk(world.seed)
        self._history.forget_since(copied_at)
        source.restore(copy, cluster_id)
        checks.continue_after(world.checks)
        world.reset(checks)
        self._resume(clients, AGAIN_S)
        world.is_healing = True
        self._converge_and_check()

    def _converge_and_check(self) -> bool:
        """Run until the nodes agree and make the final checks; return False if they never do."""
        world, scheduler = self._world, self._world.scheduler
        delay_s = world.mode.delay_s_min + world.mode.delay_s
        end = scheduler.now + CONVERGENCE_S + MESSAGES_TO_CONVERGE * delay_s
        while not scheduler.is_over:
            scheduler.run_until(scheduler.now + 0.25)
            if not scheduler.is_over and self._has_converged():
                self._check_final_state()
                return True
            if scheduler.now >= end:
                text = "; ".join([*map(_describe, self._nodes()), *self._faults.rot.describe()])
                world.checks.violate("no convergence", text)
        return False

    def _nodes(self) -> list[SimNode]:
        return list(self._world.nodes.values())

    def _members(self) -> list[SimNode]:
        """Return the members as the leader lists them, the leader first."""
        leader = self._world.leader()
        if leader is None:
            return []
        others = {member.id for member in leader.members.newest.members} - {leader.id}
        return [leader, *(self._world.nodes[node] for node in sorted(others))]

    def _has_converged(self) -> bool:
        """Return whether the cluster is at rest.

        One node leads, all members have applied and written every entry, no promotion to voter is
        pending, the newest feature level is in use, links are materialized, and all rot is
        repaired.
        """
        members = self._members()
        processes = [node.process for node in members if node.process is not None]
        if sum(node.is_leader for node in members) != 1 or len(processes) != len(members):
            return False
        config = members[0].members.newest
        if any(member.becomes_voter or not member.disk_id for member in config.members):
            return False
        last = {process.core.journal.last_index for process in processes}
        applied = {process.core.applied_index() for process in processes}
        machines = [process.recovered.machine for process in processes]
        written = not any(
            machine.backlog.unwritten_bytes or machine.backlog.compactions for machine in machines
        )
        written &= not any(
            machine.staging_streams.keys() - machine.open_transactions.staging_ids()
            for machine in machines
        )
        written &= all(map(self._world.checks.ages.all_expired, machines))
        is_raised = all(machine.feature_level == NEWEST_LEVEL for machine in machines)
        synced = all(process.core.synced for process in processes)
        is_converged = last == applied and len(last) == 1 and written and is_raised and synced
        faults = self._faults
        return is_converged and faults.rot.is_repaired() and faults.folder_rot.is_repaired()

    def _check_final_state(self) -> None:
        checks = self._world.checks
        first, *others = self._members()
        batches = self._read_batches(first)
        self._check_keyed(first, batches)
        state = self._comparable_state(first, batches)
        for other in others:
            if self._comparable_state(other, self._read_batches(other)) != state:
                checks.violate("nodes differ in the end", f"{first.id} and {other.id}")
        self._history.check(
            checks.violate, {name: _by_offset(batches.get(name, [])) for name in STREAMS}
        )

    def _has_enough_activity(self) -> bool:
        """Return whether anything was acknowledged and read: an idle run proves nothing."""
        has_read = self._world.checks.reads or not self._world.mode.readers
        return bool(self._history.acked_operations() and has_read)

    def _check_activity(self) -> None:
        checks = self._world.checks
        if not checks.violations and not self._has_enough_activity():
            text = f"{len(self._history.acked_operations())} acknowledged, {checks.reads} reads"
            checks.violate("vacuous", text)

    def _check_keyed(self, node: SimNode, batches: dict[str, list[Batch]]) -> None:
        assert node.process is not None
        for name, stream in node.process.recovered.machine.streams.items():
            self._world.checks.keyed.check_end(node.id, stream, batches.get(name, []))

    def _comparable_state(self, node: SimNode, batches: dict[str, list[Batch]]) -> object:
        """Return a node's replicated state in comparable form, with the bytes of its streams."""
        process = node.process
        assert process is not None
        machine = process.recovered.machine
        groups = machine.groups
        self._world.checks.groups.check_node(node.id, machine.applied_index, groups)
        self._world.checks.groups.jobs.check_node(node.id, groups)
        streams = {
            name: (
                stream.id,
                stream.log_start_offset,
                stream.next_offset,
                stream.segments.rows(),
                stream.references,
                stream.cleaned_until,
                stream.cleanings,
                stream.cleaning_indexes,
                stream.lost_tombstone,
                stream.chain,
                stream.keys.dump(),
                sorted((name, index.id) for name, index in stream.indexes.items()),
                [bytes(batch.data) for batch in batches.get(name, [])],
            )
            for name, stream in sorted(machine.streams.items())
        }
        tables = (
            machine.producers,
            machine.producers.fences,
            groups,
            groups.jobs,
            *machine.transaction_tables,
            machine.open_transactions,
            machine.removals,
        )
        return (
            streams,
            groups.meta(),
            machine.group_metadata.by_group,
            [each.dump() for each in tables],
        )

    def _read_batches(self, node: SimNode) -> dict[str, list[Batch]]:
        """Read and check all batches of all streams from a node's files."""
        assert node.process is not None
        recovered = node.process.recovered
        found: dict[str, list[Batch]] = {}
        node.disk.is_usable = True
        try:
            for name, stream in recovered.machine.streams.items():
                start = stream.log_start_offset
                found[name] = recovered.stream_files.read(stream.id, start, 1 << 30)
                if name != EVENTS:  # which no client has written
                    self._world.checks.check_batches(node.id, stream.id, found[name])
        except StorageError as error:
            self._world.checks.violate("unreadable", f"{node.id}: {error!r}")
        finally:
            node.disk.is_usable = False
        return found

    def result(self) -> Result:
        world, checks = self._world, self._world.checks
        return Result(
            mode=world.mode.name,
            seed=world.seed,
            trace_hash=world.trace.hexdigest(),
            violations=checks.violations,
            lines=world.trace.lines(),
            virtual_s=world.scheduler.now,
            steps=world.scheduler.steps,
            acked=len(self._history.acked_operations()),
            entries=checks.applied_max,
            terms=len(checks.leaders),
            reads=checks.reads,
            lives=sum(node.life for node in self._nodes()),
            checked_durable=checks.checked_durable,
        )


def _by_offset(batches: list[Batch]) -> dict[int, bytes]:
    """Return the record values by offset; the stream must not be trimmed or compacted."""
    return dict(enumerate(record.value or b"" for batch in batches for record in batch.records()))


def _describe(node: SimNode) -> str:
    if node.process is None:
        return f"{node.id} is down"
    core = node.process.core
    return (
        f"{node.id} {core.state_name()} term {core.term()} last {core.journal.last_index} "
        f"durable {core.journal.wal.durable_index} commit {core.commit_index()} "
        f"applied {core.applied_index()} synced {core.synced}"
    )
