"""Clients that race to append to a key, on condition that it is unchanged since last seen."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.engine.guards import AppendCondition
from cute_logger.replication.errors import ConditionFailed, OutcomeUnknown, ReplicationError
from cute_logger.replication.model.types import NoRecord, Receipt
from cute_logger.replication.state.commands import AppendBatch, Command
from cute_logger.storage.batches.record import Record, decode_rows, encode_records

from ..cluster import Cluster
from ..world.node import SimNode
from .callers import AGAIN_SHARE, TIMEOUT_S, Caller, build_untracked_append

STREAM = "claims"
CONFIG: dict[str, int | str | bool] = {"segment.bytes": 2 << 10}
KEYS = (b"p", b"q")
PLAIN_SHARE = 0.2
"""The share of appends without a condition, which take a key from its current owner."""
CLAIM_EVERY_S = 0.2


@dataclass(slots=True)
class Claim:
    value: bytes
    key: bytes
    since: int | None
    """The offset after which the key must have no record; None for an unconditional append."""
    once: str | None
    """The idempotency key, if any; a claim that has one is retried until its outcome is known."""
    is_done: bool = False


class Claimer(Caller):
    """A client that claims keys with conditional appends, and verifies each outcome.

    It remembers the offset at which it last saw each key, and uses that as the condition.
    """

    def __init__(self, world: Cluster, rng: Random, number: int) -> None:
        super().__init__(world, rng)
        self._number = number
        self._seen: dict[bytes, int] = {}
        self._claims: list[Claim] = []

    def begin(self) -> None:
        self.create(STREAM, CONFIG, self._schedule_next)

    def _schedule_next(self) -> None:
        self.call_later(self.rng.expovariate(1 / CLAIM_EVERY_S), self._claim)

    def _claim(self) -> None:
        if self.world.is_healing:
            return
        key, name = self.rng.choice(KEYS), f"{self._number}.{len(self._claims)}"
        since = None if self.rng.random() < PLAIN_SHARE else self._seen.get(key, -1)
        once = name if self.rng.random() < 0.5 else None
        claim = Claim(name.encode(), key, since, once)
        self._claims.append(claim)
        self._attempt(claim)

    def _attempt(self, claim: Claim) -> None:
        self.call(partial(self._build_command, claim), partial(self._on_outcome, claim))

    def _build_command(self, claim: Claim, node: SimNode) -> Command:
        body = encode_records([Record(claim.value, claim.key)])
        return build_untracked_append(STREAM, body, 10, node, key=claim.once)

    def _submit(
        self, node: SimNode, make: Callable[[SimNode], Command], callback: Callable[[Any], None]
    ) -> None:
        command = make(node)
        if not isinstance(command, AppendBatch):
            super()._submit(node, make, callback)
            return
        ((_, value, _, _),) = decode_rows(command.body)
        (claim,) = (each for each in self._claims if each.value == value)
        node.run(self._submit_claim(node, command, claim, callback))

    async def _submit_claim(
        self, node: SimNode, command: AppendBatch, claim: Claim, callback: Callable[[Any], None]
    ) -> None:
        assert node.process is not None
        conditions = []
        if claim.since is not None:
            unchanged = NoRecord.with_value(claim.key, claim.since)
            conditions = [AppendCondition(STREAM, unchanged, None)]
        try:
            size = len(command.body)
            callback(await node.process.writes.call_if(command, size, conditions, TIMEOUT_S))
        except ReplicationError as error:
            callback(error)

    def _on_outcome(self, claim: Claim, outcome: Any) -> None:
        if isinstance(outcome, Receipt):
            claim.is_done = True
            self._check(claim, outcome)
            self._seen[claim.key] = outcome.first_offset
            if claim.once is not None and self.rng.random() < AGAIN_SHARE:
                self._attempt(claim)
                return
        elif isinstance(outcome, ConditionFailed):
            if claim.is_done:
                self.world.checks.violate("another answer to a repeat", f"{claim}: {outcome!r}")
            in_the_way = int(outcome.facts["actual"] or 0)
            self._check_refusal(claim, in_the_way)
            self._seen[claim.key] = in_the_way
        elif claim.once is not None or not isinstance(outcome, OutcomeUnknown):
            if not self.world.is_healing:
                self.call_later(0.05, partial(self._attempt, claim))
            return
        self._schedule_next()

    def _check(self, claim: Claim, receipt: Receipt) -> None:
        """Check that the condition held, and that the claim is in the stream once."""
        for offset, key, value in self._applied_records():
            text = f"{claim.value!r} at {receipt.first_offset}, unchanged since {claim.since}"
            if value == claim.value and offset != receipt.first_offset:
                self.world.checks.violate("claimed twice", f"{text}, and at {offset}")
            is_between = claim.since is not None and claim.since < offset < receipt.first_offset
            if key == claim.key and is_between:
                text = f"{text}: {value!r} at {offset}"
                self.world.checks.violate("condition did not hold", text)

    def _check_refusal(self, claim: Claim, in_the_way: int) -> None:
        """Check that the condition really failed: the key has a record after the one seen."""
        keys = {offset: key for offset, key, _ in self._applied_records()}
        is_behind = claim.since is not None and in_the_way > claim.since
        if in_the_way == -1 and claim.since not in (None, -1) and claim.since not in keys:
            return  # a restore or a forced recovery has lost the record that was seen
        if not is_behind or keys.get(in_the_way) != claim.key:
            text = f"{claim}: {in_the_way} is said to be in the way"
            self.world.checks.violate("a condition that holds was refused", text)

    def _applied_records(self) -> Iterator[tuple[int, bytes | None, bytes | None]]:
        """Yield the offset, key and value of every record that was ever applied."""
        nodes = (node for node in self.world.nodes.values() if node.process is not None)
        machines = (node.process.recovered.machine for node in nodes if node.process is not None)
        stream_id = next(each.streams[STREAM].id for each in machines if STREAM in each.streams)
        for offset, body in self.world.checks.bodies_of(stream_id):
            ((key, value, _, _),) = decode_rows(body)
            yield offset, key, value
