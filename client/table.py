"""A live table: the newest record of each key of a stream, in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Self

from ..common.partitions import public_name, topic_of
from .aio.cancellation import shielded_cleanup
from .aio.iterators import ResumablePages
from .errors import ClientUnusable, SessionLost
from .host.uptime import uptime_s
from .models.groups import TxReceipt
from .models.streams import Receipt
from .parameters.arguments import checked_count, checked_timeout
from .record import Record
from .table_contents import Change, Contents, Listener
from .table_follower import Follower


class TableMapping(Mapping[bytes, Record]):
    """The reads that both clients' tables share. They send no request, and never wait."""

    def __init__(self, follower: Follower) -> None:
        self._follower = follower
        self._lifetime = follower.client._caller.lifetime

    def _contents(self) -> Contents:
        """Return the contents, or raise the reason why the table no longer follows its stream."""
        contents = self._follower.contents
        if (failure := self._follower.failure) is not None:
            raise failure.with_traceback(None)
        if self._lifetime.is_over:
            raise ClientUnusable("the client is closed")
        return contents

    def __getitem__(self, key: bytes | str) -> Record:
        encoded = key.encode(errors="surrogatepass") if isinstance(key, str) else key
        record = self._contents().records.get(encoded)
        if record is None or record.value is None:
            raise KeyError(key)
        return record

    def __len__(self) -> int:
        return self._contents().count

    def __iter__(self) -> Iterator[bytes]:
        return (record.key for record in self._contents().live_records())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._follower.stream}>"

    def values(self) -> ValuesView[Record]:
        """Return the records as they are now."""
        return self.copy().values()

    def items(self) -> ItemsView[bytes, Record]:
        """Return the keys and their records as they are now."""
        return self.copy().items()

    def copy(self) -> dict[bytes, Record]:
        """Return the contents as a dict, which later changes do not affect."""
        return {record.key: record for record in self._contents().live_records()}

    @property
    def age(self) -> float:
        """Seconds since the table last had all acknowledged records for certain.

        It is about a second at most while the cluster responds, and grows in an outage.
        """
        self._contents()
        return uptime_s() - self._follower.checked_at


class Table(TableMapping):
    """A read-only mapping from a stream's keys to their newest records; see `AsyncClient.table`.

    `async with` loads it, and it then follows the stream in the background. A key is bytes, and can
    be looked up as a str too. A tombstone deletes its key, and so does retention or a trim that
    removes the key's record. Records without a key are ignored.

    The table changes in one step, by whole transactions. After a missed tombstone, a restore or a
    recreation it reloads, and has its former contents until then. An outage only raises its `age`.

    Every read raises UnknownStream while the stream is deleted. After any other lasting failure,
    such as Unauthenticated, every read raises that; outside the block, ClientUnusable.
    """

    async def __aenter__(self) -> Self:
        await self._follower.start()
        return self

    @shielded_cleanup
    async def __aexit__(self, *_: object) -> None:
        await self._follower.stop()

    async def catch_up(self, *, timeout: float | None = None) -> None:
        """Wait until the table includes every write that was acknowledged before this call.

        Raises TimeoutError after `timeout` seconds, by default the client's.
        """
        follower = self._follower
        begun = follower.checks_begun
        follower.check_soon()
        await self._wait(lambda: follower.checks_ended > begun, timeout)

    async def wait_for(
        self, receipt: Receipt | TxReceipt | int, *, timeout: float | None = None
    ) -> None:
        """Wait until the table includes an append, a transaction, or a client's `session_token`.

        Raises TimeoutError after `timeout` seconds, by default the client's; SessionLost if the
        receipt is that of another cluster, such as the one from which this was restored;
        UnknownStream (`stream_replaced`) if the stream was restored or recreated after the append.
        """
        follower = self._follower
        index, appends = _index_and_appends(receipt)
        deadline = monotonic() + self._seconds(timeout)
        clusters = {each.stream_id.rpartition("-")[0] for each in appends if each.stream_id}
        clusters = clusters or {follower.client._caller.session.cluster or ""}
        if follower.failure is not None or clusters != {follower.position.cluster}:
            await self.catch_up(timeout=timeout)
            if appends and clusters != {follower.position.cluster}:
                raise SessionLost(f"the table of {follower.stream} follows another cluster")
        own = [a for a in appends if follower.stream in (topic_of(a.stream), public_name(a.stream))]
        if not own and follower.position.after < index:
            follower.check_soon()

        def is_done() -> bool:
            return follower.position.after >= index or follower.failure is not None

        await self._wait(is_done, timeout, deadline)
        for append in own:
            await follower.check_stream_of(append, timeout)

    def changes(self) -> AsyncGenerator[list[Change]]:
        """Yield the table's changes from this call on, as lists, until its block ends.

        A list has all differences since the previous one, also those of a reload. It has each key
        once, so a slow loop skips values, and never holds up the table. Raises what reads raise;
        UnknownStream only if the stream stays deleted for the client's `timeout`.
        """
        contents = self._contents()
        return ResumablePages(partial(self._changes, contents, contents.new_listener()))

    async def _changes(
        self, contents: Contents, listener: Listener
    ) -> AsyncGenerator[list[Change]]:
        follower = self._follower
        while not follower.is_stopped:
            if listener.known:
                yield contents.take_changes(listener)
                continue
            if not follower.is_running or follower.missing_s > follower.client._timeout:
                self._contents()
            await follower.progress.wait()

    def _seconds(self, timeout: float | None) -> float:
        return self._follower.client._timeout if timeout is None else checked_timeout(timeout)

    async def _wait(
        self, is_done: Callable[[], bool], timeout: float | None, deadline: float | None = None
    ) -> None:
        follower, seconds = self._follower, self._seconds(timeout)
        self._lifetime.check_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds if deadline is None else deadline - monotonic()):
                while follower.is_running and not is_done():
                    await follower.progress.wait()
        age = self.age
        if not is_done():
            raise TimeoutError(
                f"timed out waiting for the table of {follower.stream}, which is {age:.1f} s old"
            )


def _index_and_appends(receipt: Receipt | TxReceipt | int) -> tuple[int, list[Receipt]]:
    if isinstance(receipt, Receipt):
        return receipt.index, [receipt]
    if isinstance(receipt, TxReceipt):
        return receipt.index, receipt.appends
    if isinstance(receipt, int):
        return checked_count("receipt", receipt), []
    raise TypeError(f"receipt: expected a Receipt, TxReceipt or int, got {type(receipt).__name__}")
