"""The records that a batching producer sends as one append, with their senders' futures."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat

from ..blocking.sent_future import SentFuture
from ..errors import CuteError
from ..models.streams import Receipt
from ..protocol.batches import PackedBody, RecordRow, pack_rows_in_thread
from .bulk import BulkPart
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


@dataclass(slots=True, eq=False)
class PendingBatch:
    closed_at: float = 0.0
    """Time at which the batch was closed, seconds of the monotonic clock."""
    rows: list[RecordRow | bytes] = field(default_factory=list)
    """The records, until they are packed."""
    size: int = 0
    """Size of the records in bytes, to within a few for each."""
    losses: int = 0
    """Number of times that the batch was refused because the cluster no longer knew its producer.
    """
    _packed: PackedBody | None = None
    _senders: list[_SingleRecords | BulkPart] = field(default_factory=list)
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

    async def packed_body(self, compression: str | None) -> PackedBody:
        """Return the batch without its header; packed once, so that every retry is identical."""
        if self._packed is None:
            self._packed = await pack_rows_in_thread(self.rows, compression)
            self.rows = []
        return self._packed

    def succeed(self, receipt: Receipt) -> None:
        """Resolve every sender's futures with the records' offsets."""
        offset = receipt.first_offset
        for sender in self._senders:
            offset = sender.succeed(offset)

    def fail(self, failure: CuteError) -> list[tuple[AnyFuture, int]]:
        """Fail all futures; return them, each with its number of records."""
        for sender in self._senders:
            sender.fail(failure)
        return [*chain.from_iterable(sender.outcomes() for sender in self._senders)]
