"""Clients that read linearizably, after a receipt's Raft index, or from a node's local state."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random

from cute_logger.replication.errors import NoLeader, NotCaughtUp, OffsetTrimmed, Unreadable
from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch

from ..checks.history import History
from ..cluster import Cluster
from ..world.node import SimNode
from ..world.process import Process
from .callers import PASSING_STREAMS, STREAMS

READ_BYTES = 2_000
READ_EVERY_S = 0.25
PATIENCE_S = 5.0


class Reader:
    """A client that reads on random nodes, and checks that no read is stale or goes backward."""

    def __init__(self, world: Cluster, rng: Random, history: History) -> None:
        self._world = world
        self._rng = rng
        self._history = history
        self._shown: dict[tuple[str, str], int] = {}
        """The last high watermark read, by node and stream; it must not fall, even after a restart.
        """

    def begin(self) -> None:
        if self._world.is_healing:
            return
        self._world.scheduler.after(self._rng.expovariate(1 / READ_EVERY_S), self.begin)
        node = self._world.nodes[self._rng.choice(self._candidates())]
        read = self._rng.choice((self._read_linearizable, self._read_after_token, self._read_local))
        node.enter(partial(read, node))

    def _candidates(self) -> list[str]:
        """Return the nodes to read from: all, or sometimes the leaders, even deposed ones."""
        world = self._world
        leaders = [node.id for node in world.nodes.values() if node.is_leader]
        return leaders if leaders and self._rng.random() < 0.4 else world.node_ids

    def _read_linearizable(self, node: SimNode) -> None:
        """Read after a barrier: everything acknowledged by now must be there."""
        floor = dict(self._world.checks.acked_ends)
        node.run(self._read_after_barrier(node, floor))

    async def _read_after_barrier(self, node: SimNode, floor: dict[str, int]) -> None:
        assert node.process is not None
        with suppress(NoLeader, NotCaughtUp):
            await node.process.reads.barrier(timeout_s=PATIENCE_S)
            await self._check_floor(node, floor, "linearizable")

    def _read_after_token(self, node: SimNode) -> None:
        """Wait for the Raft index of a receipt, then read: that append must be there."""
        acked = self._history.operations[-200:]
        receipts = [each.receipt for each in acked if each.receipt is not None]
        if receipts:
            node.run(self._read_after(node, self._rng.choice(receipts)))

    async def _read_after(self, node: SimNode, receipt: Receipt) -> None:
        assert node.process is not None
        with suppress(NotCaughtUp):
            await node.process.reads.wait_applied(receipt.index, timeout_s=PATIENCE_S)
            await self._check_floor(node, {receipt.stream: receipt.last_offset + 1}, "token")

    def _read_local(self, node: SimNode) -> None:
        node.run(self._check_floor(node, {}, "local"))

    async def _check_floor(self, node: SimNode, floor: dict[str, int], kind: str) -> None:
        """If the node has caught up, check that each stream reaches its offset in `floor`."""
        process = node.process
        assert process is not None
        if not process.core.synced:
            return
        self._world.checks.reads += 1
        for name in STREAMS:
            stream = process.recovered.machine.streams.get(name)
            end = stream.next_offset if stream is not None else 0
            if end < floor.get(name, 0):
                text = f"{node.id} shows {end} of stream {name}, {floor[name]} are acknowledged"
                self._world.checks.violate(f"stale {kind} read", text)
            self._check_monotonic(node, name, end)
        await self._read_random_offset(node, process)

    def _check_monotonic(self, node: SimNode, name: str, end: int) -> None:
        key = (f"{node.id}/{node.disks}", name)
        if end < self._shown.get(key, 0):
            text = f"{node.id} showed {self._shown[key]} of stream {name}, now {end}"
            self._world.checks.violate("a read goes back", text)
        self._shown[key] = end

    async def _read_random_offset(self, node: SimNode, process: Process) -> None:
        names = STREAMS + PASSING_STREAMS
        stream = process.recovered.machine.streams.get(self._rng.choice(names))
        if stream is not None and stream.next_offset > stream.log_start_offset:
            offset = self._rng.randrange(stream.log_start_offset, stream.next_offset)
            if stream.references:  # they do not last long
                reference = self._rng.choice(stream.references)
                offset = max(stream.log_start_offset, self._rng.randrange(*reference[:2]))
            with suppress(OffsetTrimmed, Unreadable):
                batches = await process.reads.batches(stream, offset, READ_BYTES)
                self._check_batches(node, stream, offset, batches)

    def _check_batches(
        self, node: SimNode, stream: Stream, offset: int, batches: list[Batch]
    ) -> None:
        checks, process = self._world.checks, node.process
        assert process is not None
        if process.recovered.machine.streams.get(stream.name) is not stream:
            return
        if offset < stream.log_start_offset:
            return
        if not batches or not batches[0].base_offset <= offset < batches[0].next_offset:
            text = f"{node.id}: nothing at {offset} of {stream.next_offset} in {stream.name}"
            checks.violate("unreadable", text)
        checks.check_batches(node.id, stream.id, batches)
