"""Transactions whose parts are in the replicated state, so that they outlive the leader.

Each part is an entry, and so is the end. The begin needs none: the leader notes it in memory, to
end a transaction without parts, and to refuse a part that comes behind the end. A refusal is an
entry before the client hears of it, so that no later leader commits without the refused part.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, cast

from ...replication.calls.held import HeldTransactions
from ...replication.errors import ProducerExpired, ProducerFenced, Refused, TransactionEnded
from ...replication.rosters import Committer
from ...replication.state.commands import Part
from ...replication.types import Append, OffsetCommit
from ..requests.admission.context import Context
from .protocol.errors import NOT_COORDINATOR, NOT_LEADER, REQUEST_TIMED_OUT, Refusal
from .transactions import PRODUCERS_MAX, Holder

_BEGUN: Final = object()
_ENDED: Final = object()
_PASSING: Final = (NOT_LEADER, NOT_COORDINATOR, REQUEST_TIMED_OUT)
"""Errors that the log cannot note. Clients send the part again, or fail the commit themselves."""


class ReplicatedTransactions:
    """The methods of `Transactions`, from feature level 6 on; they raise the same errors."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._heard: dict[Holder, object] = {}
        """Each producer's last step at this leader: `_BEGUN`, `_ENDED`, or the connection on which
        it was told that its transaction is lost.
        """
        self._term = 0

    @property
    def _held(self) -> HeldTransactions:
        return self._context.live_replica().held

    def _last_step(self, holder: Holder) -> object | None:
        term = self._context.live_replica().status.term
        if term != self._term:
            self._heard, self._term = {}, term
        return self._heard.get(holder)

    def _note(self, holder: Holder, step: object) -> None:
        if self._last_step(holder) is None and len(self._heard) >= PRODUCERS_MAX:
            del self._heard[next(iter(self._heard))]
        self._heard[holder] = step

    async def open(
        self, holder: Holder, timeout_s: float, connection: object | None = None
    ) -> None:
        self._context.live_replica().producers.state(holder)  # raises if it is fenced
        if connection is not None and self._last_step(holder) is connection:
            await self.abort(holder, timeout_s)
        if self._held.is_lost(holder):
            self._note(holder, connection or _ENDED)
            raise TransactionEnded("its transaction is lost: begin it again")
        self._note(holder, _BEGUN)

    async def hold(self, holder: Holder, sequence: int, append: Append, timeout_s: float) -> None:
        with self._part_of(holder):
            await self._held.hold(holder, sequence, append, timeout_s=timeout_s)

    async def hold_offsets(
        self,
        holder: Holder,
        commits: Sequence[OffsetCommit],
        committer: Committer | None,
        timeout_s: float,
    ) -> None:
        with self._part_of(holder):
            await self._held.hold_offsets(holder, commits, committer, timeout_s=timeout_s)

    @contextmanager
    def _part_of(self, holder: Holder) -> Iterator[None]:
        """Refuse a part that comes late; in a failed transaction, with the error that failed it."""
        if self._last_step(holder) is _ENDED:
            self._context.live_replica().producers.state(holder)
            raise ProducerExpired("its transaction has ended: begin the next one")
        try:
            yield
        except TransactionEnded as failed:
            raise Refusal(cast("int", failed.facts["error"]), failed.detail) from None

    async def refuse(
        self,
        holder: Holder,
        parts: list[Part],
        refusal: Refusal,
        timeout_s: float,
        *,
        is_final: bool = False,
    ) -> None:
        if refusal.number not in _PASSING and self._last_step(holder) is not _ENDED:
            error, is_final = (refusal.number, refusal.detail), is_final or refusal.is_final
            await self._held.refuse(holder, parts, error, is_final=is_final, timeout_s=timeout_s)

    def give_up(self, holder: Holder, connection: object) -> None:
        self._note(holder, connection)

    async def commit(self, holder: Holder, timeout_s: float) -> None:
        is_begun = self._last_step(holder) is _BEGUN
        # At once: an abort behind a commit whose answer was lost must not pass for an empty one's.
        self._note(holder, _ENDED)
        try:
            await self._held.end(holder, commits=True, is_begun=is_begun, timeout_s=timeout_s)
        except Refused as error:
            if error.retriable or isinstance(error, ProducerFenced):
                raise
            raise TransactionEnded(error.detail) from None

    async def abort(self, holder: Holder, timeout_s: float) -> None:
        is_begun = self._last_step(holder) not in (None, _ENDED)
        await self._held.end(holder, commits=False, is_begun=is_begun, timeout_s=timeout_s)
        self._note(holder, _ENDED)
