"""The pages of a stream as a node pushes them through a framed connection.

The node sends while it has credit, a number of bytes that is renewed as pages are taken. Long polls
are used instead if the node does not support the framed protocol, or the tail is filtered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from ...common.units import MiB
from ..errors import SessionLost, UnknownStream
from ..models.streams import Page
from ..protocol.frames import PageHead
from ..protocol.undecoded import UndecodedBatches
from ..transport.caller import ClusterCaller
from ..transport.links.framed import Subscription

DECODED_PAGE_BYTES = 4 * MiB
"""Memory of the records that are decoded at once, unless one batch has more."""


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
        min_index: int = 0,
    ) -> None:
        """Create the page source. `poll` fetches the page at a position with a long poll, and is
        used when the node does not push pages. The node must have applied `min_index`.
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
        self._received: tuple[PageHead, UndecodedBatches] | None = None
        """The pushed page that has records left to decode."""

    @property
    def stream_id(self) -> str | None:
        """Id of the stream, once a page has shown it."""
        return self._stream_id

    async def page(self, offset: int | None, consistency: str = "local") -> Page:
        """Return the page at `offset`: the next one pushed, or the first of a new subscription."""
        page = None
        if not self._polls_only and consistency == "local":
            page = await self._next_pushed_page(offset)
        if page is None:
            position = ReadPosition(offset, self._stream_id, self._required_index(), consistency)
            page = await self._poll(position)
        self._stream_id = page.stream_id
        self._seen = page.index
        return page

    async def _next_pushed_page(self, offset: int | None) -> Page | None:
        """Return the pushed page at `offset`, subscribing first if necessary; None if no
        subscription can be opened at the preferred node.
        """
        session, subscriptions = self._caller.session, self._caller.subscriptions
        after = 0
        try:
            if self._subscription is None or offset is None or offset != self._next_offset:
                self.close()
                after = self._required_index() or max(session.index, self._min_index)
                self._subscription = await subscriptions.follow(
                    self.stream, offset, after or None, self._stream_id
                )
                if self._subscription is None:
                    return None
            if self._received is None:
                head, batches = await subscriptions.next_page(self._subscription, after)
                self._received = head, UndecodedBatches(batches, head.offset, head.next_offset)
            page = self._decode_next(*self._received)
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
        if self._subscription and subscriptions.has_better_node(self._subscription, self.stream):
            self.close()
        return page

    def _decode_next(self, head: PageHead, batches: UndecodedBatches) -> Page:
        """Return the next records of a pushed page. Raises MalformedResponse."""
        records = batches.decode(DECODED_PAGE_BYTES)
        if batches.is_done:
            self._received = None
        return Page(
            self.stream,
            records,
            batches.offset,
            head.log_start_offset,
            head.high_watermark,
            head.index,
            head.term,
            head.lag_ms,
            None,
            head.id,
            _tombstones_from=None,
        )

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
        self._received = None
        subscription, self._subscription = self._subscription, None
        if subscription is not None:
            subscription.close()
