"""The pages of the global order as a node pushes them to a reader that has caught up.

Pushes only save the requests of long polls. They end at any failure, and once the reader falls
behind. The next poll then finds another node, raises the error, or gets a larger page.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Final

from ...common.frames import QUERY_CHARS_MAX
from ..errors import CuteError
from ..models.log import LogPage
from ..parameters.arguments import checked_patterns
from ..protocol import wire
from ..tail.tail import LAG_MS_MAX
from ..transport.caller import ClusterCaller
from ..transport.links.framed import JOINED_BYTES_MAX, Subscription
from .options import LogOptions

POLLS_S: Final = 1.0
"""Time for which a reader polls once a subscription has ended, or could not be opened."""
BEHIND_PAGES: Final = 4
"""Number of consecutive full pages at which a reader counts as behind."""
SESSION_LAG_S: Final = 2.0
"""Time for which pages may lack the session's writes. A poll leaves a node that lacks them."""


class PushedLog:
    """One reader's subscription to the global order, if it has one."""

    def __init__(self, caller: ClusterCaller, decode: Callable[[bytes], LogPage]) -> None:
        self._subscriptions = caller.subscriptions
        self._session = caller.session
        self._decode = decode
        self._subscription: Subscription | None = None
        self._streams = ""
        self._required_index = 0
        """Raft index for which the node waits before its first page; 0 once that has come."""
        self._ended_at = -inf
        self._full_pages = 0
        self._expected = 0, 0.0
        """A session token that pages have yet to reach, and the time since which they should."""
        self._facts: object = None
        """The facts in the latest page of which a change is news."""
        self._ahead: LogPage | None = None
        """A page that has been taken from the subscription, but did not fit into the last one."""

    async def begin(self, options: LogOptions) -> None:
        """Subscribe at the position in `options`, unless that has happened or failed just now."""
        if self._subscription is not None or monotonic() < self._ended_at + POLLS_S:
            return
        self._streams = checked_patterns(options.streams)
        self._required_index = max(self._session.index, options.after)
        query = wire.build_query({**options.query(), "min_index": self._required_index})[1:]
        if len(query) <= QUERY_CHARS_MAX:
            with suppress(CuteError):
                follow = self._subscriptions.follow_log
                self._subscription = await follow(self._streams, self._required_index, query)
        self._ended_at, self._full_pages, self._expected = monotonic(), 0, (0, 0.0)

    async def page(self, options: LogOptions) -> LogPage | None:
        """Return the page at the position in `options`; None if the reader has to poll for it.

        As from a long poll, a page without news comes only after `wait_ms`.
        """
        due = monotonic() + options.wait_ms / 1000
        while (subscription := self._subscription) and options.cluster == self._session.cluster:
            try:
                page = await self._joined_page(subscription, options.limit)
            except CuteError, wire.MalformedResponse:
                break
            known, self._facts = self._facts, (page.streams, page._ids, page.more)
            if page.index >= self._expected[0]:
                self._expected = self._session.index, monotonic()
            if self._should_end(subscription, page):
                self.close()
            has_news = page.records or page.gaps or page.more or self._facts != known
            if has_news or self._subscription is None or monotonic() >= due:
                return page if page.after == options.after else replace(page, after=options.after)
        self.close()
        return None

    def close(self) -> None:
        if self._subscription is not None:
            self._subscription.close()
            self._subscription, self._ahead, self._ended_at = None, None, monotonic()

    async def _joined_page(self, subscription: Subscription, limit: int) -> LogPage:
        """Return the next page together with those that wait, as a poll would have got them."""
        pages, size, self._ahead = [self._ahead] if self._ahead else [], 0, None
        count = len(pages[0].records) if pages else 0
        while not pages or (subscription.has_queued_page and size < JOINED_BYTES_MAX):
            _, body = await self._subscriptions.next_page(subscription, self._required_index)
            page, self._required_index = self._decode(body), 0
            self._full_pages = self._full_pages + 1 if page.more else 0
            size += len(body)
            count += len(page.records)
            if pages and (count > limit or not _can_join(pages[-1], page)):
                self._ahead = page
                break
            pages.append(page)
        if len(pages) == 1:
            return pages[0]
        return replace(
            pages[-1],
            records=[record for page in pages for record in page.records],
            _batches=[batch for page in pages for batch in page._batches],
            _sources=[*dict.fromkeys(source for page in pages for source in page._sources)],
        )

    def _should_end(self, subscription: Subscription, page: LogPage) -> bool:
        return (
            page.within is not None  # the client has split an entry
            or self._full_pages >= BEHIND_PAGES
            or monotonic() - self._expected[1] >= SESSION_LAG_S
            or (not page.records and page.lag_ms > LAG_MS_MAX)
            or self._subscriptions.has_better_node(subscription, self._streams)
        )


def _can_join(page: LogPage, following: LogPage) -> bool:
    """Return whether one page can stand for both: the first one's records precede any failure."""
    is_whole = page.within is None and following.within is None
    is_same = page._ids == following._ids and page.streams == following.streams
    return is_whole and is_same and not (page.gaps or following.gaps)
