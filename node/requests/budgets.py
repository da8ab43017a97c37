"""The node's memory budgets for clients. node/DESIGN.md has the reasons."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from typing import Final

from cute_logger.common.units import GiB, KiB, MiB
from cute_logger.replication.runtime import clock
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX

from .problems import Problem

ROOM_BYTES_MIN: Final = 32 * MiB
ROOM_BYTES_MAX: Final = 96 * MiB
"""The range of the response budget's default size. It has the maximum from a limit of 1 GiB on."""
SMALL_BYTES: Final = 64 * KiB
"""Largest response for which clients that do not read cannot use up the room."""
LARGE_BYTES: Final = 512 * KiB
"""Size above which a response leaves the room to those that have waited for it."""
WAIT_S: Final = 1.0
"""Time that a read waits to be first in the queue for room, and then for the room."""
TURN_S_MAX: Final = 2 * WAIT_S
_READ_S: Final = 0.1
"""Time after which the next in the queue proceeds, although the read before it has not ended."""
_POLL_S: Final = 0.01
_BODY_COPIES: Final = 2
"""Room that a byte of a request's body takes: it is copied into a batch and a Raft entry.

The room for the copy is kept while the body arrives, because slow readers could not free it later.
"""
_BODIES_S: Final = 5.0
"""Least time for which bodies keep their room. Slow readers would take it in each short pause."""


class Budget:
    """A memory budget for one purpose; requests beyond it are refused, never queued."""

    def __init__(
        self,
        what: str,
        bytes_max: int,
        overdraft: Callable[[str | None, int, int], int] = lambda *_: 0,
    ) -> None:
        self._what = what
        self._overdraft = overdraft
        self.bytes_max = bytes_max
        self.taken = 0

    def take(self, added_bytes: int, size: int = 0, stream: str | None = None) -> None:
        """Reserve `added_bytes`; raise Problem `throttled`, reserving nothing, if they do not fit.

        `size` is the total size of the allocation that the bytes belong to. Large allocations must
        leave room for small ones, so that slow large requests cannot starve the others.
        """
        if (free := self.bytes_max - self.taken - added_bytes) < size:
            excess = self._left_by(size) - free
            if excess > 0 and excess > self._overdraft(stream, size, self.bytes_max):
                raise Problem(
                    "throttled",
                    f"in-flight {self._what} already hold {self.taken} bytes",
                    limit_bytes=self.bytes_max,
                )
        self.taken += added_bytes

    def _left_by(self, size: int) -> int:
        """Return the room that an allocation of `size` bytes has to leave for smaller ones."""
        return max(0, min(size, self.bytes_max - size) // 4)

    def check_room(self, size: int, stream: str | None = None) -> None:
        """Raise Problem `throttled` if `size` bytes do not fit now."""
        self.take(size, size, stream)
        self.give_back(size)

    def give_back(self, size: int) -> None:
        self.taken -= size
        assert self.taken >= 0


class NoRoom(Problem):
    """The refusal of a response that needs `size` bytes of the response budget."""

    def __init__(self, size: int, budget: ResponseBudget) -> None:
        detail = f"in-flight responses already hold {budget.taken} bytes"
        super().__init__("throttled", detail, limit_bytes=budget.bytes_max)
        self.size = size
        if budget.is_full_of_unsent(size):
            budget.refused_at = clock.now()
            budget.refusals += 1


class ResponseBudget(Budget):
    """The memory of responses, from the reading of their records until the kernel has their bytes.

    A read takes room while it builds its response, and gives it back once it has written that.
    From then on its `MeteredTransport` counts what is unsent.

    | rule                                 | reason                                               |
    |--------------------------------------|------------------------------------------------------|
    | two limits: on responses that are    | beyond `building_bytes_max`, the room holds only     |
    | being built, and on all              | bytes that wait for clients                          |
    | a response leaves a quarter of its   | subscribers and smaller pages go on beside stalled   |
    | size free                            | large ones                                           |
    | room is kept for the first waiting   | by the previous rule, smaller responses would starve |
    | read above `LARGE_BYTES`             | larger ones                                          |
    | it is not kept from reads that have  | a page grows while it is read, and would be refused  |
    | had their turn                       | halfway for as long as others wait                   |
    | it is kept only if more can come     | stalled clients free none, so it would stay unused   |
    | an overdraft up to `SMALL_BYTES`     | reports, leases and small reads always pass          |
    | three queues                         | each size has room on other terms, so the first of   |
    |                                      | one queue must not block another                     |
    | waiting reads poll                   | room depends on reads, transports, bodies and the    |
    |                                      | limit. At most three tasks poll, and no hot path has |
    |                                      | to wake them                                         |
    | a waiting read reserves nothing, and | its size is known only after it has read its batches |
    | is repeated                          |                                                      |

    In the methods, `added_bytes` are those that a response of `response_bytes` does not hold yet.
    """

    def __init__(self, bytes_max: int, bodies: Budget) -> None:
        """The room beyond `building_bytes_max` is also that of `bodies`, which come first."""
        super().__init__("responses", bytes_max)
        self._bodies = bodies
        self._body_peaks: dict[float, int] = {}
        """The most that bodies have held, by the number of the period of `_BODIES_S`."""
        self.building_bytes_max = bytes_max
        """Limit on `building_bytes`. More would only wait for the processor."""
        self.unsent_bytes = 0
        """The part of `taken` that waits for clients."""
        self.refused_at = -inf
        """Time at which a response last found no room because of unsent bytes."""
        self.refusals = 0
        """Number of those times."""
        self._drained_at = -inf
        self._kept_bytes = 0
        """Room that is kept for the first large read in the queue."""
        self._served_tasks: set[object] = set()
        """The tasks that have had their turn in a queue, and are still reading."""
        self._large_queue = asyncio.Lock()
        self._medium_queue = asyncio.Lock()
        self._small_queue = asyncio.Lock()

    @property
    def building_bytes(self) -> int:
        """The part of `taken` that reads hold."""
        return self.taken - self.unsent_bytes

    # ---- whether there is room

    def may_build(self, added_bytes: int, response_bytes: int, *, is_small: bool = False) -> bool:
        """Return whether a read may take more room to build its response.

        With `is_small`, the response is expected to be small, although the read holds more.
        """
        free = self.building_bytes_max - self.building_bytes
        has_room = self._leaves_room(free - added_bytes, response_bytes, is_small)
        return has_room and self.may_send(added_bytes, response_bytes, is_small=is_small)

    def may_send(self, added_bytes: int, response_bytes: int, *, is_small: bool = False) -> bool:
        """Return whether there is room for the response, should its client not read it."""
        shared_bytes = _BODY_COPIES * self._recent_body_bytes()
        room = max(self.bytes_max - shared_bytes, self.building_bytes_max)
        free = room - self.taken
        if is_small or response_bytes <= SMALL_BYTES:
            free += max(0, self.unsent_bytes - room * 3 // 4)
        return self._leaves_room(free - added_bytes, response_bytes, is_small)

    def may_send_before_waiters(self, added_bytes: int, response_bytes: int) -> bool:
        """Like `may_send`, for a response whose work is done. It may use the room that is kept."""
        return self.may_send(added_bytes, min(response_bytes, LARGE_BYTES))

    def is_full_of_unsent(self, response_bytes: int) -> bool:
        """Return whether the unsent bytes alone leave no room for the response."""
        others_bytes = self.building_bytes + self._kept_bytes
        return not self.may_send(response_bytes - others_bytes, response_bytes)

    def fits_behind(self, transport: asyncio.WriteTransport | None, added_bytes: int) -> bool:
        """Return whether there is room to write more bytes after a transport's unsent ones."""
        unsent_bytes = 0 if transport is None else transport.get_write_buffer_size()
        return self.may_send(added_bytes, added_bytes + unsent_bytes)

    def _recent_body_bytes(self) -> int:
        """Return the most that bodies were seen to hold in this period and the one before."""
        period = clock.now() // _BODIES_S
        if period not in self._body_peaks:
            self._body_peaks = {period - 1: self._body_peaks.get(period - 1, 0), period: 0}
        self._body_peaks[period] = max(self._body_peaks[period], self._bodies.taken)
        return max(self._body_peaks.values())

    def _leaves_room(self, free: int, response_bytes: int, is_small: bool) -> bool:
        """Return whether `free` bytes suffice for smaller reads, and for one that has waited."""
        if self._kept_bytes and response_bytes > LARGE_BYTES and not is_small:
            has_had_turn = asyncio.current_task() in self._served_tasks
            free -= 0 if has_had_turn else self._kept_bytes
        return free >= self._left_by(response_bytes)

    # ---- counting

    def take(
        self, added_bytes: int, size: int = 0, stream: str | None = None, *, is_small: bool = False
    ) -> None:
        """Reserve room to build a response of `size` bytes, or raise NoRoom."""
        is_ample = self.taken + added_bytes + size + self._kept_bytes <= self.building_bytes_max
        if not (is_ample or self.may_build(added_bytes, size, is_small=is_small)):
            raise NoRoom(max(added_bytes, size), self)
        self.taken += added_bytes

    def count_unsent(self, change: int) -> None:
        """Count a change of the bytes that wait for clients, even beyond the limit."""
        self.taken += change
        self.unsent_bytes += change
        if change < 0:
            self._drained_at = clock.now()

    @contextmanager
    def waiting_for_client(self, size: int) -> Iterator[None]:
        """Count `size` bytes that a read has taken as unsent, during the block."""
        self.unsent_bytes += size
        try:
            yield
        finally:
            self.unsent_bytes -= size

    # ---- waiting for room

    async def retry_briefly[T](self, size: int, read: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request's `read`, for whose `size` bytes there was no room. Raises NoRoom.

        Only a large one waits, and only while room is being freed.
        """
        deadline = clock.now() + WAIT_S
        while size > LARGE_BYTES and self._is_moving and clock.now() < deadline:
            try:
                return await self.retry_once(size, read)
            except NoRoom as refusal:  # it may need more than it knew
                size = refusal.size
        raise NoRoom(size, self)

    @property
    def _is_moving(self) -> bool:
        """Whether responses are being built or received, so that there may be room soon."""
        return self.building_bytes > 0 or self._is_draining

    @property
    def _is_draining(self) -> bool:
        return clock.now() < self._drained_at + WAIT_S

    async def retry_until_room[T](
        self,
        size: int,
        read: Callable[[], Awaitable[T]],
        before_turn: Callable[[], Awaitable[None]] | None = None,
    ) -> T:
        """Repeat a streamed response's `read`, for whose `size` bytes there was no room.

        `before_turn` runs at least every `TURN_S_MAX`, and can end the wait by raising.
        """
        while True:
            if before_turn is not None:
                await before_turn()
            try:
                return await self.retry_once(size, read)
            except NoRoom as refusal:
                size = refusal.size

    async def retry_once[T](self, size: int, read: Callable[[], Awaitable[T]]) -> T:
        """Run `read` once it is first in the queue, and there is room for `size` bytes.

        Raises NoRoom after a wait of up to `TURN_S_MAX`. A caller that repeats the call joins the
        end of the queue, and so has no advantage over a client that repeats its request.
        """
        queue = self._queue_for(size)
        with ExitStack() as turn:
            try:
                async with asyncio.timeout(WAIT_S):
                    await queue.acquire()
            except TimeoutError:
                raise NoRoom(size, self) from None
            turn.callback(queue.release)
            await self._wait_for_room(size)
            turn.callback(asyncio.get_running_loop().call_later(_READ_S, turn.close).cancel)
            self._served_tasks.add(asyncio.current_task())
            try:
                return await read()
            finally:
                self._served_tasks.discard(asyncio.current_task())

    def _queue_for(self, size: int) -> asyncio.Lock:
        """Return the queue of a size. Each has room on other terms, so none waits for another."""
        if size > LARGE_BYTES:
            return self._large_queue
        return self._medium_queue if size > SMALL_BYTES else self._small_queue

    async def _wait_for_room(self, size: int) -> None:
        """Wait until `size` bytes fit. Raises NoRoom after `WAIT_S`."""
        deadline = clock.now() + WAIT_S
        while not self.may_build(size, size):
            if clock.now() >= deadline:
                raise NoRoom(size, self)
            may_come = self._is_draining or not self.is_full_of_unsent(size)
            kept_bytes = size if size > LARGE_BYTES and may_come else 0
            self._kept_bytes += kept_bytes
            try:
                await asyncio.sleep(_POLL_S)
            finally:
                self._kept_bytes -= kept_bytes


def capped(size: int) -> int:
    """Return the bytes to reserve for `size`: the largest batch must fit the smallest budget."""
    return size if size < BATCH_BYTES_MAX else BATCH_BYTES_MAX


def default_room_bytes(memory_limit_bytes: int | None) -> int:
    """Return the response budget's size for a memory limit: None if unknown, and 0 for none."""
    if memory_limit_bytes is None:
        return ROOM_BYTES_MIN
    share = ROOM_BYTES_MAX * (memory_limit_bytes or GiB) // GiB
    return max(ROOM_BYTES_MIN, min(share, ROOM_BYTES_MAX))
