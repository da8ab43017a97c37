"""The calls that list, resend and dismiss dead letters."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any, NamedTuple, get_args

from ...common.dead_letters import DISMISSALS_MAX, LetterFilter, WantedState
from ..arguments import (
    checked_choice,
    checked_count,
    checked_group,
    checked_min_index,
    checked_stream,
)
from ..errors import (
    ClientUnusable,
    ConditionFailed,
    DiskFull,
    NotReady,
    Refused,
    Unauthenticated,
)
from ..models.dead_letters import (
    DeadLetter,
    LetterPage,
    dismissed_from,
    letter_of,
    letter_page_from,
)
from ..models.streams import Receipt, receipt_from
from ..protocol import wire
from ..transport.call import Call
from ..transport.freshness import Freshness
from .reads import ReadCalls

PAGE_LETTERS = 1_000
_ENDS_RESENDING = (ClientUnusable, DiskFull, Unauthenticated)
"""Refusals that every further letter would get too."""


class Selection(NamedTuple):
    """Some dead letters of a stream; the fields are the arguments of `dead_letters`."""

    stream: str
    error: str | None = None
    group: str | None = None
    until: int | None = None
    state: WantedState = "open"
    offset: int = 0

    def check(self) -> None:
        """Raise TypeError or ValueError for an invalid field."""
        checked_choice("state", self.state, get_args(WantedState))
        checked_count("offset", self.offset)
        if self.until is not None:
            checked_count("until", self.until)
        if self.group is not None:
            checked_group(self.group)
        if not isinstance(self.error, str | None):
            raise TypeError(f"error: expected a str, got {type(self.error).__name__}")
        if self.error == "":  # probably an unset variable, which must not select everything
            raise ValueError("expected some text of the error, got an empty string")


class DeadLetterCalls(ReadCalls):
    """The part of `AsyncClient` that manages dead letters."""

    async def dead_letters(
        self,
        stream: str,
        *,
        error: str | None = None,
        group: str | None = None,
        state: WantedState = "open",
        offset: int = 0,
        until: int | None = None,
        limit: int | None = None,
        after: int | None = None,
        timeout: float | None = None,
    ) -> list[DeadLetter]:
        """Return the open dead letters of `stream` in `[offset, until)`, at most `limit` of them.

        `error` selects those whose error contains that text, and `group` those of one group.
        `state` may also be "resent", "dismissed" or "all". `timeout` applies to each request.
        Raises UnknownStream.
        """
        count = PAGE_LETTERS if limit is None else checked_count("limit", limit, least=1)
        selection = Selection(stream, error, group, until, state, offset)
        found: list[DeadLetter] = []
        async with aclosing(self._letter_pages(selection, timeout, count, after)) as pages:
            async for page in pages:
                found += page.letters
                if limit is not None and len(found) >= limit:
                    break
        return found[:limit]

    async def resend(self, stream: str, offset: int, *, timeout: float | None = None) -> Receipt:
        """Append the dead letter at `offset` of `stream` to the stream that it came from, with its
        key and its original headers; return the receipt.

        The dead letter stays, marked as resent. It need not be open. A second call within the job
        stream's `dedupe.window.ms`, a day by default, appends nothing, and returns the original
        receipt with `duplicate` set. Raises InvalidRequest if the record is not a dead letter,
        UnknownStream, OffsetTrimmed, BeyondHighWatermark.
        """
        return await self._resend(stream, {"offset": checked_count("offset", offset)}, timeout)

    async def resend_all(
        self,
        stream: str,
        *,
        error: str | None = None,
        group: str | None = None,
        until: int | None = None,
        timeout: float | None = None,
    ) -> dict[int, Receipt]:
        """Resend the open letters that `dead_letters` lists now; return the receipts by offset.

        No letter is resent twice, even by concurrent calls; below feature level 8 that holds only
        within `dedupe.window.ms`. A letter that is refused stays open. The others are still
        resent, and then the first refusal is raised, as by `resend`.
        """
        receipts: dict[int, Receipt] = {}
        refusal: Refused | None = None
        selection = Selection(stream, error, group, until)
        async for offset, outcome in self._resend_each(selection, timeout):
            if isinstance(outcome, Receipt):
                receipts[offset] = outcome
            elif refusal is None:
                refusal = outcome
                refusal.add_note(f"The dead letter at offset {offset} of {stream} was not resent.")
        if refusal is not None:
            raise refusal
        return receipts

    async def dismiss(
        self, stream: str, offsets: int | Iterable[int], *, timeout: float | None = None
    ) -> list[int]:
        """Dismiss the dead letters at `offsets`: they stay in `stream`, but are no longer open.

        Return their offsets, without those that were resent or removed before. Raises
        InvalidRequest if a record is not a dead letter, UnknownStream, and NotReady below feature
        level 8.
        """
        given = offsets if isinstance(offsets, Iterable) else [offsets]
        wanted = sorted({checked_count("offsets", offset) for offset in given})
        dismissed: list[int] = []
        for first in range(0, len(wanted), DISMISSALS_MAX):
            some = wanted[first : first + DISMISSALS_MAX]
            dismissed += await self._mark_letters(stream, some, timeout=timeout)
        return dismissed

    async def dismiss_all(
        self,
        stream: str,
        *,
        error: str | None = None,
        group: str | None = None,
        until: int | None = None,
        timeout: float | None = None,
    ) -> list[int]:
        """Dismiss the open letters that `dead_letters` lists now; return their offsets."""
        dismissed: list[int] = []
        async for page in self._letter_pages(Selection(stream, error, group, until), timeout):
            if offsets := [letter.offset for letter in page.letters]:
                dismissed += await self._mark_letters(stream, offsets, page.id, timeout=timeout)
        return dismissed

    async def _letter_pages(
        self,
        selection: Selection,
        timeout: float | None = None,
        limit: int = PAGE_LETTERS,
        after: int | None = None,
    ) -> AsyncGenerator[LetterPage, None]:
        """Yield the selected letters up to the stream's present end, so that jobs that are resent
        and fail again meanwhile are left out.
        """
        selection.check()
        query: dict[str, Any] = selection._asdict() | self._consistency_params("linearizable")
        path = _path(query.pop("stream"), "dead-letters")
        query["limit"] = min(limit, PAGE_LETTERS)
        while query["offset"] is not None:
            call = Call.read(path, query, Freshness(checked_min_index(after)))
            attempts = self._new_attempts(timeout)
            try:
                page = await self._caller.call(call, attempts, letter_page_from)
            except Refused as refusal:
                if refusal.code != wire.NO_ROUTE:
                    raise
                rest = selection._replace(offset=query["offset"], until=query["until"])
                async for page in self._unmarked_pages(rest, timeout):
                    yield page
                return
            yield page
            query = query | {"offset": page.next_offset, "until": page.until, "stream_id": page.id}

    async def _unmarked_pages(
        self, selection: Selection, timeout: float | None
    ) -> AsyncGenerator[LetterPage, None]:
        """Like `_letter_pages`, for a node before 0.7.0, in whose cluster all letters are open."""
        stream, wanted = selection.stream, LetterFilter(selection.error, selection.group)
        last = await self.read_page(
            stream, -1, limit=1, consistency="linearizable", timeout=timeout
        )
        start, end = max(selection.offset, last.log_start_offset), last.high_watermark
        if selection.until is not None:
            end = min(end, selection.until)
        if start < end and selection.state in ("open", "all"):
            async for page in self.read_pages(stream, start, end, timeout=timeout):
                letters = [letter_of(each) for each in page.records if wanted.matches(each.headers)]
                yield LetterPage(None, letters, None, end, has_marks=False)

    async def _resend_each(
        self, selection: Selection, timeout: float | None = None
    ) -> AsyncGenerator[tuple[int, Receipt | Refused], None]:
        """Resend the selected letters that are open, in order; yield each offset and outcome.

        For a selected letter that was recently resent, the outcome is its first receipt.
        """
        unwritable: dict[str, Refused] = {}
        async for page in self._letter_pages(selection, timeout):
            condition = {"if_open": True, "stream_id": page.id} if page.has_marks else {}
            for letter in page.letters:
                outcome: Receipt | Refused | None = letter.receipt
                if letter.state == "open":
                    outcome = unwritable.get(letter.origin) or await self._try_resend(
                        selection.stream, {"offset": letter.offset, **condition}, timeout
                    )
                # `stream_replaced` concerns only a notice, whose job was in the earlier stream.
                if isinstance(outcome, Refused) and outcome.code in ("forbidden", "unknown_stream"):
                    unwritable[letter.origin] = outcome
                if outcome is not None:
                    yield letter.offset, outcome

    async def _try_resend(
        self, stream: str, body: dict[str, object], timeout: float | None
    ) -> Receipt | Refused | None:
        """Return the receipt, a refusal of this letter, or None if it is no longer open."""
        try:
            return await self._resend(stream, body, timeout)
        except ConditionFailed:
            return None
        except Refused as refusal:
            if refusal.retryable or isinstance(refusal, _ENDS_RESENDING):
                raise
            return refusal

    async def _resend(self, stream: str, body: dict[str, object], timeout: float | None) -> Receipt:
        call = Call("POST", _path(stream, "resend"), body=wire.json_body(body), writes=True)
        return await self._caller.call(call, self._new_attempts(timeout), receipt_from)

    async def _mark_letters(
        self,
        stream: str,
        offsets: list[int],
        stream_id: str | None = None,
        *,
        as_resent: bool = False,
        timeout: float | None = None,
    ) -> list[int]:
        body = wire.json_body({"offsets": offsets, "stream_id": stream_id, "as_resent": as_resent})
        call = Call("POST", _path(stream, "dismiss"), body=body, writes=True)
        try:
            return await self._caller.call(call, self._new_attempts(timeout), dismissed_from)
        except Refused as refusal:
            if refusal.code != wire.NO_ROUTE:
                raise
            raise NotReady("dismissing dead letters requires 0.7.0 on all nodes") from refusal


def _path(stream: str, action: str) -> str:
    return wire.build_path("v1", "streams", checked_stream(stream), action)
