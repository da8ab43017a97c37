"""The *turn* that a write waits for before any work on it. Protocols use `writes/write.py`.

A decode cannot be interrupted, so requests of very different costs use different *lanes*. A lane
limits the cost that is being decoded and the bytes that wait for their commit. That bounds the
working memory, and keeps the backlog here, where it can be reordered and dropped.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable
from enum import Enum, auto
from typing import Final, Literal, NamedTuple, TypeAlias

from ....common.units import KiB, MiB
from ..problems import Problem
from .decode_runner import DecodeRunner
from .fair_queue import FairQueue
from .load_tally import LoadTally
from .thresholds import GIVE_UP_S, TINY_BYTES

WORK_MAX: Final = 512 * KiB
"""Cost being decoded at which a lane starts no further request; the unit is a byte of JSON."""
WINDOW_BYTES: Final = 2 * MiB
"""Uncommitted bytes at which a lane starts no further request."""
EXPANDED_BYTES_MAX: Final = 8 * MiB
"""The same limit for bytes beyond the body budget, which also holds while commits are stalled."""
STALL_S: Final = 0.25
"""Time without progress after which a lane widens its limits."""
_WIDENING: Final = 4
_LIGHT_COST: Final = 128 * KiB
"""Cost in flight below which a flow has wider limits in a lane of small requests."""
_DECODED_TOGETHER: Final = 12
_SCALE_MAX: Final = 16
_SMALL_BYTES: Final = 64 * KiB
_LARGE_COST: Final = 9 * MiB

Kind: TypeAlias = Literal["packed", "records", "plain", "logs"]
"""The content of a body: batches, records in JSON or msgpack, plain lines, or logs to parse."""


class Flow(NamedTuple):
    """Requests that have one share together."""

    stream: str | None
    kind: Kind
    is_forwarded: bool = False
    """Whether they have already waited at a follower."""


def _cost_of(kind: Kind, size: int) -> int:
    # Even a tiny log request can expand to megabytes, so few may be converted together.
    return max(8 * size, WORK_MAX // 4) if kind == "logs" else max(size, TINY_BYTES)


class _State(Enum):
    NEW = auto()
    QUEUED = auto()
    WORKING = auto()
    SUBMITTED = auto()
    FINISHED = auto()


class Lane:
    """The queue, the limits and the decoding thread of requests of similar cost."""

    def __init__(self, now: Callable[[], float], *, is_small: bool = False) -> None:
        self.queue = FairQueue[Turn]()
        self.runner = DecodeRunner(_DECODED_TOGETHER if is_small else 1)
        self._now = now
        self._is_small = is_small
        self._active: Counter[Hashable] = Counter()
        """Cost of the working and submitted requests, by flow."""
        self._work = 0
        self._submitted = 0
        self._submitted_bytes = 0
        self._expanded_bytes = 0
        self._scale = 1
        """Factor on the limits; above 1 while nothing commits."""
        self._has_progressed = False
        self._is_watching = False

    def may_start(self, flow: Flow) -> bool:
        """Return whether a new request can start at once. A light flow's may overtake others."""
        is_next = not self.queue or (self._is_light(flow) and flow not in self.queue)
        return is_next and self._has_room(flow)

    def _is_light(self, flow: Hashable) -> bool:
        return self._is_small and self._active[flow] < _LIGHT_COST

    def _has_room(self, flow: Hashable) -> bool:
        scale = max(self._scale, _WIDENING) if self._is_light(flow) else self._scale
        # However large one request is, the next is decoded while it commits.
        fits_window = self._submitted <= 1 or self._submitted_bytes < WINDOW_BYTES * scale
        fits_memory = self._expanded_bytes < EXPANDED_BYTES_MAX
        return fits_window and fits_memory and self._work < WORK_MAX * scale

    def enqueue(self, turn: Turn) -> None:
        turn.state = _State.QUEUED
        self.queue.add(turn)
        self._watch()

    def start(self, turn: Turn) -> None:
        turn.state = _State.WORKING
        self._active[turn.flow] += turn.cost
        self._work += turn.cost

    def submit(self, turn: Turn) -> None:
        turn.state = _State.SUBMITTED
        self._work -= turn.cost
        self._count_submitted(turn, 1)
        self._start_waiting()

    def release(self, turn: Turn) -> None:
        """Take a request out of the lane, in any state."""
        state, turn.state = turn.state, _State.NEW
        if state is _State.NEW:
            return
        if state is _State.QUEUED:
            self.queue.remove(turn)
            self._start_waiting()
            return
        if state is _State.WORKING:
            self._work -= turn.cost
        else:
            self._count_submitted(turn, -1)
        _add(self._active, turn.flow, -turn.cost)
        self._scale, self._has_progressed = 1, True
        self._start_waiting()

    def _count_submitted(self, turn: Turn, sign: int) -> None:
        self._submitted += sign
        self._submitted_bytes += sign * turn.size
        self._expanded_bytes += sign * max(0, turn.size - turn.held_bytes)

    def _start_waiting(self) -> None:
        while self.queue and self._has_room(self.queue.next_flow):
            turn = self.queue.pop(self._now(), self._has_room)
            self.start(turn)
            turn.wake()

    def _watch(self) -> None:
        if self.queue and not self._is_watching:
            self._is_watching = True
            asyncio.get_running_loop().call_later(STALL_S, self.check_progress)

    def check_progress(self) -> None:
        """Widen the limits if nothing has finished since the last check, and no decode runs.

        Without a majority, the requests would otherwise wait for their timeouts one after another.
        """
        if not (self._has_progressed or self.runner.is_busy):
            self._scale = min(self._scale * _WIDENING, _SCALE_MAX)
            self._start_waiting()
        self._has_progressed = self._is_watching = False
        self._watch()


class Turn:
    """One write, from its arrival to its outcome."""

    def __init__(
        self, admission: Admission, flow: Flow, size: int, held_bytes: int, was_unknown: bool
    ) -> None:
        self.flow = flow
        self.size = size
        """Estimated bytes after decompression; once submitted, the bytes that are kept."""
        self.held_bytes = held_bytes
        """Bytes of the body budget that the request holds."""
        self.was_unknown = was_unknown
        """Whether it took those bytes before its stream was known."""
        self.cost = _cost_of(flow.kind, size)
        self.arrived_at = admission.now()
        self.state = _State.NEW
        self.lane = admission.lane_for(flow.kind, size)
        self._admission = admission
        self._is_dropped = False
        self._woken: asyncio.Future[None] | None = None
        self._producer: object = None
        self._earlier: Turn | None = None
        """The producer's previous request, until that is submitted."""
        self._later: Turn | None = None

    def keep_order(self, producer: object) -> None:
        """Start only after the producer's earlier requests are submitted; be dropped with them."""
        latest = self._admission.producers
        self._producer, self._earlier = producer, latest.get(producer)
        latest[producer] = self
        if self._earlier is not None:
            self._earlier._later = self
            self._is_dropped = self._earlier._is_dropped

    def try_start(self) -> bool:
        """Start the work if that needs no wait; return whether it has started."""
        if self.state is _State.NEW and self._earlier is None and self.lane.may_start(self.flow):
            self.lane.start(self)
        return self.state in (_State.WORKING, _State.SUBMITTED)

    async def wait(self) -> None:
        """Wait until the work may start. Raises Problem `throttled` if the request is dropped."""
        while not (self._is_dropped or self.try_start()):
            if self.state is _State.NEW and self._earlier is None:
                self.lane.enqueue(self)
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
        self._check_dropped()
        if self._woken is not None:
            self._woken, waited_s = None, self._admission.now() - self.arrived_at
            self._admission.load.count_wait(self.flow.stream, self.held_bytes, waited_s)

    def wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def grow(self, size: int) -> None:
        """Like `wait`, for a request that turns out to take `size` bytes; it keeps its age."""
        if size > self.size and self.state is not _State.SUBMITTED:
            self.lane.release(self)
            self.size, self.cost = size, _cost_of(self.flow.kind, size)
            self.lane = self._admission.lane_for(self.flow.kind, size)
        await self.wait()

    async def run[T](self, decode: Callable[[], T]) -> T:
        """Wait for the turn, and return the result of `decode`, which runs on a thread."""
        await self.wait()
        return await self.lane.runner.run(decode)

    def submit(self, size: int | None = None) -> None:
        """End the work; the request keeps `size` bytes, by default its estimate, until `finish`.

        Raises Problem `throttled` if it was dropped meanwhile. Afterwards it cannot be dropped.
        """
        self._check_dropped()
        if self.state is _State.WORKING:
            self.size = self.size if size is None else size
            self.lane.submit(self)
            self._unlink()

    def finish(self) -> None:
        """Release all that the request holds here."""
        if self.state is not _State.FINISHED:
            self.lane.release(self)
            self.state = _State.FINISHED
            self._unlink()
            self._admission.count_held(self, -1)

    def on_disconnect(self) -> None:
        """Drop the request, and its producer's later ones, if the sender has given up on it."""
        now = self._admission.now()
        if now - self.arrived_at < GIVE_UP_S or self.state is _State.FINISHED:
            return
        self.lane.queue.record_departure(self, now)
        turn = None if self.state is _State.SUBMITTED else self
        while turn is not None and not turn._is_dropped:
            turn._is_dropped = True
            turn.wake()
            waited_s = now - turn.arrived_at
            self._admission.load.count_drop(turn.flow.stream, turn.held_bytes, waited_s)
            turn = turn._later

    def _check_dropped(self) -> None:
        if self._is_dropped:
            raise Problem("throttled", "the sender gave up on this request or on an earlier one")

    def _unlink(self) -> None:
        """Leave the producer's order."""
        earlier, later, producer = self._earlier, self._later, self._producer
        self._earlier = self._later = self._producer = None
        if earlier is not None:
            earlier._later = later
        if later is not None:
            later._earlier = earlier
            later.wake()
        elif earlier is not None:
            self._admission.producers[producer] = earlier
        elif producer is not None:
            del self._admission.producers[producer]


class Admission:
    """A node's lanes, and the writes that are in them."""

    def __init__(self, load: LoadTally, now: Callable[[], float]) -> None:
        self.load = load
        self.now = now
        self.held_bytes: Counter[str | None] = Counter()
        """Bytes of the body budget that the requests with a turn hold, by stream."""
        self._unknown_bytes = 0
        """The part of those that was taken for an unknown stream."""
        self._squares = 0
        """Sum of the squares of those requests' sizes, for their mean size weighted by bytes."""
        self.producers: dict[object, Turn] = {}
        """Each producer's latest request that is not submitted yet."""
        self.small = Lane(now, is_small=True)
        self.small_conversions = Lane(now, is_small=True)
        """The lane of small plain bodies and logs, which unlike other small ones need a thread."""
        self.packed = Lane(now)
        self.medium = Lane(now)
        self.large = Lane(now)

    def enter(self, flow: Flow, size: int, held_bytes: int, *, was_unknown: bool = False) -> Turn:
        """Return the turn of a request that has arrived whole; the caller must `finish` it."""
        turn = Turn(self, flow, size, held_bytes, was_unknown)
        self.count_held(turn, 1)
        return turn

    def count_held(self, turn: Turn, sign: int) -> None:
        _add(self.held_bytes, turn.flow.stream, sign * turn.held_bytes)
        self._unknown_bytes += sign * turn.held_bytes * turn.was_unknown
        self._squares += sign * turn.held_bytes**2

    def lane_for(self, kind: Kind, size: int) -> Lane:
        if kind == "packed":
            return self.small if size <= _SMALL_BYTES else self.packed
        if kind == "records" and size <= WORK_MAX:
            return self.small
        if size <= _SMALL_BYTES:
            return self.small_conversions
        return self.medium if _cost_of(kind, size) < _LARGE_COST else self.large

    def overdraft(self, stream: str | None, size: int, budget_bytes: int) -> int:
        """Return the bytes by which a request may exceed a body budget that waiting writes fill.

        An eighth more is open to a request that is no part of that flood: it is less than half as
        large as their mean, or its stream holds less than half of the streams' mean. Requests whose
        stream is unknown count as one stream.
        """
        total = self.held_bytes.total()
        own = self._unknown_bytes if stream is None else self.held_bytes[stream]
        is_light = 2 * size * total < self._squares or 2 * own * len(self.held_bytes) < total
        return budget_bytes // 8 if is_light else 0


def _add[T](counts: Counter[T], key: T, amount: int) -> None:
    counts[key] += amount
    if not counts[key]:
        del counts[key]
