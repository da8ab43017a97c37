"""A subscription to a stream: page by page, from whichever node responds."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from time import monotonic
from typing import Literal, get_args

from ..arguments import checked_choice
from ..errors import (
    BeyondHighWatermark,
    Gap,
    OffsetTrimmed,
    Refused,
)
from ..models.streams import Page
from ..transport.retry import Backoff, is_worth_repeating
from .pushed_pages import PushedPages

_log = logging.getLogger(__name__)

OnGap = Literal["raise", "skip"]

LAG_MS_MAX = 5000
"""Time without leader contact after which a node that has nothing new is abandoned for another."""
BEYOND_S_MAX = 30.0
"""Time for which an offset beyond the high watermark is attributed to a lagging node."""


class Tail:
    """One subscriber's position in a stream."""

    def __init__(self, source: PushedPages, start: int | None, on_gap: OnGap) -> None:
        """Begin at `start`. Raises ValueError if `on_gap` is neither "raise" nor "skip"."""
        checked_choice("on_gap", on_gap, get_args(OnGap))
        self._source = source
        self._offset = start
        self._on_gap = on_gap
        self._backoff = Backoff()
        self._beyond_since: float | None = None

    async def pages(self) -> AsyncGenerator[Page, None]:
        """Yield pages with records, in order and without gaps, forever.

        Raises Gap, and every refusal that is not worth retrying.
        """
        failures = 0
        try:
            while True:
                page = await self._page()
                if page is None:
                    await asyncio.sleep(self._backoff.pause_s(failures))
                    failures += 1
                    continue
                failures = 0
                self._beyond_since = None
                self._offset = page.next_offset
                if page.records:
                    yield page
                elif page.lag_ms > LAG_MS_MAX:
                    self._source.leave_node()
        finally:
            self._source.close()

    async def _page(self) -> Page | None:
        """Return the next page, or None if the request must be retried."""
        try:
            return await self._source.page(self._offset)
        except OffsetTrimmed as trimmed:
            self._skip_gap(trimmed)
        except BeyondHighWatermark as beyond:
            self._check_beyond(beyond)
        except Refused as failure:
            if not is_worth_repeating(failure):
                raise
            _log.warning(
                "tail of stream %s failed, retrying: %s",
                self._source.stream,
                failure.detail,
                extra={"stream": self._source.stream, "error": failure.detail},
            )
        return None

    def _skip_gap(self, trimmed: OffsetTrimmed) -> None:
        """Move to the oldest kept record. Raises Gap if `on_gap` is "raise"."""
        start, end = self._offset, trimmed.log_start_offset
        if start is None or start < 0:
            # Trimmed after the node looked up the log start, but before its read: retry.
            return
        if end <= start:
            raise trimmed
        if self._on_gap == "raise":
            raise Gap(start, end, facts=trimmed.facts) from trimmed
        _log.warning(
            "skipping removed records: offsets %d to %d of stream %s",
            start,
            end - 1,
            self._source.stream,
        )
        self._offset = end

    def _check_beyond(self, beyond: BeyondHighWatermark) -> None:
        """Raise `beyond` once no node has caught up for too long."""
        now = monotonic()
        if self._beyond_since is None:
            self._beyond_since = now
        elif now - self._beyond_since > BEYOND_S_MAX:
            raise beyond
