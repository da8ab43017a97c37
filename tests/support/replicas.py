"""A cluster of real replicas in one process: real sockets, real files."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from cute_logger.common.tls.certificates import Certificates
from cute_logger.node.requests.writes.kafka_appends import kafka_append
from cute_logger.replication.config import Limits, ReplicaConfig, Timing
from cute_logger.replication.errors import NoLeader, NotLeader, OutcomeUnknown
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.types import Append, Receipt
from cute_logger.replication.replica import Replica
from cute_logger.storage.batches.kafka import parse_kafka_batch
from cute_logger.storage.batches.record import Record, encode_records

from .certificates import HOST, files_of
from .kafka_batches import kafka_batch
from .ports import free_ports
from .waiting import until

PATIENT = Timing(0.05, 3.0, 3.3, 3.0)
"""Timeouts that keep a leader in place on a busy machine. When it stops, its connections close, so
the next one is elected at once."""
FAST = Timing(0.05, 0.3, 0.6, 0.6)
"""Short timeouts, for tests in which nodes must notice that others are silent."""
DEADLINE_S = 120.0
"""Seconds to wait for something that happens soon, even on a busy machine."""


def append_of(*values: bytes, stream: str = "s", **fields: Any) -> Append:
    body = encode_records([Record(value) for value in values])
    return Append(stream, body, len(values), max(map(len, values)), **fields)


async def kafka_append_of(
    leader: Replica, value: bytes | None, key: bytes | None = None, stream: str = "s"
) -> Append:
    """Return an append in Kafka's format, once all nodes support that."""
    await until(lambda: leader.status.cluster().feature_level == NEWEST_LEVEL, "the newest level")
    batch = parse_kafka_batch(kafka_batch([(1, key, value, [])]))
    return kafka_append(stream, batch, leader.reads.stream_config(stream))


class Cluster:
    def __init__(
        self,
        folder: Path,
        count: int,
        limits: Limits,
        timing: Timing,
        certificates: Path | None = None,
    ) -> None:
        """Set up the nodes; they use TLS if `certificates` is a folder with their certificates."""
        ports = free_ports(count)
        self.addresses = {f"n{i}": ("127.0.0.1", port) for i, port in enumerate(ports, 1)}
        self.running: dict[str, Replica] = {}
        self.initial_members = list(self.addresses)
        """The members in the nodes' initial configuration; other nodes join later."""
        self.timing = timing
        """The timing of nodes that are started from now on."""
        self.held_levels: dict[str, int] = {}
        """The feature levels that nodes hold when they are started from now on, by name."""
        self._keys = itertools.count()
        self._folder = folder
        self.limits = limits
        self._certificates = certificates

    def certificates_of(self, name: str) -> Certificates | None:
        folder = self._certificates
        return None if folder is None else Certificates(files_of(folder, name), name, HOST)

    def folder_of(self, name: str) -> Path:
        return self._folder / name

    async def start_new(self, name: str) -> None:
        """Start one more node, which waits to be added."""
        self.addresses[name] = ("127.0.0.1", free_ports(1)[0])
        await self.start(name)

    async def start(self, *names: str, joins: bool = False) -> None:
        for name in names or self.addresses:
            known = {*self.initial_members, name}
            config = ReplicaConfig(
                id=name,
                data=str(self.folder_of(name)),
                raft_address=self.addresses[name],
                peers={peer: self.addresses[peer] for peer in known if peer != name},
                joins=joins or name not in self.initial_members,
                http_url=f"http://{name}",
                timing=self.timing,
                limits=self.limits,
                certificates=self.certificates_of(name),
                held_level=self.held_levels.get(name),
            )
            self.running[name] = await Replica.start(config)

    async def prepare_to_grow(self) -> None:
        """Restart n1, the only member, with `joins`, so that members can be added."""
        await self.leader()
        await self.stop("n1")
        await self.start("n1", joins=True)

    async def stop(self, *names: str) -> None:
        for name in names or list(self.running):
            await self.running.pop(name).stop()

    async def crash(self, name: str) -> None:
        """Stop a node as `kill -9` would, without a checkpoint or a message to its peers."""
        node = self.running.pop(name)
        node._engine.stop()
        await node._peers.close()
        await node._close()

    async def leader(self) -> Replica:
        """Wait for a leader that has caught up, and that every running member follows."""

        def agreed() -> Replica | None:
            members = [node for node in self.running.values() if node.status.is_member]
            leaders = {node.status.leader_id for node in members}
            leader = self.running.get(leaders.pop() or "") if len(leaders) == 1 else None
            ready = all(node.status.ready for node in members)
            return leader if leader is not None and leader.status.is_leader and ready else None

        leader: Replica = await until(agreed, "a leader")
        return leader

    async def append(self, *values: bytes, **fields: Any) -> Receipt:
        """Append as a client does, retrying with the same key if leadership is lost."""
        fields.setdefault("idempotency_key", f"append {next(self._keys)}")
        while True:
            leader = await self.leader()
            with contextlib.suppress(OutcomeUnknown, NotLeader, NoLeader):
                return await leader.writes.append(append_of(*values, **fields), timeout_s=60)

    async def values(self, name: str, stream: str = "s") -> list[bytes | None]:
        """Return the stream's values from node `name`, including all acknowledged so far."""
        node = self.running[name]
        await until(lambda: node.status.ready, f"{name} to be ready")
        await node.reads.barrier(timeout_s=60)
        found: list[bytes | None] = []
        offset = node.reads.stream(stream).log_start_offset
        while batches := (await node.reads.read(stream, offset, bytes_max=1 << 20)).batches:
            found += [record.value for batch in batches for record in batch.records()]
            offset = batches[-1].next_offset
        return found


MakeCluster = Callable[..., Awaitable[Cluster]]
