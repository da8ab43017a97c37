"""The invariants of a cluster, checked after every step of a simulation.

- In a term there is at most one leader, and it has every entry that was committed in earlier terms.
- A node's term never falls below one in which it has voted or acknowledged entries.
- A term is durable before it is sent, and a majority confirms each read index (`lemmas.py`).
- At one Raft index every node applies the same entry with the same results, also after a restart.
- When an append is acknowledged, its entry would survive a power loss of all nodes on a majority.
- A linearizable read returns everything acknowledged before it began, and a read with a token
  returns the append that produced the token. Nothing that a node has returned disappears.
- Groups, leases and transactions follow their rules in log order (`group_model.py`).
- Time follows the majority's clocks, and no record is removed before its age (`ages.py`).
- Every node knows when it has caught up with what was committed before it started.
- A node gives up only removed records for a snapshot, and does not take them for damage.
- No disk is taken for rolled back, unless a fault has done that to it (`world/node.py`).
- No node meets a feature level or a command that its build does not support.
- A node dies only of a fault injected into its disk, and then sends nothing more.

`history.py` has the checks that are possible only at the end of a run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import xxhash

from cute_logger.replication.model.types import Receipt, TransactionReceipt
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.members import Config
from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.commands import (
    AbandonCluster,
    AppendBatch,
    InitCluster,
    RaiseLevel,
    Transact,
    TrimStream,
    decode_commands,
)
from cute_logger.replication.state.machine import StateMachine
from cute_logger.storage.batches.batch import BODY_BYTES_MAX, Batch
from cute_logger.storage.batches.codec import decompress
from cute_logger.storage.errors import StorageError
from cute_logger.storage.filesystem import Buffer
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.wal.wal import Wal

from ..modes import DAMAGE
from ..world.machine import DATA
from ..world.node import SimNode
from ..world.world import World
from .ages import AgeChecks
from .group_model import GroupModel
from .keyed_records import KeyedRecords
from .lemmas import Lemmas
from .order_model import OrderModel

_RAISING = (InitCluster, RaiseLevel, AbandonCluster)
"""The only commands that may be proposed below the base feature level."""


@dataclass(frozen=True, slots=True)
class Violation:
    at: float
    kind: str
    text: str


@dataclass(slots=True)
class ObservedState:
    """The latest term, role and applied index observed in one node process."""

    acked_before: int
    """The newest Raft index acknowledged to any client before the process started."""
    term: int = 0
    applied_index: int = 0
    synced: bool = False
    was_leader: bool = False


class Checks:
    """Checks the invariants listed in this module's docstring, and collects the violations.

    It owns the reference history: each entry and batch as the first node applied it, the leader of
    each term, and what was acknowledged. Every node is compared against that.
    """

    def __init__(self, world: World, nodes: Mapping[str, SimNode]) -> None:
        self.violations: list[Violation] = []
        self.acked_index = 0
        """The newest Raft index of an acknowledged append."""
        self.acked_ends: dict[str, int] = {}
        """The offset after the newest acknowledged record, by stream."""
        self.created: set[str] = set()
        """Names of the permanent streams whose creation was acknowledged."""
        self.checked_durable = 0
        self.reads = 0
        self.leaders: dict[int, str] = {}
        self.groups = GroupModel(self.violate)
        self.ages = AgeChecks(world, self.violate)
        self.lemmas = Lemmas(self.violate)
        self._world = world
        self._nodes = nodes
        self._applied: list[tuple[int, bytes]] = []
        """(term, digest) of each applied entry from index 1; the digest includes the results."""
        self._committed_by: list[int] = []
        """For each entry in `_applied`, the latest term in which it can have been committed."""
        self._bodies: dict[tuple[int, int], tuple[bytes, Buffer]] = {}
        """The body of each batch as sent and decompressed, by stream id and first offset."""
        self.keyed = KeyedRecords(self.violate)
        self.order = OrderModel()
        self._seen: dict[str, ObservedState] = {}
        self.promised_terms: dict[str, int] = {}
        self._configs: dict[int, Config] = {}

    def violate(self, kind: str, text: str) -> None:
        self.violations.append(Violation(self._world.scheduler.now, kind, text))
        self._world.scheduler.is_over = True
        self._world.trace.add(f"VIOLATION {kind}: {text}")

    @property
    def applied_max(self) -> int:
        """The newest Raft index applied on any node."""
        return len(self._applied)

    def continue_after(self, lost: Checks) -> None:
        """Prepare these checks, copied when the backup was taken, for the restored cluster.

        A restore adds one Raft index. `lost` holds the checks of the lost cluster, which know the
        leases and producer ids that clients were given after the backup.
        """
        self._applied.append((0, b""))  # it is in the first checkpoint, and in no log
        self._committed_by.append(0)
        self.groups.continue_after(lost.groups)

    def check_timestamp(self, leader: str, wall_ms: int) -> None:
        self.ages.check_timestamp(leader, wall_ms)

    def on_started(self, node_id: str) -> None:
        """Start tracking a node's new process, whose term must be at least its promised term."""
        is_sound = DAMAGE.isdisjoint(self._world.mode.faults)
        term = self.promised_terms.get(self._nodes[node_id].disk_id, 0) if is_sound else 0
        self._seen[node_id] = ObservedState(self.acked_index, term)

    def check(self, node_id: str, core: RaftCore) -> None:
        """Check a node's term, role and applied index, after each of its steps."""
        seen, term = self._seen[node_id], core.term()
        if term < seen.term:
            self.violate("term goes back", f"{node_id} from {seen.term} to {term}")
        if core.is_leader and not (seen.was_leader and term == seen.term):
            self._check_new_leader(node_id, core.journal, term)
        seen.term, seen.was_leader = term, core.is_leader
        applied = core.applied_index()
        if applied < seen.applied_index:
            self.violate("state goes back", f"{node_id} from {seen.applied_index} to {applied}")
        seen.applied_index = applied
        if core.synced and not seen.synced:
            seen.synced = True
            if applied < seen.acked_before:
                text = f"{node_id} has applied {applied}, acknowledged was {seen.acked_before}"
                self.violate("not caught up", text)
        self._check_given_up(node_id)

    def _check_given_up(self, node_id: str) -> None:
        process = self._nodes[node_id].process
        if process is None or not (given_up := process.recovered.stream_files.given_up).ends:
            return
        if process.engine.background.repairs.count and "rot" not in self._world.mode.faults:
            self.violate("takes what it gave up for damage", node_id)
        if process.core.applied_index() >= given_up.index:
            for stream in process.recovered.machine.streams.values():
                if given_up.covers(stream.id, stream.log_start_offset):
                    self.violate("gave up live records", f"{node_id} of {stream.name}")

    def _check_new_leader(self, node_id: str, journal: RaftJournal, term: int) -> None:
        self._world.trace.add(f"{node_id} leads in term {term}")
        other = self.leaders.setdefault(term, node_id)
        if other != node_id:
            self.violate("two leaders", f"{other} and {node_id} in term {term}")
        for index in {self.applied_max, self.applied_max // 2, self.applied_max - 1}:
            if index <= journal.base_index or self._committed_by[index - 1] >= term:
                continue
            known = self._applied[index - 1][0]
            if index > journal.last_index or journal.term_at(index) != known:
                text = f"{node_id} leads in term {term} without entry {index} of term {known}"
                self.violate("incomplete leader", text)

    def on_applied(
        self,
        node_id: str,
        index: int,
        term: int,
        command: memoryview | None,
        results: list[Any],
        machine: StateMachine,
    ) -> None:
        """Check an applied entry against the first node's, or record it if this is the first."""
        if machine.feature_level > self._nodes[node_id].level:
            text = f"{node_id} applies {index} at level {machine.feature_level}"
            self.violate("an older build is left behind", text)
        self.groups.kafka.check_staging_streams(node_id, machine)
        references = [stream.references for stream in machine.streams.values() if stream.references]
        staging_ids = (
            sorted(machine.open_transactions.staging_ids()) if machine.staging_streams else []
        )
        outcome = repr((machine.feature_level, results, references, staging_ids)).encode()
        digest = xxhash.xxh3_128_digest(bytes(command or b"") + outcome)
        if index <= len(self._applied):
            if self._applied[index - 1] != (term, digest):
                text = f"{node_id} applies another entry {index} than before, of term {term}"
                self.violate("states differ", text)
            return
        if index != len(self._applied) + 1:
            self.violate("gap", f"{node_id} applies {index} after {len(self._applied)}")
            return
        self._applied.append((term, digest))
        process = self._nodes[node_id].process
        assert process is not None
        self._committed_by.append(process.core.term())
        if command is not None:
            self._record_command(index, command, results, machine)

    def on_membership_applied(self, node_id: str, index: int, config: Config) -> None:
        """Check that all nodes apply the same membership at Raft index `index`."""
        if self._configs.setdefault(index, config) != config:
            self.violate("members differ", f"{node_id} has another list at {index}")

    def _record_command(
        self, index: int, command: memoryview, results: list[Any], machine: StateMachine
    ) -> None:
        for sent, outcome in zip(decode_commands(command), results, strict=True):
            result = self.groups.kafka.split(sent, outcome)
            if not machine.has_base_level and not isinstance(sent, _RAISING):
                self.violate("a command before its feature level", f"{sent!r} at {index}")
            self.order.on_applied(outcome)
            item = self.groups.on_applied(index, sent, result)
            if isinstance(item, AppendBatch):
                self._record_body(item, result, machine)
            elif isinstance(item, TrimStream) and isinstance(result, int):
                self.ages.check_trim(item, result)
            elif isinstance(item, Transact) and isinstance(result, TransactionReceipt):
                for append, receipt in zip(item.appends, result.appends, strict=True):
                    self._record_body(append, receipt, machine)

    def _record_body(self, command: AppendBatch, result: Any, machine: StateMachine) -> None:
        stream = machine.streams.get(command.stream)
        if isinstance(result, Receipt) and not result.duplicate and stream is not None:
            plain = decompress(command.codec, command.body, BODY_BYTES_MAX)
            self._bodies[stream.id, result.first_offset] = command.body, plain
            self.keyed.record_batch(stream, command, result)
            self.ages.on_appended(command, result)

    def bodies_of(self, stream_id: int) -> Iterator[tuple[int, Buffer]]:
        """Yield the first offset and the unpacked body of every batch that was ever applied."""
        for (owner, first_offset), (_, plain) in self._bodies.items():
            if owner == stream_id:
                yield first_offset, plain

    def check_batches(self, where: str, stream_id: int, batches: list[Batch]) -> None:
        """Check that the batches read are the ones that were applied."""
        if self.keyed.knows(stream_id):
            self.keyed.check(where, stream_id, batches)
            return
        for batch in batches:
            sent, _ = self._bodies.get((stream_id, batch.base_offset), (None, None))
            if sent != bytes(batch.body):
                text = f"{where}: stream {stream_id} at {batch.base_offset}"
                self.violate("wrong bytes", text)

    def on_acknowledged(self, receipt: Receipt) -> None:
        """Record that a client received the receipt of an append."""
        end = self.acked_ends.get(receipt.stream, 0)
        self.acked_ends[receipt.stream] = max(end, receipt.last_offset + 1)
        self.record_committed(receipt.index, receipt.term)

    def record_committed(self, index: int, term: int) -> None:
        """Record that a client learned an entry is committed; check a sample for durability."""
        self.acked_index = max(self.acked_index, index)
        is_drawn = self._world.rng.random() < self._world.mode.durability_share
        if is_drawn and not self._world.is_set_back:  # one node votes alone after a restore
            self._check_durable(index, term)

    def _check_durable(self, index: int, term: int) -> None:
        self.checked_durable += 1
        holders = [
            node.id for node in self._nodes.values() if self._survives_power_loss(node, index, term)
        ]
        if 2 * len(holders) <= len(self._nodes):
            text = f"entry {index} of term {term} is on the disks of {holders}"
            self.violate("acknowledged before it was durable", text)

    def _survives_power_loss(self, node: SimNode, index: int, term: int) -> bool:
        """Return whether the entry is in the node's synced files, so it survives power loss."""
        disk = node.disk.synced_only(without="streams")
        if not disk.exists(f"{DATA}/wal"):
            return False
        machine = StateMachine(BatchCache(0), 0)
        try:
            sections = checkpoint.load(disk, DATA)
            if sections is not None:
                snapshot.restore(sections, machine)
            if index <= machine.applied_index:
                return True
            after, after_term = machine.applied_index, machine.applied_term
            wal = Wal.open(f"{DATA}/wal", files=disk, after=after, after_term=after_term)
        except (StorageError, OSError) as error:
            self.violate("a power loss would be fatal", f"{node.id}: {error!r}")
            return False
        return index <= wal.last_index and wal.term_at(index) == term
