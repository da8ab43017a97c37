"""Concurrent appends of one small record each, which share a batch; see `calls/sharing.py`.

Appends are sent in the order of their calls, also to different streams. So only consecutive calls
share a batch, and any other append waits for the calls before it to be sent.

A stream can refuse a batch for one of its records: that is too large, or lacks a key. The others
are then sent again, and later appends must not overtake them. So a stream's appends wait while it
has a batch on *trial*: the client's first one with a record of such a size, or without a key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import NamedTuple

import msgspec

from ...common.headers import to_stored
from ...common.shared_calls import APPENDS_MAX
from ..errors import InvalidRequest, PartitionRequired, RecordTooLarge, Refused
from ..models.streams import Receipt
from ..protocol.batches import PackedBody
from ..record import Record
from ..transport.calls.retry import Attempts, Sharing, outcome_unknown
from ..transport.calls.sharing import SharedRequest
from ..transport.links.failures import Withdrawn
from ..transport.links.lifetime import Lifetime
from .producer_pool import ProducerPool, Stamp

RECORD_BYTES_MAX = 2048
"""Size of the largest record that shares a batch: its key, value and headers."""
TRIAL_S = 1.0
"""Longest wait of an append for the batches on trial."""
_ROW_BYTES = 8
"""Approximate size of a record's encoding, besides its contents."""
_STREAMS_MAX = 10_000

Pack = Callable[[Sequence[Record], str | None], Awaitable[PackedBody]]
SendBody = Callable[[str, bytes, Attempts], Awaitable[Receipt]]


class Target(NamedTuple):
    """The part that the appends of one batch have in common."""

    stream: str
    compression: str | None
    send: SendBody


class _Sized(msgspec.Struct, frozen=True, gc=False):
    record: Record
    size: int


class _Demands(NamedTuple):
    """The properties of records for which a stream may refuse them."""

    largest_bytes: int = -1
    is_keyless: bool = False

    def including(self, items: Collection[_Sized]) -> _Demands:
        return _Demands(
            max([self.largest_bytes, *[item.size for item in items]]),
            self.is_keyless or None in [item.record.key for item in items],
        )


def _shareable_size(record: Record) -> int | None:
    """Return the size to which `max.message.bytes` applies; None if the record needs its own batch.

    Nodes interpret the headers with the prefix `cute-`, and may refuse a record for one.
    """
    size = len(record.key or b"") + len(record.value or b"")
    if record.headers and size <= RECORD_BYTES_MAX:
        for name, text in to_stored(record.headers).items():
            if name.lower().startswith("cute-"):
                return None
            size += len(name.encode()) + len(text.encode())
    return size if size <= RECORD_BYTES_MAX else None


class SharedAppends:
    """A client's appends, between their calls and the pool of producers."""

    def __init__(self, pool: ProducerPool, pack: Pack, lifetime: Lifetime) -> None:
        self.pool = pool
        self.pack = pack
        self.unsent = 0
        """Number of batches and other appends that wait for the end of an iteration."""
        self.tried: dict[str, _Demands] = {}
        """The most that shared batches have asked of each stream since its last refusal."""
        self._lifetime = lifetime
        self._last: _Batch | None = None
        self._trials: dict[str, asyncio.Event] = {}
        """The end of each stream's trial in progress."""
        self._awaited: asyncio.Event | None = None
        """The trial for which the first of the held appends waits."""
        self._held = 0
        """Number of batches and other appends that wait for a trial."""

    async def append(
        self, target: Target, records: Sequence[Record], deadline: float, *, may_share: bool
    ) -> Receipt | None:
        """Append in a shared batch; or return None once it is the caller's turn to send alone."""
        if not may_share or len(records) > 1 or (size := _shareable_size(records[0])) is None:
            if self.unsent or self._held or target.stream in self._trials:
                await self._wait_for_turn(target.stream, deadline)
            return None
        loop, batch = self._lifetime.check_loop(), self._last
        row_bytes = size + _ROW_BYTES
        if batch is None or batch.target != target or not batch.has_room(deadline, row_bytes):
            batch = self._last = _Batch(target, deadline, self)
            self.unsent += 1
        return await batch.join(loop, _Sized(records[0], size), row_bytes)

    async def _wait_for_turn(self, stream: str, deadline: float) -> None:
        """Let the earlier appends go first."""
        self._lifetime.check_loop()
        self._last = None
        self.unsent += 1
        try:
            await asyncio.sleep(0)
        finally:
            self.unsent -= 1
        await self.wait_for_trials(stream, deadline)

    async def wait_for_trials(self, stream: str, deadline: float) -> None:
        """Wait while `stream` has a batch on trial, or an earlier append waits for one."""
        if stream not in self._trials and not self._held:
            return
        self._held += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(TRIAL_S, (deadline - monotonic()) / 4)):
                    await asyncio.sleep(0)  # behind those that the end of a trial has woken
                    while trial := self._awaited or self._trials.get(stream):
                        self._awaited = trial
                        await trial.wait()
        finally:
            self._held -= 1
            if not self._held:
                self._awaited = None

    @contextmanager
    def sending(self, stream: str, items: Collection[_Sized]) -> Iterator[None]:
        """Put a batch on trial during the block, unless `stream` has had such records."""
        tried = self.tried.get(stream, _Demands())
        if (demands := tried.including(items)) == tried:
            yield
            return
        if len(self.tried) >= _STREAMS_MAX:
            self.tried.clear()
        self.tried[stream] = demands
        trial = self._trials[stream] = asyncio.Event()
        try:
            yield
        finally:  # after the batch's own calls have woken, which may have to go on alone
            asyncio.get_running_loop().call_soon(self._end_trial, stream, trial)

    def _end_trial(self, stream: str, trial: asyncio.Event) -> None:
        if self._trials.get(stream) is trial:
            del self._trials[stream]
        if self._awaited is trial:
            self._awaited = None
        trial.set()


class _Batch(SharedRequest[_Sized, Receipt]):
    CALLS_MAX = APPENDS_MAX
    BYTES_MAX = 60 * 1024
    """Less than the largest append that a follower relays."""

    def __init__(self, target: Target, deadline: float, appends: SharedAppends) -> None:
        super().__init__(deadline)
        self.target = target
        self._appends = appends
        self._included: dict[asyncio.Future[Receipt | None], _Sized] = {}
        """The calls whose records are in the batch."""

    def _on_closed(self) -> None:
        self._appends.unsent -= 1

    async def _wait_for_turn(self) -> None:
        await self._appends.wait_for_trials(self.target.stream, self._attempts.deadline)

    async def _send(self) -> None:
        appends, stream = self._appends, self.target.stream
        self._included = self._waiting()
        try:
            with appends.sending(stream, self._included.values()):
                receipt = await appends.pool.append(stream, self._send_stamped, self._attempts)
        except PartitionRequired:  # which proves that no attempt was or will be stored
            raise
        except Refused as refusal:
            if self._attempts.unanswered:  # a call that went on alone could be stored twice
                raise outcome_unknown(refusal) from None
            raise
        finally:
            included, self._included = self._included, {}
        for outcome, own in zip(included, _split(receipt), strict=True):
            if not outcome.done():
                outcome.set_result(own)

    async def _send_stamped(self, stamp: Stamp) -> Receipt:
        """Send the batch, without the calls that are cancelled or refused meanwhile.

        Each version has the same sequence, so the cluster stores one at most.
        """
        stream, compression, send = self.target
        while True:
            included = self._included = {
                outcome: item for outcome, item in self._included.items() if not outcome.done()
            }
            if not included:
                raise Refused("all appends of the batch were cancelled")
            records = [item.record for item in included.values()]
            packed = await self._appends.pack(records, compression)
            self._attempts.sharing = Sharing(len(records), partial(_is_any_cancelled, included))
            try:
                return await send(stream, packed.with_stamp(stamp), self._attempts)
            except Withdrawn:
                pass
            except (RecordTooLarge, InvalidRequest) as refusal:
                self._appends.tried.pop(stream, None)
                self._included = {
                    outcome: item
                    for outcome, item in included.items()
                    if not _may_have_caused(item, refusal)
                }
                if len(self._included) in (0, len(included)):
                    raise


def _is_any_cancelled(outcomes: Collection[asyncio.Future[Receipt | None]]) -> bool:
    return any(outcome.cancelled() for outcome in outcomes)


def _may_have_caused(item: _Sized, refusal: RecordTooLarge | InvalidRequest) -> bool:
    if isinstance(refusal, RecordTooLarge):
        return item.size > refusal.limit
    return item.record.key is None and not isinstance(refusal, PartitionRequired)


def _split(whole: Receipt) -> list[Receipt]:
    """Return a receipt for each record of a batch."""
    rest = whole.timestamp, whole.term, whole.index, whole.duplicate, whole.durability
    return [
        Receipt(whole.stream, offset, offset, 1, *rest, whole.stream_id)
        for offset in range(whole.first_offset, whole.last_offset + 1)
    ]
