"""The pages of a stream as a node pushes them through a framed connection.

The node sends while it has credit, a number of bytes that is renewed as pages are taken. Long polls
are used instead if the node does not support the framed protocol, or the tail is filtered.

One among many partitions waits for records with little credit, or with a small long poll. Once it
is behind, it borrows credit from its budget, or takes turns at large pages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from ..errors import SessionLost, UnknownStream
from ..models.streams import Page, StoredPage
from ..protocol.frames import PageHead
from ..protocol.undecoded import UndecodedBatches
from ..read_budget import PageDecoder
from ..transport.caller import ClusterCaller
from ..transport.links.framed import CREDIT_BYTES, Subscription


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """The position from which a subscription reads next."""

    offset: int | None
    stream_id: str | None
    """Id of the stream; None for whichever stream has the name."""
    after: int | None
    """Raft index that the node must have applied; None for the session token."""
    consistency: str = "local"


class PushedPages:
    """The pages of one stream for one subscriber."""

    def __init__(
        self,
        caller: ClusterCaller,
        stream: str,
        stream_id: str | None,
        *,
        poll: Callable[[ReadPosition], Awaitable[Page]],
        polls_only: bool,
        decoder: PageDecoder,
        waits: bool = True,
        min_index: int = 0,
    ) -> None:
        """Create the page source. `poll` fetches the page at a position with a long poll, and is
        used when the node does not push pages. Unless it `waits` for records, it takes its turn in
        the budget of `decoder`. The node must have applied `min_index`.
        """
        self._caller = caller
        self.stream = stream
        self._stream_id = stream_id
        self._seen: int | None = None
        """Raft index of the newest page."""
        self._min_index = min_index
        self._poll = poll
        self._polls_only = polls_only
        self._subscription: Subscription | None = None
        self._next_offset: int | None = None
        self._decoder = decoder
        self._waits = waits
        self._is_behind = False
        """True if the latest page has advanced, but not to the end of the stream."""
        self._borrowed_credit = 0

    @property
    def stream_id(self) -> str | None:
        """Id of the stream, once a page has shown it."""
        return self._stream_id

    async def page(self, offset: int | None, consistency: str = "local") -> Page:
        """Return the page at `offset`: the next one pushed, or the first of a new subscription.

        The records of the previous page no longer count in the decoder's budget.
        """
        self._decoder.release()
        has_polled_rest = self._subscription is None and self._decoder.has_rest_at(offset)
        page = None
        if not (self._polls_only or has_polled_rest) and consistency == "local":
            page = await self._next_pushed_page(offset)
        if page is None:
            position = ReadPosition(offset, self._stream_id, self._required_index(), consistency)
            page = await self._polled_page(position)
        self._decoder.count(page.records)
        self._stream_id = page.stream_id
        self._seen = page.index
        self._is_behind = page.next_offset != offset and page.next_offset < page.high_watermark
        return page

    async def _polled_page(self, position: ReadPosition) -> Page:
        decoder = self._decoder
        if decoder.has_rest_at(position.offset):
            return await self._poll(position)
        decoder.drop_rest()
        if decoder.budget is None or (self._waits and not self._is_behind):
            return await self._poll(position)
        async with decoder.turn():
            return await self._poll(position)

    async def _next_pushed_page(self, offset: int | None) -> Page | None:
        """Return the pushed page at `offset`, subscribing first if necessary; None if no
        subscription can be opened at the preferred node.
        """
        session, budget = self._caller.session, self._decoder.budget
        after = 0
        try:
            if self._subscription is None or offset is None or offset != self._next_offset:
                self.close()
                after = self._required_index() or max(session.index, self._min_index)
                credit_bytes = None if budget is None else budget.request_bytes
                self._subscription = await self._caller.subscriptions.follow(
                    self.stream, offset, after or None, self._stream_id, credit_bytes
                )
                if self._subscription is None:
                    return None
            if not self._decoder.has_rest_at(offset):
                self._subscription.prefetches = budget is None or budget.allows_prefetch
                head, batches = await self._caller.subscriptions.next_page(
                    self._subscription, after
                )
                self._borrow_credit(self._subscription, head)
                self._decoder.begin(_stored_page(self.stream, head, batches))
            page = await self._decoder.next_page()
        except SessionLost:
            self.close()
            if self._seen is None:
                return None  # nothing was read yet: the poll starts a new session
            raise
        except UnknownStream:
            self.close()
            return None  # the poll reports whether another stream has taken the name
        except BaseException:
            self.close()
            raise
        self._next_offset = page.next_offset
        session.advance(page.index)
        if self._should_subscribe_again(page):
            self.close()
        return page

    def _borrow_credit(self, subscription: Subscription, head: PageHead) -> None:
        """Give a subscription that is behind the credit of a lone reader, if the budget allows."""
        budget = self._decoder.budget
        if budget is None or head.next_offset >= head.high_watermark:
            return
        missing = CREDIT_BYTES - subscription.credit_bytes
        if missing > 0 and budget.lend_credit(missing):
            self._borrowed_credit = missing
            subscription.add_credit(missing)

    def _should_subscribe_again(self, page: Page) -> bool:
        """Return whether another node is better, or another partition needs the borrowed credit.

        Only the end of a subscription takes its credit back from the node.
        """
        if self._subscription is None:
            return False
        budget = self._decoder.budget
        has_idle_loan = self._borrowed_credit > 0 and page.next_offset >= page.high_watermark
        if has_idle_loan and budget is not None and budget.is_credit_wanted:
            return True
        return self._caller.subscriptions.has_better_node(self._subscription, self.stream)

    def _required_index(self) -> int | None:
        """Return the Raft index that a node must have applied; None means the session token.

        After the first page the index is sent explicitly, so that the tail fails if the cluster's
        log never reaches it.
        """
        return None if self._seen is None else max(self._seen, self._caller.session.index)

    def leave_leaderless_node(self) -> None:
        """Continue at another node, unless this one is a learner that keeps its readers."""
        if self._caller.subscriptions.leave_leaderless_node():
            self.close()

    def close(self) -> None:
        """Cancel the subscription at the node, and drop what was received but not returned."""
        self._decoder.drop_rest()
        self._decoder.release()
        if self._decoder.budget is not None and self._borrowed_credit:
            self._decoder.budget.return_credit(self._borrowed_credit)
            self._borrowed_credit = 0
        subscription, self._subscription = self._subscription, None
        if subscription is not None:
            subscription.close()


def _stored_page(stream: str, head: PageHead, batches: bytes) -> StoredPage:
    return StoredPage(
        stream,
        UndecodedBatches(batches, head.offset, head.next_offset),
        head.log_start_offset,
        head.high_watermark,
        head.index,
        head.term,
        head.lag_ms,
        head.id,
    )
