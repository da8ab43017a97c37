"""A client that alters streams while others use them."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.state.commands import AlterStream, Command
from cute_logger.replication.state.stream import RECORD_BYTES_MAX

from ..cluster import Cluster
from ..world.node import SimNode
from .callers import SHARED_STREAMS, Caller

LIMITS_BYTES = (5, 50, 500)
"""The `max.message.bytes` values to choose from; the lowest refuses even the smallest records."""
EVERY_S = 2.0


class Operator(Caller):
    """A client that lowers a stream's record size limit now and then, and raises it again."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        super().__init__(world, rng)
        self._stream = SHARED_STREAMS[0]

    def begin(self) -> None:
        if not self.world.is_healing:
            self._stream = self.rng.choice(SHARED_STREAMS)
            self._set_limit(self.rng.choice(LIMITS_BYTES))

    def _set_limit(self, limit_bytes: int) -> None:
        if self._stream not in self.world.checks.created:
            # Its creator may still retry, and would be refused if the settings differed.
            self.call_later(0.1, partial(self._set_limit, limit_bytes))
            return
        self.call(partial(self._alter_command, limit_bytes), partial(self._on_altered, limit_bytes))

    def _alter_command(self, limit_bytes: int, node: SimNode) -> Command:
        return AlterStream(self._stream, {"max.message.bytes": limit_bytes}, node.wall_ms())

    def _on_altered(self, limit_bytes: int, outcome: Any) -> None:
        if isinstance(outcome, Exception):
            self.call_later(0.1, partial(self._set_limit, limit_bytes))
        elif limit_bytes != RECORD_BYTES_MAX:
            self.call_later(self.rng.uniform(0.1, 1.5), partial(self._set_limit, RECORD_BYTES_MAX))
        else:
            self.call_later(self.rng.expovariate(1 / EVERY_S), self.begin)
