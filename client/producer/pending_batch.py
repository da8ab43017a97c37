"""The records that a batching producer sends as one append, with their senders' futures."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain, islice, repeat

import msgspec

from ..blocking.sent_future import SentFuture
from ..errors import CuteError
from ..models.streams import Receipt
from ..protocol.batches import PackedBody, RecordRow, pack_rows_in_thread, unpack_rows
from ..transport.routes import Route
from .bulk import BulkPart, Outcome
from .unchecked_failures import AnyFuture


class _SingleRecords:
    """Consecutive records of a batch, each with a future of its own."""

    __slots__ = ("futures",)

    def __init__(self) -> None:
        self.futures: list[asyncio.Future[int] | SentFuture[int]] = []

    @property
    def count(self) -> int:
        return len(self.futures)

    def succeed(self, first_offset: int) -> int:
        """Give each future its offset; return the offset after the last."""
        for offset, future in enumerate(self.futures, first_offset):
            if not future.done():
                future.set_result(offset)
        return first_offset + len(self.futures)

    def fail(self, failure: CuteError) -> None:
        for future in self.futures:
            if not future.done():
                future.set_exception(failure)

    def outcomes(self) -> Iterable[tuple[AnyFuture, int]]:
        """Return the futures, each with its number of records."""
        return zip(self.futures, repeat(1))

    def resolve_each(self, results: Sequence[int | CuteError]) -> Iterable[AnyFuture]:
        """Give each future its offset or failure; return the future of each record."""
        for future, result in zip(self.futures, results, strict=True):
            if future.done():
                continue
            if isinstance(result, int):
                future.set_result(result)
            else:
                future.set_exception(result)
        return self.futures


class Share(msgspec.Struct):
    """The records of a topic's batch that are sent to one partition as one batch."""

    positions: Sequence[int]
    """Their positions in the topic's batch."""
    outcome: Outcome | None = None
    refused_rows: Sequence[RecordRow | bytes] = ()
    """The records, while they wait to be routed again."""


class PendingBatch(msgspec.Struct, eq=False):
    closed_at: float = 0.0
    """Time at which the batch was closed, seconds of the monotonic clock."""
    rows: list[RecordRow | bytes] = msgspec.field(default_factory=list)
    """The records, until they are packed."""
    size: int = 0
    """Size of the records in bytes, to within a few for each."""
    losses: int = 0
    """Number of times that the batch was refused because the cluster no longer knew its producer.
    """
    share: Share | None = None
    """The holder of the outcome, if this is a part of a topic's batch; it then has no futures."""
    route: Route | None = None
    """The route that has chosen the batch's partition, if the client has done that."""
    joined_count: int = 1
    """Number of closed batches of which this one consists."""
    _packed: PackedBody | None = None
    _senders: list[_SingleRecords | BulkPart] = msgspec.field(default_factory=list)
    """The holders of the records' futures, in the order of the records."""
    _singles: _SingleRecords | None = None
    """The last item of `_senders` if that is a `_SingleRecords`, to which the next single record is
    added.
    """

    @property
    def count(self) -> int:
        return sum(sender.count for sender in self._senders)

    def add(
        self,
        row: RecordRow | bytes,
        size: int,
        future: asyncio.Future[int] | SentFuture[int],
    ) -> None:
        self.rows.append(row)
        self.size += size
        singles = self._singles
        if singles is None:
            singles = self._singles = _SingleRecords()
            self._senders.append(singles)
        singles.futures.append(future)

    def add_part(self, rows: Sequence[RecordRow | bytes], size: int, part: BulkPart) -> None:
        self.rows += rows
        self.size += size
        self._singles = None
        self._senders.append(part)

    def extend(self, later: PendingBatch) -> None:
        """Take over the records and futures of the next closed batch; neither may be stored."""
        self.unpack().extend(later.unpack())
        self.size += later.size
        self.closed_at = later.closed_at
        self.joined_count += later.joined_count
        self._senders += later._senders

    async def packed_body(self, compression: str | None) -> PackedBody:
        """Return the batch without its header; packed once, so that every retry is identical."""
        if self._packed is None:
            self._packed = await pack_rows_in_thread(self.rows, compression)
            self.rows = []
        return self._packed

    def unpack(self) -> list[RecordRow | bytes]:
        """Return the records, also of a packed batch. No attempt of it may have been stored."""
        if self._packed is not None:
            self.rows, self._packed = unpack_rows(self._packed), None
        return self.rows

    def succeed(self, receipt: Receipt) -> None:
        """Resolve every sender's futures with the records' offsets."""
        offset = receipt.first_offset
        if self.share is not None:
            self.share.outcome = range(offset, offset + len(self.share.positions))
        for sender in self._senders:
            offset = sender.succeed(offset)

    def fail(self, failure: CuteError) -> list[tuple[AnyFuture, int]]:
        """Fail all futures; return them, each with its number of records."""
        if self.share is not None:
            self.share.outcome = failure
        for sender in self._senders:
            sender.fail(failure)
        return [*chain.from_iterable(sender.outcomes() for sender in self._senders)]

    def resolve_shares(
        self, shares: Sequence[Share]
    ) -> dict[CuteError, list[tuple[AnyFuture, int]]]:
        """Resolve the futures of a topic's batch; return those of each failure, as `fail` does."""
        results: list[int | CuteError] = [0] * self.count
        for share in shares:
            assert share.outcome is not None
            own: Iterable[int | CuteError]
            own = share.outcome if isinstance(share.outcome, range) else repeat(share.outcome)
            for position, result in zip(share.positions, own, strict=False):
                results[position] = result
        unresolved = iter(results)
        futures = [
            sender.resolve_each([*islice(unresolved, sender.count)]) for sender in self._senders
        ]
        failed: defaultdict[CuteError, list[tuple[AnyFuture, int]]] = defaultdict(list)
        if any(isinstance(share.outcome, CuteError) for share in shares):
            for future, result in zip(chain.from_iterable(futures), results, strict=True):
                if isinstance(result, CuteError):
                    failed[result].append((future, 1))
        return failed
