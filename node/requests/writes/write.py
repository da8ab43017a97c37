"""A write in flight, in any protocol: the one owner of its body bytes, turn, quota and counts.

    write = Write(context=context, charging=…)
    write.begin(began)                     it is in flight, and a stopping node waits for it
    write.admit(caller)                    the token's quota
    write.hold(count, size)                the body budget, as the bytes arrive
    if write.needs_turn(order):
        write.enter(kind, size, order)
        await write.wait_for_turn()        from here on it is never refused for memory
    write.submit(size)                     its records go to the replica, or to the leader
    write.finish(route, status)            always, whatever became of it

HTTP and Kafka give one to every request, since any may have a body. Only writes take a turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from time import perf_counter
from typing import Literal, TypeAlias

import msgspec

from cute_logger.replication.errors import Throttled

from ..admission.access import ANYBODY, Caller
from ..admission.thresholds import TINY_BYTES
from ..admission.turns import Flow, Kind, Turn
from ..context import Context
from ..problems import Problem
from ..stalls import Period

__all__ = ["Kind", "Write", "is_budget_refusal"]

Route: TypeAlias = tuple[str, str]
"""The labels `route` and `method` of the request metrics."""
Charging: TypeAlias = Literal["on_arrival", "at_end"]
"""The moment at which a write's bytes are charged to its token.

Of writes that arrive together, `on_arrival` admits as many as the quota allows. `at_end` admits
all of them, and later ones pay the debt.
"""


class Write(msgspec.Struct, kw_only=True, eq=False):
    """One request from its first bytes to its outcome. A struct, to be cheap to create."""

    context: Context
    charging: Charging
    stream: str | None = None
    """The stream that the write is accounted to, once it is known."""
    caller: Caller = ANYBODY
    """The caller whose quota and token apply; it grants no rights."""
    began: float = 0.0
    """The `perf_counter` from which its duration is measured."""
    period: Period | None = None
    """The earliest period between stalls in which it may have been sent."""
    own_changes: dict[str, float] | None = None
    """The `clock.now` at which waiting requests of its connection created or deleted topics."""
    held_bytes: int = 0
    """Bytes of the body budget that it holds."""
    quota_bytes: int = 0
    """Bytes to charge `at_end`: the largest size that the body has had, as sent or expanded."""
    calls: int = 1
    """Number of the client's calls that share the request. A refused request counts as one."""
    unknown_keys: int = 0
    """Number of those calls that have found no record of their key."""
    _size: int = 0
    """Size of the whole body, as far as it is known."""
    _was_unknown: bool = False
    """Whether the bytes were taken before the stream was known."""
    _turn: Turn | None = None
    _is_in_flight: bool = False
    _was_refused: bool = False

    def begin(self, began: float) -> None:
        self.began, self._is_in_flight = began, True
        self.context.in_flight += 1

    # ---- stalls

    def has_waited_in_stall(self) -> bool:
        """Return whether this node may have stalled since the request was sent."""
        return self.context.stalls.has_ended(self.period)

    @property
    def stalled_at(self) -> float:
        """The `clock.now` within the first such stall."""
        assert self.period is not None
        return self.period.ended_at

    # ---- the token

    def admit(self, caller: Caller, size: int = 0, *, is_continued: bool = False) -> None:
        """Count a request of `size` bytes against its token. Raises Problem `throttled`.

        One that `is_continued` belongs to a request that was admitted as a whole.
        """
        self.caller = caller
        if not is_continued:
            caller.admit()
        if self.charging == "on_arrival":
            caller.charge(size)

    def admit_calls(self, calls: int) -> None:
        """Let the admitted request stand for `calls`. Raises Problem `throttled`."""
        self.caller.admit_more(calls - 1)
        self.calls = calls

    def keep_calls(self, calls: int) -> None:
        """Count only `calls`, and at least the request: the client will send the others again."""
        calls = max(calls, 1)
        self.caller.refund_request(self.calls - calls)
        self.calls = calls

    async def wait_for_quota(self, *, is_control: bool) -> None:
        """Wait until the caller's quota has room, then charge this request to it.

        Raises Problem `unauthenticated` if the token is no longer valid by then.
        """
        caller = self.caller
        while pause_s := caller.delay_s(is_control=is_control):
            await asyncio.sleep(pause_s)
        self.check_token()
        caller.count(self.held_bytes, is_control=is_control)

    def note_expansion(self, size: int) -> None:
        """Record that the body takes `size` bytes decompressed or as records, for the quota."""
        self.quota_bytes = max(self.quota_bytes, size)

    def charge_expansion(self, size: int) -> None:
        """Charge the quota now for the bytes by which `size` exceeds the body that is held."""
        self.caller.charge(max(0, size - self.held_bytes))

    def check_token(self) -> None:
        """Raise Problem `unauthenticated` if the token was revoked or has expired meanwhile."""
        self.context.access.check_valid(self.caller)

    # ---- the body budget

    def hold(self, count: int, size: int = 0) -> None:
        """Hold `count` bytes in all; `size` is that of the whole body, if more is announced.

        Raises Problem `throttled` unless that leaves room for smaller bodies.
        """
        if count > self.held_bytes:
            self._size, self._was_unknown = size if size > count else count, self.stream is None
            self.context.bodies.take(count - self.held_bytes, self._size, self.stream)
            self.held_bytes = count
            if count > self.quota_bytes:
                self.quota_bytes = count

    def try_hold(self, size: int) -> bool:
        """Hold a whole body if it fits, for a caller that waits; the wait counts as one refusal."""
        try:
            self.hold(size)
        except Problem as problem:
            self.count_if_overload(problem)
            return False
        return True

    def check_room(self, size: int) -> None:
        """Refuse a body before it is read, if waiting writes leave no room for its `size`."""
        if self.context.admission.held_bytes:
            self._size = size
            self.context.bodies.check_room(size, self.stream)

    # ---- the turn

    def needs_turn(self, order: Hashable | None = None) -> bool:
        """Return whether the body is more than tiny, or an earlier write of `order` still waits."""
        return self.held_bytes > TINY_BYTES or order in self.context.admission.producers

    def enter(
        self,
        kind: Kind,
        size: int,
        order: Hashable | None = None,
        *,
        is_forwarded: bool = False,
        waited_s: float = 0.0,
    ) -> None:
        """Ask for a turn for a body that has arrived, and may expand to `size` bytes.

        Writes of the same `order` are submitted in the order of these calls, and dropped together.
        `waited_s` is the time that the sender has waited at a follower.
        """
        flow = Flow(self.stream, kind, is_forwarded)
        turn = self._turn = self.context.admission.enter(
            flow, size, self.held_bytes, was_unknown=self._was_unknown
        )
        turn.arrived_at -= waited_s
        if order is not None:
            turn.keep_order(order)

    @property
    def has_turn(self) -> bool:
        """Whether `enter` was called."""
        return self._turn is not None

    @property
    def turn_bytes(self) -> int:
        """The size for which the write has asked for its turn."""
        return self._entered.size

    @property
    def is_in_largest_lane(self) -> bool:
        return self._entered.lane is self.context.admission.large

    @property
    def waited_s(self) -> float:
        """Time since the write asked for its turn; 0 if it needs none."""
        return 0.0 if self._turn is None else self.context.admission.now() - self._turn.arrived_at

    @property
    def _entered(self) -> Turn:
        assert self._turn is not None
        return self._turn

    def try_start(self) -> bool:
        """Start the work if that needs no wait; return whether it has started."""
        return self._entered.try_start()

    async def wait_for_turn(self, size: int = 0) -> None:
        """Wait until the work may start; with `size`, until it may expand to that many bytes.

        Raises Problem: `throttled` if the sender has given up, or `unauthenticated`.
        """
        await self._entered.grow(size)
        self.check_token()

    async def run[T](self, decode: Callable[[], T]) -> T:
        """Wait for the turn, and return the result of `decode`, which runs on a thread."""
        await self.wait_for_turn()
        return await self._entered.run(decode)

    def submit(self, size: int) -> None:
        """End the work, and let the next write start; this one keeps `size` bytes until its end.

        Raises Problem like `wait_for_turn`. Afterwards a sender that leaves no longer drops it.
        """
        if self.caller is not ANYBODY:  # saves a call in every append
            self.check_token()
        if self._turn is not None:
            self._turn.submit(size)

    def on_disconnect(self) -> None:
        """Drop the write, and the later ones of its order, if the sender has given up on it."""
        if self._turn is not None:
            self._turn.on_disconnect()

    # ---- the end

    def finish(
        self,
        route: Route,
        status: int | None,
        error: Exception | None = None,
        *,
        is_timed: bool = True,
        others: int = 0,
    ) -> None:
        """Charge, count and release the write; `status` is None if it gets no response.

        `others` counts the calls of writes that began and ended with this one, and were only
        released.
        """
        if self.calls > 1 and status != 200:
            self.keep_calls(1)
        if error is not None:
            self.count_if_overload(error)
        if self.charging == "at_end":
            self.caller.charge(self.quota_bytes)
        self.release()
        traffic, count = self.context.traffic, self.calls + others
        if self.unknown_keys and status == 200:
            traffic.count_response(route, 404, self.unknown_keys)
            traffic.count_response(route, 200, count - self.unknown_keys)
        else:
            traffic.count_response(route, status, count)
        if is_timed:
            traffic.time(route, perf_counter() - self.began, count)

    def release(self) -> None:
        """Give back all that the write holds, uncounted. Later calls do nothing."""
        context = self.context
        context.in_flight -= self._is_in_flight
        self._is_in_flight = False
        self.release_body()
        if context.stopping:
            context.wake_if_idle()

    def release_body(self) -> None:
        """Give back the turn and the body's bytes. Later calls do nothing."""
        if self._turn is not None:
            self._turn.finish()
        if self.held_bytes:
            self.context.bodies.give_back(self.held_bytes)
            self.held_bytes = 0

    def count_if_overload(self, error: Exception) -> None:
        """Count an error that is due to a full budget or queue, and not to a quota."""
        if not self._was_refused and (isinstance(error, Throttled) or is_budget_refusal(error)):
            self._was_refused = True
            self.context.load.count_refusal(self.stream, self._size)


def is_budget_refusal(error: Exception) -> bool:
    return isinstance(error, Problem) and error.code == "throttled" and "limit_bytes" in error.facts
