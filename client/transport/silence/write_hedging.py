"""Hedged writes: further requests for an idempotent write that a load balancer leaves unanswered.

A write with a key or a sequence is copied, and the original stays in flight. A numbered attempt is
abandoned for the next one instead: only the response to the highest number ends its call for good.

A slow cluster is silent too, and must not get more writes for it. So a further request needs a
silence beyond the recent latency, a diagnosis that allows it, and a share of the budget.
On a slow link it would take bandwidth from the original, so it also waits for data in transit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Protocol

from msgspec.structs import replace

from ....common.attempts import ATTEMPT_HEADER
from ...errors import ClientUnusable, Refused
from ...protocol import wire
from ..calls.call import Call
from ..calls.retry import Attempts
from ..links.failures import NoResponse, NotSent
from ..links.http import HttpResponse
from ..links.progress import UPLOAD_BYTES_MIN, Progress
from ..links.shared_timer import SharedTimer
from .diagnosis import VALID_S, Cause, Diagnosis
from .hedging import CHECK_S, HEDGE_S, HedgeBudget
from .overtime import LARGE_BYTES, SLOW_LINK_BYTES_PER_S

UNEXPLAINED_S = 3.0
"""Silence after which an attempt is repeated, once, although the probes show no fault."""
UPLOAD_BYTES_PER_S = 1024 * 1024
"""Assumed rate at which a body is sent, before its response is due."""
LATENCY_FACTOR = 1.5
"""Multiple of the recent latency after which a write counts as silent."""
DEADLINE_SHARE = 0.15
"""Largest part of a call's remaining time that one copy gets while a node is silent."""
ATTEMPT_GROWTH = 1.4
"""Factor by which each numbered attempt gets more time, so that a slow one succeeds at last."""
OVERDRAFT_S = 0.7
"""Shortest time between two requests of a client beyond its budget."""
PROMPT_S = 0.5
"""Response time of a numbered attempt which shows that the abandoned one was at a silent node."""


class Sender(Protocol):
    """The part of `Connections` that a hedged write uses."""

    def is_final(self, response: HttpResponse) -> bool: ...

    def is_receiving(self, attempts: Attempts) -> bool: ...

    def progress(self, call: Call, node: str, attempts: Attempts) -> Progress | None: ...

    def send_http(
        self, call: Call, node: str, attempts: Attempts, *, reuses_connection: bool = True
    ) -> Awaitable[HttpResponse]: ...


class Uploads:
    """The bodies of one client's hedged writes, whose progress the network's buffers hide."""

    def __init__(self) -> None:
        self.bytes_in_flight = 0
        self._proven_bytes_per_s = 0.0

    def record_success(self, size: int, duration_s: float) -> None:
        if duration_s > 0:
            self._proven_bytes_per_s = max(self._proven_bytes_per_s, size / duration_s)

    @property
    def needed_s(self) -> float:
        """The time that the link may need for all bodies in flight."""
        bytes_per_s = max(self._proven_bytes_per_s / LATENCY_FACTOR, SLOW_LINK_BYTES_PER_S)
        return self.bytes_in_flight / bytes_per_s


class WritePacing:
    """The decision when one client's silent writes are repeated; used on its event loop."""

    def __init__(self, diagnosis: Diagnosis, may_be_balancer: Callable[[str], bool]) -> None:
        self.budget = HedgeBudget()
        self.timer = SharedTimer()
        self.uploads = Uploads()
        self.diagnosis = diagnosis
        self._may_be_balancer = may_be_balancer
        self._overdrawn_at = float("-inf")
        self._latency_s = 0.0
        """Longest recent response time of a write; it halves with each later attempt."""

    async def wait_for_turn(
        self,
        call: Call,
        node: str,
        since: float,
        copies: int,
        attempts: Attempts,
        is_in_transit: Callable[[], bool],
    ) -> None:
        """Wait until a write may be repeated, and pay for that.

        `copies` is the number of its repetitions so far, and `since` the time from which the latest
        request's response is due.
        """
        while True:
            if self._may_be_balancer(node) and not is_in_transit():
                cause = self.diagnosis.poll(node)
                now = monotonic()
                is_paid = self.budget.take(now)  # first, since it may forget a silent node
                patience_s = self._patience_s(call, node, cause, copies, attempts, since)
                is_due = now - since >= patience_s
                if is_due and (is_paid or self._overdraw(cause, since, now)):
                    return
                if is_paid:
                    self.budget.refund(1)
            await asyncio.sleep(CHECK_S)

    def _overdraw(self, cause: Cause | None, since: float, now: float) -> bool:
        """Allow a request beyond the budget, all of which may have gone to the silent follower."""
        if cause is not Cause.SILENT_FOLLOWER or now - since < self.usual_s:
            return False
        if now - max(since, self._overdrawn_at) < OVERDRAFT_S:
            return False
        self._overdrawn_at = now
        return True

    def _patience_s(
        self,
        call: Call,
        node: str,
        cause: Cause | None,
        copies: int,
        attempts: Attempts,
        since: float,
    ) -> float:
        """Return the silence that is tolerated for a request whose response is due from `since`."""
        if cause is Cause.SLOW_CLUSTER:
            return float("inf")
        if cause is Cause.SILENT_FOLLOWER or self.budget.has_silent_node:
            if _is_numbered(call):
                pause_s = HEDGE_S / 2 * ATTEMPT_GROWTH**copies if copies else HEDGE_S
                return max(pause_s, self.usual_s)
            pause_s = self.budget.pause_s(copies) if copies else HEDGE_S
            share_s = max((attempts.deadline - since) * DEADLINE_SHARE, PROMPT_S)
            return min(max(pause_s, self.usual_s), share_s)
        if cause is Cause.UNEXPLAINED and not copies and not self._is_spared(call, node, attempts):
            return max(UNEXPLAINED_S, self.usual_s)
        return float("inf")

    def _is_spared(self, call: Call, node: str, attempts: Attempts) -> bool:
        """Return whether a large write is left alone while no fault is visible.

        A request that a proxy has lost looks like one that crawls through a tunnel. So the first
        attempt gets the whole link, and a later one only while a node confirms that it is arriving.
        """
        size = len(call.body or b"")
        if size <= LARGE_BYTES:
            return False
        if not attempts.unanswered:
            return True
        arrival = self.diagnosis.track_upload(node, size)
        return monotonic() < arrival.confirmed_at + VALID_S

    @property
    def usual_s(self) -> float:
        """The time within which a working node is expected to respond."""
        return LATENCY_FACTOR * self._latency_s

    def record_response(self, latency_s: float, copies: int, *, has_helped: bool) -> None:
        """Note the end of an attempt; `has_helped` is True if a repetition has saved it time."""
        self._latency_s = max(latency_s, self._latency_s / 2)
        self.budget.record_read()  # a write earns as much
        if copies:
            self.budget.record_outcome(copies, 0.0 if has_helped else None)

    def record_silence(self, copies: int) -> None:
        """Note an attempt without any response; a node that is only slow reports its timeout."""
        self._latency_s /= 2
        self.budget.refund(copies)


class HedgedWrite:
    """One attempt of a write, with its copies. Until it is overdue, it starts no task."""

    def __init__(
        self, pacing: WritePacing, sender: Sender, call: Call, node: str, attempts: Attempts
    ) -> None:
        self._pacing = pacing
        self._sender = sender
        self._call = call
        self._node = node
        self._attempts = attempts
        self._began = monotonic()
        self._due_at = self._response_due_at()
        self._task: asyncio.Task[object] | None = None
        self._is_given_up = False
        """True if this object has cancelled `_task`, to end the original request."""
        self._repeating: asyncio.Task[None] | None = None
        self._copies: list[asyncio.Task[None]] = []
        self._refusals = 0
        """Number of requests that certainly had no effect."""
        self._winner: HttpResponse | None = None
        """A copy's response that ends the attempt."""
        self._has_helped = False
        self._duplicate: HttpResponse | None = None
        """A copy's receipt for a duplicate, in case that no request gets the first receipt."""

    async def run(self) -> HttpResponse:
        """Return the best response. Raises NotSent, NoResponse, ClientUnusable."""
        task = self._task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        self._pacing.timer.add(self._begin_repeating, self._due_at + HEDGE_S)
        try:
            return await self._send_original()
        except asyncio.CancelledError:
            if not self._is_given_up or task.cancelling() > cancellations + 1:
                raise
            if self._winner is None:
                self._attempts.abandoned += 1
                self._attempts.rounds = 0  # the silence was its backoff
                raise NoResponse(f"no response for {monotonic() - self._due_at:.1f} s") from None
            return self._accept_copy(self._winner)
        except NotSent, NoResponse:
            if response := self._winner or self._duplicate:
                return self._accept_copy(response)
            self._pacing.record_silence(len(self._copies) + self._attempts.abandoned)
            self._attempts.abandoned = 0
            raise
        finally:
            self._pacing.timer.remove(self._begin_repeating)
            if self._is_given_up:
                task.uncancel()
            if self._repeating is not None:
                self._repeating.cancel()
            for copy in self._copies:
                copy.cancel()
            if self._copies and self._refusals <= len(self._copies):
                self._attempts.unanswered = True

    def _response_due_at(self) -> float:
        """Return the time from which the response to a request that is sent now is due."""
        return monotonic() + self._call.wait_s + len(self._call.body or b"") / UPLOAD_BYTES_PER_S

    def _may_be_in_transit(self) -> bool:
        """Return whether a slow link can explain the wait."""
        if self._sender.is_receiving(self._attempts):
            return True
        if len(self._call.body or b"") >= UPLOAD_BYTES_MIN:
            progress = self._sender.progress(self._call, self._node, self._attempts)
            if progress is not None and monotonic() - progress.moved_at < HEDGE_S:
                return True
            # The probes' findings are needed for a copy, and by `overtime.py` at the timeout.
            self._pacing.diagnosis.track_upload(self._node, len(self._call.body or b""))
            self._pacing.diagnosis.poll(self._node)
        if self._attempts.unanswered:
            return False  # the write has had its chance to succeed alone
        return monotonic() - self._began < self._pacing.uploads.needed_s

    async def _send(self, *, reuses_connection: bool) -> HttpResponse:
        uploads = self._pacing.uploads
        size = len(self._call.body or b"")
        sent_at = monotonic()
        uploads.bytes_in_flight += size
        try:
            response = await self._sender.send_http(
                self._call, self._node, self._attempts, reuses_connection=reuses_connection
            )
        finally:
            uploads.bytes_in_flight -= size
        if response.status < 300:
            uploads.record_success(size, monotonic() - sent_at)
        return response

    async def _send_original(self) -> HttpResponse:
        attempts = self._attempts
        abandoned = attempts.abandoned
        # A TCP balancer may have bound the idle connections to the silent node.
        response = await self._send(reuses_connection=not abandoned)
        latency_s = monotonic() - self._due_at
        if self._copies:
            response = await self._compare_with_copies(response)
        has_helped = abandoned > 0 and latency_s < max(PROMPT_S, self._pacing.usual_s)
        if not has_helped:
            latency_s += abandoned * HEDGE_S
        copies = abandoned + len(self._copies)
        self._pacing.record_response(latency_s, copies, has_helped=has_helped)
        attempts.abandoned = 0
        return response

    async def _compare_with_copies(self, original: HttpResponse) -> HttpResponse:
        """Return the original's response, after a wait if a copy may have been applied instead."""
        assert self._repeating is not None
        self._repeating.cancel()
        failure = original.failure()
        if failure is not None:
            self._refusals += isinstance(failure, Refused)
            await asyncio.wait(self._copies, timeout=HEDGE_S)
            return self._winner or self._duplicate or original
        if not _is_duplicate(original):
            return original
        if self._owns_duplicates:
            return self._as_first_receipt(original)
        self._duplicate = original
        await asyncio.wait(self._copies)
        return self._winner or original

    def _accept_copy(self, response: HttpResponse) -> HttpResponse:
        was_only_slow = response is self._winner and not self._has_helped
        latency_s = monotonic() - self._due_at if was_only_slow else 0.0
        self._pacing.record_response(latency_s, len(self._copies), has_helped=self._has_helped)
        return response

    def _begin_repeating(self) -> None:
        work = self._abandon_when_due() if _is_numbered(self._call) else self._copy_when_due()
        self._repeating = asyncio.create_task(work)

    async def _wait_for_turn(self, since: float, copies: int) -> None:
        await self._pacing.wait_for_turn(
            self._call, self._node, since, copies, self._attempts, self._may_be_in_transit
        )

    async def _abandon_when_due(self) -> None:
        await self._wait_for_turn(self._due_at, self._attempts.abandoned)
        now = monotonic()
        needed_s = max((now - self._due_at) / 2, self._pacing.usual_s)
        if self._attempts.remaining_s(now) > needed_s:
            self._give_up_original()
        else:
            self._pacing.budget.refund(1)

    async def _copy_when_due(self) -> None:
        since = self._due_at
        while True:
            await self._wait_for_turn(since, len(self._copies))
            since = self._response_due_at()
            self._copies.append(asyncio.create_task(self._send_copy()))

    async def _send_copy(self) -> None:
        try:
            response = await self._send(reuses_connection=False)
        except NotSent, ClientUnusable:
            self._refusals += 1
            return
        except NoResponse:
            return
        failure = response.failure()
        self._refusals += isinstance(failure, Refused)
        if failure is not None and not self._sender.is_final(response):
            return
        assert self._repeating is not None
        self._repeating.cancel()
        if failure is not None:
            # An original that is only slow is refused about now, which makes the refusal definite.
            await asyncio.sleep(CHECK_S)
            if self._duplicate is None:
                self._win(response, has_helped=True)
        elif not _is_duplicate(response):
            self._win(response, has_helped=True)
        elif self._owns_duplicates:
            self._win(self._as_first_receipt(response), has_helped=False)
        else:
            self._duplicate = response

    @property
    def _owns_duplicates(self) -> bool:
        """True if a duplicate can only be this call's own, whereas any program may reuse a key."""
        return self._call.hedge != "keyed_write"

    def _as_first_receipt(self, duplicate: HttpResponse) -> HttpResponse:
        """Return the receipt that this attempt would have got without its copies."""
        if self._attempts.unanswered:
            return duplicate  # an earlier attempt may have been applied
        receipt = duplicate.parse_body()
        for part in (receipt, *receipt.get("appends", ())):
            part["duplicate"] = False
        headers = {**duplicate.headers, "Content-Type": wire.JSON}
        return replace(duplicate, headers=headers, body=wire.json_body(receipt))

    def _win(self, response: HttpResponse, *, has_helped: bool) -> None:
        if self._winner is None:
            self._winner = response
            self._has_helped = has_helped
            self._give_up_original()

    def _give_up_original(self) -> None:
        assert self._task is not None
        self._is_given_up = True
        self._task.cancel()


def _is_numbered(call: Call) -> bool:
    return ATTEMPT_HEADER in call.headers


def _is_duplicate(response: HttpResponse) -> bool:
    try:
        receipt = response.parse_body()
    except wire.MalformedResponse:
        return False
    return isinstance(receipt, dict) and receipt.get("duplicate") is True
