"""The way of an append that arrives as one packed batch, by frames or the relay, into a vector.

It joins the vector as it arrives, without a task. It joins a *backlog* instead if it must wait for
its turn, for another thread, for an earlier append of its order, or for its topic's routing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Sequence

from cute_logger.replication.model.types import StreamConfig

from ..admission.thresholds import TINY_BYTES
from ..admission.time_slices import CpuShare, packed_cost_us
from ..context import Context
from .appends import SentAppend, checked_append, estimated_size, small_append_of
from .key_routing import route_append
from .late_writes import check_on_leader
from .vectors import Outcome, VectorBuilder
from .write import Write


class PackedAppends[W: Write]:
    """One protocol's appends. `respond(writes, outcomes)` gets each once, and must finish it."""

    def __init__(
        self,
        context: Context,
        respond: Callable[[list[W], Sequence[Outcome]], None],
        *,
        is_forwarded: bool = False,
    ) -> None:
        self.vector = VectorBuilder(context, respond)
        self._context = context
        self._respond = respond
        self._is_forwarded = is_forwarded
        """True for relayed HTTP appends, which are routed by key. Frames are not."""
        self._stream: str | None = None
        """The stream of the vector's last append, whose settings are in `_config`."""
        self._config: StreamConfig = {}
        self.backlogs: dict[Hashable, deque[tuple[W, SentAppend, float]]] = {}
        """The waiting appends of each order, with their timeouts. The body budget bounds them."""
        self._tasks: set[asyncio.Task[None]] = set()

    def add(
        self,
        write: W,
        sent: SentAppend,
        timeout_s: float,
        order: Hashable | None,
        *,
        share: CpuShare | None = None,
        waited_s: float = 0.0,
        must_wait: bool = False,
    ) -> None:
        """Validate an append whose bytes are held, and queue it after the others of `order`.

        One that waits pays for its time slice from `share`. If this raises Problem, `respond` does
        not get the append.
        """
        context = self._context
        if context.stalls.has_ended(write.period):
            check_on_leader(write, sent.stream, effect="alters")
        must_wait = must_wait or (self._is_forwarded and self._needs_routing(sent))
        if needs_turn := must_wait or write.needs_turn(order):
            self._enter(write, sent, order, waited_s)
        if not needs_turn or (not must_wait and write.try_start()):
            if sent.stream != self._stream or not self.vector.calls:
                self._stream, self._config = sent.stream, context.stream_config(sent.stream)
            if (append := small_append_of(context, sent, self._config)) is not None:
                if needs_turn:
                    write.submit(write.held_bytes)
                self.vector.add(append, timeout_s, write)
                return
        if not needs_turn:
            self._enter(write, sent, order, waited_s)
        key = write if order is None else order
        if key not in self.backlogs:
            self.backlogs[key] = deque()
            self._tasks.add(task := asyncio.create_task(self._drain(key, share or CpuShare())))
            task.add_done_callback(self._tasks.discard)
        self.backlogs[key].append((write, sent, timeout_s))

    def _needs_routing(self, sent: SentAppend) -> bool:
        topics = self._context.live_replica().topics
        return sent.routing is not None and topics.is_topic(sent.stream)

    def on_disconnect(self, order: Hashable) -> None:
        """Drop the backlog of `order`, if its sender has given up on the first append."""
        if order in self.backlogs:
            first, _, _ = self.backlogs[order][0]
            first.on_disconnect()

    def _enter(self, write: W, sent: SentAppend, order: Hashable | None, waited_s: float) -> None:
        size = estimated_size(sent.raw)
        write.enter("packed", size, order, is_forwarded=self._is_forwarded, waited_s=waited_s)

    async def _drain(self, key: Hashable, share: CpuShare) -> None:
        """Submit a backlog's appends one by one; a task for each would make vectors of one."""
        context, backlog = self._context, self.backlogs[key]
        while backlog:
            write, sent, timeout_s = backlog[0]
            try:
                await write.wait_for_turn()
                cost_us = packed_cost_us(max(write.turn_bytes, TINY_BYTES))
                await context.time_slices.take(share, cost_us)
                append = await checked_append(context, sent, write)
                write.submit(write.held_bytes)
                if self._is_forwarded and self._needs_routing(sent):
                    append = await route_append(context.live_replica(), append, timeout_s)
                check_on_leader(write, sent.stream, effect="alters")
                self._stream = None
                self.vector.add(append, timeout_s, write)
            except Exception as error:
                self._respond([write], [error])
            backlog.popleft()
        del self.backlogs[key]
