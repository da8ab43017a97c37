"""The clients of the liveness check. They always find the leader, so they measure the cluster."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random

from cute_logger.replication.errors import NoLeader, NotCaughtUp
from cute_logger.replication.model.types import Receipt
from cute_logger.storage.batches.record import Record, encode_records

from ..checks.history import History, Operation, Outcome
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import SHARED_STREAMS, build_append

STREAM = SHARED_STREAMS[0]
THINK_S = (0.1, 0.3)
RETRY_S = 0.1
RECORD_BYTES = 2_000
"""A size at which a node whose stream files hang stops applying within four seconds."""
READ_BYTES = 64 << 10
BARRIER_S = 15.0


class AppendProbe:
    """A client that appends one record at a time, and adds up how long it waits."""

    stream = STREAM
    record_bytes = RECORD_BYTES
    think_s = THINK_S

    def __init__(self, world: Cluster, rng: Random, history: History) -> None:
        self.is_stopped = False
        self.acked = 0
        self._world = world
        self._rng = rng
        self._history = history
        self._waited_s = 0.0
        self._operation: Operation | None = None
        self._sent_to: tuple[str, int] | None = None
        """The node and life of the process whose response is awaited."""

    def waited_s(self) -> float:
        """Return the total time spent waiting for receipts, including the outstanding one."""
        now, operation = self._world.scheduler.now, self._operation
        return self._waited_s + (now - operation.began_at if operation is not None else 0.0)

    def begin(self) -> None:
        number, now = len(self._history.operations), self._world.scheduler.now
        value = (b"%d " % number).ljust(self.record_bytes, b".")
        body = encode_records([Record(value)])
        self._operation = Operation(number, self.stream, [value], body, now, key=f"key {number}")
        self._history.operations.append(self._operation)
        self._sent_to = None
        self._send(self._operation)

    def _send(self, operation: Operation) -> None:
        """Send the append, and again after each refusal or change of leader."""
        if self.is_stopped or operation is not self._operation:
            return
        self._world.scheduler.after(RETRY_S, partial(self._send, operation))
        leader = self._world.leader()
        if leader is not None and self._sent_to != (leader.id, leader.life):
            self._sent_to = leader.id, leader.life
            then = partial(self._on_outcome, operation)
            leader.enter(lambda: leader.submit(build_append(operation, leader.wall_ms()), then))

    def _on_outcome(self, operation: Operation, outcome: object) -> None:
        if operation is not self._operation:
            return
        self._sent_to = None
        if isinstance(outcome, Receipt):
            world = self._world
            self._waited_s, self._operation = self.waited_s(), None
            self.acked += 1
            operation.outcome, operation.receipt = Outcome.ACKED, outcome
            operation.ended_at = world.scheduler.now
            world.checks.on_acknowledged(outcome)
            world.scheduler.after(self._rng.uniform(*self.think_s), self.begin)


class BulkWriter(AppendProbe):
    """One of the writers of an import. Together they exceed the WAL's cache and a link's window."""

    stream = SHARED_STREAMS[1]
    record_bytes = 6_000
    think_s = (0.2, 1.8)


class ReadProbe:
    """A client that follows the probe's stream on one node, with linearizable reads."""

    def __init__(self, world: Cluster, node: SimNode) -> None:
        self.offset = 0
        self._world = world
        self._node = node

    def poll(self) -> None:
        self._node.enter(lambda: self._node.run(self._read_to_end()))

    async def _read_to_end(self) -> None:
        process, checks = self._node.process, self._world.checks
        assert process is not None
        floor = checks.acked_ends.get(STREAM, 0)
        if self.offset >= floor:
            return
        with suppress(NoLeader, NotCaughtUp):
            await process.reads.barrier(timeout_s=BARRIER_S)
            stream = process.recovered.machine.streams.get(STREAM)
            if stream is None or stream.next_offset < floor:
                checks.violate("stale linearizable read", f"{self._node.id} lacks {floor - 1}")
                return
            while self.offset < floor:
                batches = await process.reads.batches(stream, self.offset, READ_BYTES)
                checks.check_batches(self._node.id, stream.id, batches)
                checks.reads += 1
                self.offset = max(self.offset, batches[-1].next_offset)
            if "reads" in self._node.disk.delays_s:
                await process.reads.batches(stream, floor // 3, 1)  # no longer in the cache
