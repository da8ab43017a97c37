"""A client that deletes its stream and creates it again under the same name.

Neither records nor idempotency keys may survive into the new stream. The client does one thing at a
time, so it knows exactly what every node must have.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import xxhash

from cute_logger.replication.errors import (
    BeyondHighWatermark,
    NoLeader,
    NotCaughtUp,
    NotReady,
    OutcomeUnknown,
    ReplicationError,
    StreamReplaced,
    UnknownStream,
)
from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.commands import AppendBatch, Command, CreateStream, DeleteStream
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.errors import CorruptBatch

from ..cluster import Cluster
from ..world.node import SimNode
from .callers import Caller, is_decided

STREAM = "remade"
CONFIG: dict[str, int | str | bool] = {"segment.bytes": 1 << 10}
PATIENCE_S = 3.0
THINK_S = 0.1


class StreamRecreator(Caller):
    def __init__(self, world: Cluster, rng: Random) -> None:
        super().__init__(world, rng)
        self._made = 0
        self._values: list[bytes] = []
        """The values that the stream holds."""

    def begin(self) -> None:
        self._made += 1
        self._values = []
        self._retry_until_decided(
            lambda node: CreateStream(STREAM, CONFIG, node.wall_ms()), self._next_step
        )

    def _next_step(self, outcome: Any = None) -> None:
        if not self.world.is_healing:
            steps = (self._append, self._read, self._delete)
            (step,) = self.rng.choices(steps, (6, 4, 1))
            self.call_later(self.rng.expovariate(1 / THINK_S), step)

    def _retry_until_decided(
        self, make: Callable[[SimNode], Command], then: Callable[[Any], None]
    ) -> None:
        """Retry an idempotent command until its outcome is certain, then pass that to `then`."""

        def on_outcome(outcome: Any) -> None:
            if isinstance(outcome, OutcomeUnknown) or (
                isinstance(outcome, ReplicationError) and not is_decided(outcome)
            ):
                self.call_later(
                    self.rng.uniform(0.01, 0.1), partial(self._retry_until_decided, make, then)
                )
            else:
                then(outcome)

        self.call(make, on_outcome)

    def _append(self) -> None:
        number = len(self._values)
        value = b"%d.%d %b" % (self._made, number, bytes(self.rng.choice((0, 300))))
        body = encode_records([Record(value)])
        digest = xxhash.xxh3_128_digest(b"%d" % number)  # equal in each stream, like the key

        def make_command(node: SimNode) -> Command:
            once, now_ms = f"key {number}", node.wall_ms()
            return AppendBatch(STREAM, body, 1, len(value), now_ms, None, None, None, once, digest)

        self._retry_until_decided(make_command, partial(self._on_appended, value))

    def _on_appended(self, value: bytes, outcome: Any) -> None:
        if not isinstance(outcome, Receipt) or outcome.first_offset != len(self._values):
            text = f"{value!r} should be at {len(self._values)}: {outcome!r}"
            self.world.checks.violate("another stream's answer", text)
        self._values.append(value)
        self._next_step()

    def _delete(self) -> None:
        def on_deleted(outcome: Any) -> None:
            if not isinstance(outcome, UnknownStream | None):
                self.world.checks.violate("refused for no reason", repr(outcome))
            self.begin()

        self._retry_until_decided(lambda node: DeleteStream(STREAM, node.wall_ms()), on_deleted)

    def _read(self) -> None:
        """Read the whole stream on a random node, and compare it with the values appended.

        The client's next step starts at once, or else when the read ends or times out.
        """
        going_on = [self._next_step]

        def resume_once() -> None:
            if going_on:
                going_on.pop()()

        self.call_later(self.rng.choice((0.0, PATIENCE_S)), resume_once)
        node = self.world.nodes[self.rng.choice(self.world.node_ids)]
        node.enter(lambda: node.run(self._compare(node, resume_once)))

    async def _compare(self, node: SimNode, go_on: Callable[[], None]) -> None:
        assert node.process is not None
        reads, wanted = node.process.reads, self._values
        values: list[bytes] = []
        stream_id = None
        try:
            await reads.barrier(timeout_s=PATIENCE_S / 2)
            while len(values) < len(wanted):
                page = await reads.read(STREAM, len(values), bytes_max=1 << 10, stream_id=stream_id)
                stream_id = page.id
                found = [each for batch in page.batches for each in batch.records_from(len(values))]
                values += [record.value or b"" for record in found]
                await asyncio.sleep(self.rng.uniform(0, THINK_S))
        except BeyondHighWatermark as error:
            self.world.checks.violate("another stream's records", f"{node.id}: {error}")
        except CorruptBatch as error:
            self.world.checks.violate("unreadable", f"{node.id}: {error!r}")
        except NoLeader, NotCaughtUp, NotReady, StreamReplaced, UnknownStream:
            pass
        lives = {value.partition(b".")[0] for value in values}
        # One more value may be there already, whose receipt has not arrived.
        both = min(len(values), len(wanted))
        if len(lives) > 1 or (self._values is wanted and values[:both] != wanted[:both]):
            self.world.checks.violate("another stream's records", f"{node.id}: {values}")
        go_on()
