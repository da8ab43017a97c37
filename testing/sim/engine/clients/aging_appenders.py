"""A client that appends, with long pauses, to a stream with a short retention."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.errors import OutcomeUnknown, Refused
from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.commands import Command
from cute_logger.storage.batches.record import Record, encode_records

from ..checks.ages import AGED_STREAM
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import Caller, build_untracked_append

PAUSES_S = (0.05, 0.05, 0.5, 5.0)


class AgingAppender(Caller):
    """A client that appends to `AGED_STREAM`, retrying each append until it is acknowledged."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        super().__init__(world, rng)
        self._count = 0

    def begin(self) -> None:
        if not self.world.is_healing:
            self._count += 1
            self._attempt(self.rng.randbytes(self.rng.choice((10, 400))))

    def _attempt(self, value: bytes) -> None:
        self.call(partial(self._build_command, value), partial(self._on_outcome, value))

    def _build_command(self, value: bytes, node: SimNode) -> Command:
        body = encode_records([Record(value)])
        command = build_untracked_append(
            AGED_STREAM, body, len(value), node, key=f"aging {self._count}"
        )
        self.world.checks.ages.record_offer(command.digest)
        return command

    def _on_outcome(self, value: bytes, outcome: Any) -> None:
        if isinstance(outcome, Receipt):
            self.world.checks.on_acknowledged(outcome)
            self.call_later(self.rng.choice(PAUSES_S) * self.rng.random(), self.begin)
        elif isinstance(outcome, OutcomeUnknown | Refused):
            self.call_later(self.rng.uniform(0.01, 0.1), partial(self._attempt, value))
