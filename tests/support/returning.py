"""A simulated node that returns to a small disk after its streams have turned over."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from cute_logger.replication.state.commands import (
    AppendBatch,
    Command,
    CreateStream,
    DeleteStream,
    TrimStream,
)
from cute_logger.replication.state.idempotency_keys import body_digest
from cute_logger.replication.streams.disk.free_space import FLOOR_BYTES
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.wal import segment as wal_segment
from cute_logger.testing.sim.engine.cluster import Cluster
from cute_logger.testing.sim.engine.error_log import capture_errors
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.patching import gc_disabled, simulated_time_and_randomness
from cute_logger.testing.sim.engine.world.node import SimNode

VALUE = Random(0).randbytes(6_000)
SEGMENTS = {"segment.bytes": 16 << 10}
COMPACTED = SEGMENTS | {"cleanup.policy": "compact", "max.compaction.lag.ms": 1000}
SPARE_BYTES = 60_000
"""The returning node's free space. It needs that of both `logs` and `gone` in addition."""
PATIENCE_S = 25.0


class Return:
    """Three nodes, of which `node` is down or cut off. It has these streams:

    logs    its records and more are trimmed
    gone    deleted since, after more appends and compactions
    mixed   trimmed into the middle of a segment, and continued
    keys    compacted
    """

    def __init__(self, world: Cluster) -> None:
        self.world = world
        for node in world.nodes.values():
            node._limits = replace(node._limits, disk_reserve_bytes=64 << 10)
            node.start()
        self.run_until(lambda: all(node.process.core.synced for node in world.nodes.values()))
        self.first, self.second, self.node = sorted(
            world.nodes.values(), key=lambda node: not node.is_leader
        )

    def fall_behind(self, *, has_long_log: bool, is_running: bool, compactions: int) -> None:
        if has_long_log:
            self.configure(self.second, wal_retain_bytes=1 << 30, wal_retain_s=1e6)
        for name, count in [("logs", 10), ("gone", 10), ("mixed", 5), ("keys", 1)]:
            config = COMPACTED if name in ("gone", "keys") else SEGMENTS
            self.commit(CreateStream(name, config, self.world.wall_ms()))
            self.append(name, count)
        self.run(2.2)
        if is_running:
            for other in (self.first, self.second):
                self.world.network.cut(other.id, self.node.id, 1e6)
                self.world.network.cut(self.node.id, other.id, 1e6)
            self.run(15.0)
        else:
            self.node.kill(power=False)
        for _ in range(compactions):
            self.append("gone", 2)
            self.run(2.0)
        for name, count in [("logs", 26), ("gone", 1), ("mixed", 1), ("keys", 1)]:
            self.append(name, count)
        self.commit(DeleteStream("gone", self.world.wall_ms()))
        self.trim("logs", 12)
        self.trim("mixed", 3)
        self.run(1.0)
        self.node.disk.size_bytes = self.node.disk.used_bytes() + FLOOR_BYTES + SPARE_BYTES

    def close(self) -> None:
        for node in self.world.nodes.values():
            node.kill(power=False)

    # ---- time

    def run(self, seconds: float) -> None:
        self.world.scheduler.run_until(self.world.scheduler.now + seconds)
        assert not self.world.checks.violations, self.world.checks.violations

    def run_until(self, is_done: Callable[[], object], step_s: float = 0.05) -> None:
        deadline = self.world.scheduler.now + PATIENCE_S
        while not is_done():
            assert self.world.scheduler.now < deadline, "timed out"
            self.run(step_s)

    # ---- operations

    def configure(self, node: SimNode, **limits: float) -> None:
        for name, value in limits.items():
            object.__setattr__(node._limits, name, value)
        if node.process is not None:
            node.enter(node.process.engine.reconfigure)

    def commit(self, command: Command) -> None:
        leader, outcomes = self.world.leader(), list[Any]()
        leader.enter(lambda: leader.submit(command, outcomes.append))
        self.run_until(lambda: outcomes, 0.005)
        assert not isinstance(outcomes[0], Exception), outcomes

    def append(self, name: str, count: int, value: bytes = VALUE) -> None:
        """Append a record for each of the first `count` keys."""
        for number in range(count):
            body = encode_records([Record(value, key=b"%d" % number)])
            fields = (len(value), self.world.wall_ms(), None, None, None, None, body_digest(body))
            self.commit(AppendBatch(name, body, 1, *fields))

    def trim(self, name: str, before: int) -> None:
        self.commit(TrimStream(name, before, self.world.wall_ms()))

    def come_back(self) -> None:
        self.world.network.heal()
        self.node.start()

    def restart(self) -> None:
        self.node.kill(power=True)
        self.node.start()

    def come_back_without_room(self) -> None:
        """Return with too little space even after giving up, and run until the disk is full."""
        self.append("logs", 14)
        self.run(2.2)
        self.come_back()
        self.run_until(self.missing_bytes)
        self.run(1.5)

    # ---- observations

    def missing_bytes(self) -> int:
        """Return the space that the node lacks, as the leader knows it."""
        leader, found = self.world.leader(), []
        reports = leader.process.engine.background.reports
        leader.enter(lambda: found.append(reports.health_of(self.node.id).service))
        return found[0].catch_up_missing_bytes if found[0] else 0

    def is_serving(self) -> bool:
        return self.node.process is not None and self.node.process.reads.is_synced

    def has_caught_up(self) -> bool:
        leader, process = self.world.leader(), self.node.process
        if leader is None or not self.is_serving():
            return False
        backlogs = [node.process.recovered.machine.backlog for node in (leader, self.node)]
        if any(each.unwritten or each.unwritten_bytes or each.compactions for each in backlogs):
            return False
        return process.core.applied_index() == leader.process.core.journal.last_index

    def check_recovery(self) -> None:
        """Check that the node gets the leader's records, and has them after a power loss too."""
        self.run_until(self.is_serving)
        self.node.disk.size_bytes = None  # compaction needs more room than a catch-up
        for _ in range(2):
            self.run_until(self.has_caught_up)
            assert stored_batches(self.node) == stored_batches(self.world.leader())
            self.restart()


def stored_batches(node: SimNode) -> dict[str, list[bytes]]:
    recovered = node.process.recovered
    node.disk.is_usable = True
    found = {}
    for name, stream in recovered.machine.streams.items():
        batches = recovered.stream_files.read(stream.id, stream.log_start_offset, 1 << 30)
        found[name] = [bytes(batch.data) for batch in batches]
    node.disk.is_usable = False
    return found


@contextmanager
def returning(
    seed: int = 0, *, has_long_log: bool = False, is_running: bool = False, compactions: int = 0
) -> Iterator[Return]:
    """Yield the cluster. With `has_long_log`, `second` could serve the node from its log."""
    mode = Mode("returning", durability_share=0.0, scrub_bytes_per_s=1 << 20, varies=False)
    with TemporaryDirectory() as scratch, gc_disabled(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(wal_segment, "_ROOM_BYTES", 1024)  # in proportion to the streams
        world = Cluster(seed, mode, 0, scratch)
        world.network.late_share = 0.0
        with (
            simulated_time_and_randomness(world.monotonic, seed),
            capture_errors(world),
            closing(Return(world)) as case,
        ):
            case.fall_behind(
                has_long_log=has_long_log, is_running=is_running, compactions=compactions
            )
            yield case
