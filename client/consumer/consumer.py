"""A consumer: it reads a stream under its group's lease, and commits its progress."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, NamedTuple, Self

from ..api.groups import GroupCalls
from ..errors import ClientUnusable, ConditionFailed, CuteError
from ..models.groups import Lease, TxAppend, TxCommit, TxReceipt
from ..models.log import LogPage
from ..models.streams import Page
from ..record import Record
from .held_lease import LOOK_S, HeldLease

_log = logging.getLogger(__name__)

COMMIT_EVERY_S = 0.1
"""Interval of commits: the most work that is repeated after a crash, besides the current record."""
LEAVING_S = 10.0
"""Time limit of the last commit, when the block is left."""


class Progress(NamedTuple):
    """The content of a commit."""

    offset: int
    """Offset below which all records are done."""
    metadata: str = ""


class Consumer:
    """A stream's records in order, for one member of a group at a time.

    Entering `async with` waits until no other member holds the group's lease; a new consumer with
    the same `member` name takes it from the older one. Asking for the next record marks the current
    one as done. Progress is committed ten times a second and on leaving, so after a crash the last
    records are redelivered; records appended with `transact` are written exactly once. A consumer
    survives every failover.

    The loop raises LeaseLost if another member has taken over, Gap if records were removed before
    they were read, UnknownStream if the stream was deleted (with `replaced_by` if it was recreated
    or restored), and SessionLost or UnknownStream if the cluster was restored. A restore keeps the
    group's offset: to rebuild from the first record, commit that offset first.
    """

    def __init__(
        self,
        log: GroupCalls,
        follow: Callable[[Lease], AsyncGenerator[Page | LogPage, None]],
        group: str,
        stream: str,
        member: str | None,
    ) -> None:
        """`follow` yields the stream's pages from the lease's offset on."""
        self._log = log
        self._follow = follow
        self._group = group
        self._stream = stream
        self._held = HeldLease(log, group, stream, member)
        self._lease: Lease
        self._pages: AsyncGenerator[Page | LogPage, None]
        self._next_page: asyncio.Future[Page | LogPage] | None = None
        self._unread: deque[Record] = deque()
        self._in_hand: Record | None = None
        self._done: Progress | None = None
        """Progress made under the current lease, or None."""
        self._committed: Progress | None = None
        self._upkeep: list[asyncio.Task[Any]] = []
        """The tasks that renew the lease and commit; they end only by failing."""
        self.is_stopped = False
        """True once `stop` was called."""

    async def __aenter__(self) -> Self:
        self._lease = lease = await self._held.take()
        self._done = self._committed = None
        self._pages = self._follow(lease)
        keeping = asyncio.create_task(self._held.keep(lease))
        self._upkeep = [keeping, asyncio.create_task(self._commit_behind(keeping))]
        for task in self._upkeep:
            # Mark failures as retrieved: after the client is closed, the loop may never raise them.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        try:
            await self._held.until_watched(keeping)
        except BaseException as error:
            await self.__aexit__(type(error), error, error.__traceback__)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        (keeping, committing), page = self._upkeep, self._next_page
        self._upkeep, self._next_page = [], None
        self._unread.clear()
        self._in_hand = None
        try:
            try:
                await _end(committing, *([page] if page else []))
                await self._pages.aclose()
                await self._commit(LEAVING_S)
            finally:
                await _end(keeping)  # last: a commit may take as long as the lease lasts
            await self._log.release_lease(self._lease, timeout=LEAVING_S)
        except CuteError as failure:
            if error is None:
                raise
            error.add_note(f"Also failed to commit the latest progress: {failure}")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record:
        while (record := self.take()) is None:
            if not await self.fetch():
                raise StopAsyncIteration
        return record

    def take(self) -> Record | None:
        """Mark the current record as done; return the next one, or None if it has not arrived."""
        if self._in_hand is not None:
            self._done = self._behind(self._in_hand)
            self._in_hand = None
        for task in self._upkeep:
            if task.done():
                task.result()
        if self._unread and not self.is_stopped and self._held.left_s > 0:
            self._in_hand = self._unread.popleft()
        return self._in_hand

    async def fetch(self) -> bool:
        """Wait for more records; return False once the consumer is stopped."""
        if self.is_stopped:
            return False
        if not self._upkeep:
            raise ClientUnusable(
                "use a consumer as a context manager: with log.consume(…) as records"
            )
        if self._unread:
            # This process slept past its lease: wait until the lease is renewed or lost.
            await asyncio.wait(self._upkeep, timeout=LOOK_S, return_when=asyncio.FIRST_COMPLETED)
            return not self.is_stopped
        if self._next_page is None:
            self._next_page = asyncio.ensure_future(anext(self._pages))
        # `wait` does not cancel the page: a caller that gives up leaves it to the next call.
        await asyncio.wait({self._next_page, *self._upkeep}, return_when=asyncio.FIRST_COMPLETED)
        if self._next_page.done() and not self._next_page.cancelled():
            self._receive(self._next_page.result())
            self._next_page = None
        return not self.is_stopped

    def _receive(self, page: Page | LogPage) -> None:
        self._unread.extend(page.records)

    def _behind(self, record: Record) -> Progress:
        """Return the progress to commit once `record`, the current one, is done."""
        assert record.offset is not None
        return Progress(record.offset + 1)

    def stop(self) -> None:
        """End the loop when it asks for the next record, or while it waits for one."""
        self.is_stopped = True
        if self._next_page is not None:
            self._next_page.cancel()

    async def transact(
        self, appends: Sequence[TxAppend] = (), *, timeout: float | None = None
    ) -> TxReceipt:
        """Append the results of the current record and mark it as done, atomically.

        Without `appends` it commits the record at once. After OutcomeUnknown the same call may be
        retried, and is applied only once. Raises as the client's `transact` does; ValueError if
        there is no current record, or it is done already.
        """
        if self._in_hand is None:
            raise ValueError(
                "no current record: fetch one first, and call transact once per record"
            )
        done, lease = self._behind(self._in_hand), self._lease
        offset, metadata = done
        commit = TxCommit(self._group, self._stream, offset, lease, lease.stream_id, metadata)
        key = f"lease-{lease.number}-{offset}-{metadata}"
        receipt = await self._log.transact(appends, [commit], idempotency_key=key, timeout=timeout)
        self._done = self._committed = done
        self._in_hand = None
        return receipt

    async def _commit_behind(self, keeping: asyncio.Task[Any]) -> None:
        while not keeping.done():
            await asyncio.wait({keeping}, timeout=COMMIT_EVERY_S)
            try:
                await self._commit()
            except CuteError as failure:
                if not failure.retryable:
                    raise
                _log.warning(
                    "commit of group %s on stream %s failed, retrying: %s",
                    self._group,
                    self._stream,
                    failure.detail,
                    extra={"error": failure.detail},
                )

    async def _commit(self, timeout: float | None = None) -> None:
        done = self._done
        if done is None or done == self._committed:
            return
        with suppress(ConditionFailed):  # a later `transact` has committed a larger offset
            await self._log.commit_offset(
                self._group,
                self._stream,
                done.offset,
                metadata=done.metadata,
                lease=self._lease,
                stream_id=self._lease.stream_id,
                timeout=timeout,
            )
        self._committed = done


async def _end(*tasks: asyncio.Future[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
