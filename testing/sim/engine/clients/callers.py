"""The base of clients that write, and the clients that append and manage streams.

A request takes a moment to reach a node, and is lost when the node dies: the client then does not
know its outcome.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import xxhash

from cute_logger.replication.errors import (
    ConditionFailed,
    DiskFull,
    NotLeader,
    OutcomeUnknown,
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    RecordTooLarge,
    Refused,
    StreamExists,
    UnknownStream,
)
from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.commands import (
    AppendBatch,
    Command,
    CreateStream,
    DeleteStream,
    RegisterProducer,
    TrimStream,
)
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE, compress
from cute_logger.storage.batches.record import Record, encode_records

from ..checks.ages import AGED_STREAM, RETENTION_S
from ..checks.history import History, Operation, Outcome
from ..cluster import Cluster
from ..world.node import SimNode
from ..world.scheduler import Step
from .kafka_bodies import kafka_body

SHARED_STREAMS = ("a", "b", "c")
OWN_STREAM = "d"
"""The stream for conditional appends (`if_offset`), which few clients write."""
KEYED_STREAM = "k"
"""The stream that is compacted all the time; `keyed_appenders.py` writes it."""
STREAMS = (*SHARED_STREAMS, OWN_STREAM)
"""The streams that are never deleted; their appends are checked against the history at the end."""
PASSING_STREAMS = ("x", "y")
"""Streams that are created, trimmed and deleted all the time."""
CONFIG: dict[str, int | str | bool] = {"segment.bytes": 12 << 10}
KEYED_CONFIG: dict[str, int | str | bool] = {
    "segment.bytes": 3 << 10,
    "cleanup.policy": "compact",
    "min.cleanable.dirty.ratio": "0.2",
    "delete.retention.ms": 1_500,
    "max.compaction.lag.ms": 400,
}
TIMEOUT_S = 1.5
PASSING_CONFIG: dict[str, int | str | bool] = {"segment.bytes": 2 << 10, "retention.records": 12}
CONFIGS: dict[str, dict[str, int | str | bool]] = {
    AGED_STREAM: {"segment.bytes": 2 << 10, "retention.ms": int(RETENTION_S * 1000)},
    KEYED_STREAM: KEYED_CONFIG,
    PASSING_STREAMS[0]: PASSING_CONFIG,
    PASSING_STREAMS[1]: {**KEYED_CONFIG, **PASSING_CONFIG, "cleanup.policy": "compact,delete"},
}
AGAIN_SHARE = 0.1
"""The share of acknowledged appends that are sent again, as if the response had been lost."""

STALE = (OutOfOrderSequence, ProducerExpired, ProducerFenced)
"""The refusals that make a producer register again after a restore."""

Then = Callable[[Any], None]


class Caller:
    """A client that sends commands to the node that it believes to be the leader."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self._guess = rng.choice(world.node_ids)

    def delay(self) -> float:
        return 0.0002 + self.rng.expovariate(1 / 0.0005)

    def call_later(self, delay_s: float, step: Step) -> None:
        self.world.scheduler.after(delay_s, step)

    def call(self, make: Callable[[SimNode], Command], then: Then) -> None:
        """Send a command once; call `then` once with its result, a refusal or OutcomeUnknown."""
        node = self.world.nodes[self._guess]
        completed: list[bool] = []

        def callback(outcome: Any) -> None:
            if not completed:
                completed.append(True)
                self._update_leader(outcome)
                then(outcome)

        self.call_later(self.delay(), partial(self._arrive, node, node.life, make, callback))

    def create(self, name: str, config: dict[str, int | str | bool], then: Step) -> None:
        """Create a stream, retrying until that is acknowledged, and then call `then`."""

        def on_created(outcome: Any) -> None:
            if isinstance(outcome, tuple):
                then()
            else:
                self.call_later(0.1, partial(self.create, name, config, then))

        self.call(lambda node: CreateStream(name, config, node.wall_ms()), on_created)

    def _arrive(
        self, node: SimNode, life: int, make: Callable[[SimNode], Command], callback: Then
    ) -> None:
        if not node.is_up or node.life != life:
            callback(Refused("the connection was refused"))
            return
        unknown = OutcomeUnknown("no answer")
        self.call_later(TIMEOUT_S, partial(callback, unknown))
        node.enter(partial(self._submit, node, make, callback), life)

    def _submit(self, node: SimNode, make: Callable[[SimNode], Command], callback: Then) -> None:
        node.submit(make(node), callback)

    def _update_leader(self, outcome: Any) -> None:
        if isinstance(outcome, NotLeader):
            self._guess = outcome.leader
        elif isinstance(outcome, (Refused, OutcomeUnknown)):
            self._guess = self.rng.choice(self.world.node_ids)


class Appender(Caller):
    """A client that appends batches, one after the other or a few at a time."""

    def __init__(self, world: Cluster, rng: Random, history: History, number: int) -> None:
        super().__init__(world, rng)
        self._history = history
        self._number = number
        self._kind = ("key", "producer", "plain", "condition")[number % 4]
        self._compresses = world.seed % 4 == 2
        """True if retries use varying codecs, as nodes of other settings or versions would."""
        self._producer: tuple[int, int] | None = None
        self._is_kafka = self._kind == "producer" and world.seed % 2 == 1
        """True if this client sends Kafka batches and sequences.
        """
        self._sequences = dict.fromkeys(STREAMS, 0)

    def begin(self) -> None:
        if self._kind == "producer" and self._producer is None:
            self.call(self._register_command, self._on_registered)
        else:
            self._send_next()

    def _register_command(self, node: SimNode) -> Command:
        return RegisterProducer(f"p{self._number}", node.wall_ms())

    def _on_registered(self, outcome: Any) -> None:
        if isinstance(outcome, tuple):
            self._producer = outcome
            self._send_next()
        else:
            self.call_later(0.1, self.begin)

    def _send_next(self) -> None:
        """Send the next append, or sometimes a burst of appends if their order is irrelevant."""
        if self.world.is_healing:
            return
        burst = self.rng.choice((1, 1, 1, 6)) if self._kind in ("key", "plain") else 1
        waiting = [burst]

        def on_append_done() -> None:
            waiting[0] -= 1
            if not waiting[0]:
                self.call_later(self.rng.expovariate(1 / self.world.mode.think_s), self._send_next)

        for _ in range(burst):
            self._attempt(self._new_operation(), on_append_done)

    def _new_operation(self) -> Operation:
        number = len(self._history.operations)
        streams = (OWN_STREAM,) if self._kind == "condition" else SHARED_STREAMS
        stream = self.rng.choice(streams)
        size = self.rng.choice((10, 100, 100, 400, 3000))
        count = self.rng.choice((1, 1, 2, 3))
        filler = self.rng.randbytes(8) * (size // 8)
        values = [b"%d.%d %b" % (number, each, filler) for each in range(count)]
        records = [Record(value) for value in values]
        body = kafka_body(records) if self._is_kafka else encode_records(records)
        operation = Operation(number, stream, values, body, self.world.scheduler.now)
        if self._kind == "key" or (self._kind == "condition" and self.rng.random() < 0.5):
            operation.key = f"key {number}"
        if self._kind == "producer":
            assert self._producer is not None
            operation.producer = (*self._producer, self._sequences[stream])
            self._sequences[stream] += count if self._is_kafka else 1
        if self._kind == "condition":
            operation.if_offset = self.world.checks.acked_ends.get(stream, 0)
        self._history.operations.append(operation)
        return operation

    def _attempt(self, operation: Operation, then: Callable[[], None]) -> None:
        operation.attempts += 1
        self.call(
            partial(self._build_command, operation), partial(self._on_outcome, operation, then)
        )

    def _build_command(self, operation: Operation, node: SimNode) -> Command:
        if self._is_kafka:
            return build_append(operation, node.wall_ms(), CODEC_KAFKA)
        wanted = (operation.number + operation.attempts) % 3 if self._compresses else CODEC_NONE
        return build_append(operation, node.wall_ms(), *compress(wanted, operation.body))

    def _on_outcome(self, operation: Operation, then: Callable[[], None], outcome: Any) -> None:
        if operation.outcome == Outcome.ACKED and isinstance(outcome, DiskFull | RecordTooLarge):
            text = f"append {operation.number}: {outcome!r}"
            self.world.checks.violate("a repeat was refused", text)
        if isinstance(outcome, Receipt):
            self._on_acked(operation, outcome)
            if operation.is_retryable and self.rng.random() < AGAIN_SHARE:
                self.call_later(self.rng.uniform(0.0, 1.0), partial(self._attempt, operation, then))
                return
        elif isinstance(outcome, OutcomeUnknown) and not operation.is_retryable:
            self._record_outcome(operation, Outcome.UNKNOWN)
        elif self.world.is_set_back and isinstance(outcome, STALE):
            self._record_outcome(operation, Outcome.REFUSED)
            self._producer, self._sequences = None, dict.fromkeys(STREAMS, 0)
            self.begin()
            return
        elif self._is_final(outcome):
            is_retry = operation.outcome == Outcome.ACKED
            if is_retry or not isinstance(outcome, ConditionFailed):
                text = f"append {operation.number}: {outcome!r}"
                self.world.checks.violate("refused for no reason", text)
            self._record_outcome(operation, Outcome.REFUSED)
        else:
            self.call_later(self.rng.uniform(0.01, 0.1), partial(self._attempt, operation, then))
            return
        then()

    def _on_acked(self, operation: Operation, receipt: Receipt) -> None:
        first, operation.receipt = operation.receipt or receipt, receipt
        if (first.first_offset, first.index) != (receipt.first_offset, receipt.index):
            text = f"append {operation.number}: {first}, then {receipt}"
            self.world.checks.violate("another receipt for a repeat", text)
        if operation.outcome == Outcome.PENDING:
            self._record_outcome(operation, Outcome.ACKED)
        self.world.checks.on_acknowledged(receipt)

    def _record_outcome(self, operation: Operation, outcome: Outcome) -> None:
        operation.outcome = outcome
        operation.ended_at = self.world.scheduler.now
        self.world.trace.add(f"append {operation.number}: {outcome.value} {operation.receipt}")

    def _is_final(self, outcome: Any) -> bool:
        """Return whether the outcome is a refusal that a retry cannot change."""
        if isinstance(outcome, RecordTooLarge):
            return False  # limits are raised again
        if isinstance(outcome, UnknownStream):
            return outcome.facts["stream"] in self.world.checks.created
        return not isinstance(outcome, OutcomeUnknown) and is_decided(outcome)


class StreamOwner(Caller):
    """A client that creates the permanent streams, then fills, trims and deletes temporary ones."""

    def begin(self) -> None:
        names = (KEYED_STREAM, AGED_STREAM, *STREAMS)
        self._create_all([name for name in names if name not in self.world.checks.created])

    def _create_all(self, names: list[str]) -> None:
        if not names:
            self._next_step()
            return

        def on_created(outcome: Any) -> None:
            if isinstance(outcome, tuple):
                self.world.checks.created.add(names[0])
                self._create_all(names[1:])
            elif isinstance(outcome, StreamExists):
                self.world.checks.violate("refused for no reason", repr(outcome))
            else:
                self.call_later(0.05, partial(self._create_all, names))

        self.call(partial(self._create_command, names[0]), on_created)

    def _create_command(self, name: str, node: SimNode) -> Command:
        config = CONFIGS.get(name, CONFIG)
        return CreateStream(name, config, node.wall_ms())

    def _delete_command(self, name: str, node: SimNode) -> Command:
        return DeleteStream(name, node.wall_ms())

    def _trim_command(self, name: str, node: SimNode) -> Command:
        stream = node.process.recovered.machine.streams.get(name) if node.process else None
        near = (stream.log_start_offset if stream else 0) + self.rng.randrange(4)
        return TrimStream(name, self.rng.choice((near, self.rng.randrange(20))), node.wall_ms())

    def _fill_command(self, name: str, node: SimNode) -> Command:
        value = self.rng.randbytes(20) * 20
        body = encode_records([Record(value, b"key %d" % self.rng.randrange(3))])
        return build_untracked_append(name, body, len(value), node)

    def _next_step(self) -> None:
        if self.world.is_healing:
            return
        name = self.rng.choice(PASSING_STREAMS)
        (make,) = self.rng.choices(
            (self._create_command, self._fill_command, self._trim_command, self._delete_command),
            (2, 10, 1, 1),
        )
        self.call(partial(make, name), self._on_step_done)

    def _on_step_done(self, outcome: Any) -> None:
        self.call_later(self.rng.expovariate(1 / 0.2), self._next_step)


def build_untracked_append(
    stream: str,
    body: bytes,
    record_bytes_max: int,
    node: SimNode,
    *,
    count: int = 1,
    key: str | None = None,
    codec: int = CODEC_NONE,
) -> AppendBatch:
    """Return an append command that `History` does not track; `key` is its idempotency key."""
    digest, now_ms = xxhash.xxh3_128_digest(body), node.wall_ms()
    return AppendBatch(
        stream, body, count, record_bytes_max, now_ms, None, None, None, key, digest, codec
    )


def build_append(
    operation: Operation, wall_ms: int, codec: int = CODEC_NONE, packed: bytes | None = None
) -> AppendBatch:
    """Return the append command for an `Operation`; `packed` is its compressed body, if any."""
    return AppendBatch(
        operation.stream,
        operation.body if packed is None else packed,
        len(operation.values),
        max(map(len, operation.values)),
        wall_ms,
        None,
        operation.if_offset,
        operation.producer,
        operation.key,
        xxhash.xxh3_128_digest(operation.body),
        codec,
    )


def is_decided(outcome: Any) -> bool:
    """Return whether `outcome` is a state machine refusal that a retry would get again."""
    return isinstance(outcome, Refused) and type(outcome) is not Refused and not outcome.retriable
