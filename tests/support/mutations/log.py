"""Deliberate bugs in the Raft log, the replicated state and responses."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.engine.batcher import Entry as ProposedEntry
from cute_logger.replication.engine.log_writer import LogWriter
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.raft.applying import Applier
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.elections import Elections
from cute_logger.replication.raft.following import Follower
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.leading import Leadership, Replicator
from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
)
from cute_logger.replication.raft.read_index import ReadGate
from cute_logger.replication.raft.upstream import Peer, SyncObjAdapter, _Journal
from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.commands import AppendBatch, Command
from cute_logger.replication.state.idempotency_keys import KeyTable
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.packed_keys import EncodedRows
from cute_logger.replication.state.producers import ProducerTable
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.storage.log.log import LogState
from cute_logger.storage.wal.frame import WalFrameEncoder
from cute_logger.storage.wal.segment import WalWriter
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.faults.faults import Faults
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.world.node import SimNode
from support.mutations.files import state_of
from support.mutations.registry import ONE_APPENDER, mutation

STALE_LEADERS = replace(
    ONE_APPENDER,
    name="stale leaders",
    faults={"isolate": 1},
    fault_every_s=1_000.0,
    readers=4,
    duration_s=6.0,
    timing=Timing(check_quorum_s=10.0),
)
"""An isolated leader keeps leading for long after its successor has acknowledged appends."""
BUSY_DISKS = replace(
    ONE_APPENDER, name="busy disks", readers=4, fsync_s=0.02, duration_s=6.0, durability_share=1.0
)
"""Rounds of heartbeats for reads often reach a follower during an fsync."""
RESTARTS = replace(
    ONE_APPENDER, name="restarts", faults={"restart": 1}, fault_every_s=0.4, duration_s=6.0
)
ALONE = Mode(
    "alone", {"power": 3, "kill": 1, "slow_disk": 1}, nodes=1, duration_s=10.0, varies=False
)
SLOW_DISKS = Mode(
    "slow disks",
    {"slow_disk": 3, "power_leader": 2, "transfer": 1},
    fault_every_s=0.7,
    duration_s=15.0,
    durability_share=0.3,
    varies=False,
)

# ---- promises before they are durable


@mutation("followers acknowledge before their fsync", "Gate.post", "power")
def _(patch: pytest.MonkeyPatch) -> None:
    def post(self: Gate, peer: str, message: Message) -> bool:
        self._emit(peer, message)
        return True

    patch.setattr(Gate, "post", post)


@mutation("the leader counts itself before its fsync", "Wal.durable_index", SLOW_DISKS)
def all_is_durable(patch: pytest.MonkeyPatch) -> None:
    """Report every appended entry as durable."""
    claimed = property(lambda self: self.last_index, lambda self, index: None)
    patch.setattr(Wal, "durable_index", claimed, raising=False)


@mutation("apply passes the durable index", "Applier.apply_committed", ALONE)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Applier.apply_committed

    def apply(self: Applier) -> None:
        with pytest.MonkeyPatch.context() as inner:
            all_is_durable(inner)
            original(self)

    patch.setattr(Applier, "apply_committed", apply)


@mutation("the write-ahead log is not fsynced", "WalWriter.write", "power")
def _(patch: pytest.MonkeyPatch) -> None:
    def write(self: WalWriter, encoder: WalFrameEncoder) -> None:
        self._file.write_at(self.position, encoder.buffers())
        self.position = encoder.position

    patch.setattr(WalWriter, "write", write)


@mutation("the term is not written down", "_Journal.setCurrentTerm", "five")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(_Journal, "setCurrentTerm", lambda self, term, vote: None)


# ---- the log


@mutation(
    "the commit index moves beyond what was verified", "Follower.on_append_entries", "network"
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append_entries

    def on_append(self: Follower, node: object, message: AppendEntries) -> None:
        original(self, node, message)
        if message.term >= self._raft.term:
            self._raft.commit_index = max(
                self._raft.commit_index, min(message.commit_index, self._journal.last_index)
            )

    patch.setattr(Follower, "on_append_entries", on_append)


@mutation("the entry before is not compared", "Follower.on_append_entries", "network", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append_entries

    def on_append(self: Follower, node: object, message: AppendEntries) -> None:
        if self._journal.base_index <= message.prev_index <= self._journal.last_index:
            term = self._journal.term_at(message.prev_index)
            message = AppendEntries(
                message.term,
                message.sequence,
                message.commit_index,
                message.prev_index,
                term,
                message.entries,
            )
        original(self, node, message)

    patch.setattr(Follower, "on_append_entries", on_append)


@mutation("a follower acknowledges its whole log", "Follower._reply", "network", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Follower._reply

    def reply(
        self: Follower, node: Any, message: AppendEntries, next_index: int, *, success: bool
    ) -> None:
        if success:
            next_index = self._journal.last_index + 1
        original(self, node, message, next_index, success=success)

    patch.setattr(Follower, "_reply", reply)


@mutation(
    "votes go to whoever asks first, whatever its log",
    "Elections.on_pre_vote_request",
    "crashes",
)
def _(patch: pytest.MonkeyPatch) -> None:
    def on_pre_vote_request(self: Elections, node: Any, request: PreVoteRequest) -> None:
        granted = request.term >= self._raft.term and not self._leader_is_fresh()
        self._gate.post(node.id, PreVoteReply(self._raft.term, request.round, granted))

    patch.setattr(Elections, "on_pre_vote_request", on_pre_vote_request)
    patch.setattr(SyncObjAdapter, "_SyncObj__getCurrentLogTerm", lambda self: 0)
    patch.setattr(SyncObjAdapter, "_SyncObj__getCurrentLogIndex", _index_zero_for_votes)


# ---- the state


@mutation("keys are not in the checkpoint", "KeyTable.encoded", "crashes", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyTable, "encoded", lambda self: EncodedRows())


@mutation("producers are not in the checkpoint", "ProducerTable.dump", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProducerTable, "dump", lambda self: [])


@mutation(
    "the checkpoint vouches for bytes that were not synced",
    "StreamFiles._sync_for_checkpoint",
    "power",
)
def captured_without_sync(patch: pytest.MonkeyPatch) -> None:
    def capture(self: StreamFiles, stream_id: int) -> None:
        if stream_id in self._uncaptured:
            self._uncaptured.remove(stream_id)
            self._captured[stream_id] = state_of(self._logs[stream_id])

    patch.setattr(StreamFiles, "_sync_for_checkpoint", capture)


@mutation("replay begins an entry too early", "snapshot.restore", RESTARTS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = snapshot.restore

    def restore(sections: list[bytes], machine: StateMachine) -> dict[int, LogState]:
        states = original(sections, machine)
        machine.applied_index -= 1
        return states

    patch.setattr(snapshot, "restore", restore)


@mutation("conditions are judged before repeats", "StateMachine.apply", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = StateMachine.duplicate_of

    def duplicate_of(self: StateMachine, command: Command) -> Any:
        stream = self.streams.get(command.stream) if isinstance(command, AppendBatch) else None
        if stream and command.if_offset not in (None, stream.next_offset):
            return None
        return original(self, command)

    patch.setattr(StateMachine, "duplicate_of", duplicate_of)


# ---- what clients are told


@mutation(
    "an unknown outcome is called a refusal",
    "batcher.Entry.on_unknown_outcome",
    "network",
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    def on_unknown_outcome(self: ProposedEntry) -> None:
        self._on_end(self)
        for part in self._parts:
            part.resolve(NoLeader("not written"))

    patch.setattr(ProposedEntry, "on_unknown_outcome", on_unknown_outcome)


def _leader_is_isolated_for_long(patch: pytest.MonkeyPatch) -> None:
    isolate = Faults._isolate
    patch.setattr(Faults, "_isolate", lambda self, node: isolate(self, self._pick_target(node)))
    patch.setattr(Faults, "_random_duration", lambda *_: STALE_LEADERS.duration_s)


@mutation(
    "ReadIndex does not ask the others",
    "ReadGate.add",
    STALE_LEADERS,
    provoke=_leader_is_isolated_for_long,
)
def _(patch: pytest.MonkeyPatch) -> None:
    def add(self: ReadGate, index: int, sequence: int, answer: Callable[[int], None]) -> None:
        answer(index)

    patch.setattr(ReadGate, "add", add)


def _leader_is_isolated_with_a_follower(patch: pytest.MonkeyPatch) -> None:
    def isolate(self: Faults, node: SimNode) -> None:
        leader = self._pick_target(node)
        minority = {leader.id, self._other_node(leader)}
        majority = set(self._world.node_ids) - minority
        for inside, outside in product(sorted(minority), sorted(majority)):
            self._world.network.cut(inside, outside, STALE_LEADERS.duration_s)
            self._world.network.cut(outside, inside, STALE_LEADERS.duration_s)

    patch.setattr(Faults, "_isolate", isolate)


@mutation(
    "a follower's request confirms a read among five voters",
    "Leadership.is_confirmed_by",
    replace(STALE_LEADERS, name="stale leaders of five", nodes=5),
    provoke=_leader_is_isolated_with_a_follower,
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Leadership.is_confirmed_by

    def is_confirmed_by(self: Leadership, node: Peer, term: int) -> bool:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(self._roster, "is_quorum", lambda count: True)
            return original(self, node, term)

    patch.setattr(Leadership, "is_confirmed_by", is_confirmed_by)


@mutation(
    "a confirmed heartbeat counts for later reads",
    "Replicator.on_alive",
    replace(STALE_LEADERS, name="stale leaders with slow disks", fsync_s=0.02),
    provoke=_leader_is_isolated_for_long,
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Replicator.on_alive

    def on_alive(self: Replicator, node: Peer, message: Alive) -> None:
        original(self, node, Alive(message.term, sys.maxsize if message.sequence else 0))

    patch.setattr(Replicator, "on_alive", on_alive)


@mutation("a confirmed heartbeat counts for a commit", "Replicator.on_alive", BUSY_DISKS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Replicator.on_alive

    def on_alive(self: Replicator, node: Peer, message: Alive) -> None:
        original(self, node, message)
        if message.sequence and (progress := self._tracker.progress.get(node)):
            reply = AppendReply(message.term, message.sequence, progress.next_index, success=True)
            self.on_append_reply(node, reply)

    patch.setattr(Replicator, "on_alive", on_alive)


@mutation("a node says at once that it has caught up", "RaftCore.synced", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    always = property(lambda self: True, lambda self, value: None)
    patch.setattr(RaftCore, "synced", always, raising=False)


@mutation("the engine goes on after a failed fsync", "LogWriter._finish_flush", "evil")
def _(patch: pytest.MonkeyPatch) -> None:
    original = LogWriter._finish_flush

    def flushed(self: LogWriter, flush: Any, done: Any) -> None:
        with suppress(OSError):
            original(self, flush, done)

    patch.setattr(LogWriter, "_finish_flush", flushed)


def _index_zero_for_votes(self: SyncObjAdapter) -> int:
    """Report 0 as the last log index on a non-leader, so that any candidate gets its vote."""
    return self._wal.last_index if self.is_leader else 0
