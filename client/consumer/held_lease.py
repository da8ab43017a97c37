"""A lease that is renewed for as long as its process lives.

The holder's name is the member's name with a random suffix. So each start has a lease of its own: a
new process recognises the lease of an older one with the same member name, and ends it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Any, NoReturn

from ..api.groups import GroupCalls
from ..errors import CuteError, InvalidRequest, LeaseLost, Throttled, UnknownGroup, UnknownStream
from ..models.groups import Lease
from ..uptime import uptime_s

_log = logging.getLogger(__name__)

TTL_MS = 15_000
"""Lifetime of the lease if the process dies unnoticed by any node, as when its machine fails."""
HOLD_MS = 4_000
"""Time for which a node holds back its response to a lease renewal (a long poll).

If this process dies during that time, the node notices and ends the lease.
"""
TRY_S = 2.0
"""Timeout of a lease renewal in addition to `HOLD_MS`; short enough that retries fit in before the
lease expires.
"""
POLL_S = 0.25
"""Interval of polling for a lease that another member holds, and of retries of a renewal."""
_WATCHED_POLL_S = 0.005
"""Initial polling interval in `HeldLease.wait_for_renewal`; it doubles after each poll."""


def _first_ttl_ms() -> int:
    """Return the TTL with which the lease is first acquired.

    It is shorter than `TTL_MS`, so that a longer remaining time shows that a renewal was applied.
    """
    return TTL_MS * 4 // 5


class HeldLease:
    """One consumer's lease on a group's offset in a stream: acquiring it, and renewing it.

    It owns the holder's name and the local expiry time. That time counts from when the request was
    sent, so `remaining_s` never overestimates the lease.
    """

    def __init__(self, log: GroupCalls, group: str, stream: str, member: str | None) -> None:
        self._log = log
        self._group = group
        self._stream = stream
        self._name = member or secrets.token_hex(4)
        self._holder = f"{self._name}#{secrets.token_hex(4)}"
        self._ends_at = 0.0

    @property
    def remaining_s(self) -> float:
        """Minimum time for which no other member can get the lease, even if this process sleeps."""
        return self._ends_at - uptime_s()

    async def acquire(self) -> Lease:
        """Wait until no other member holds the lease, then acquire it.

        Errors of the `lease` call other than LeaseLost are raised.
        """
        while True:
            asked_at = uptime_s()
            try:
                lease = await self._log.lease(
                    self._group, self._stream, member=self._holder, ttl_ms=_first_ttl_ms()
                )
                self._ends_at = asked_at + _first_ttl_ms() / 1000
                return lease
            except CuteError as failure:
                # If an attempt got no response, the refusal is an OutcomeUnknown's `last_code`.
                if LeaseLost.code not in (failure.code, failure.facts.get("last_code")):
                    raise
                older = str(failure.facts.get("member"))
            if older.rpartition("#")[0] == self._name:
                with suppress(CuteError):  # the next attempt reports a failure
                    # Renewing the older process's lease for 1 ms ends it.
                    await self._log.lease(self._group, self._stream, member=older, ttl_ms=1)
            else:
                while await self._is_taken():
                    await asyncio.sleep(POLL_S)

    async def wait_for_renewal(self, keeping: asyncio.Task[Any]) -> None:
        """Wait, for at most `TRY_S`, until the first lease renewal is in its long poll at the
        leader.

        `keeping` is the task that renews the lease. Until then no node would notice this process's
        death. The lease is polled to detect this, since the renewal's response arrives only after
        `HOLD_MS`.
        """
        pause_s = _WATCHED_POLL_S
        with suppress(CuteError, TimeoutError):  # the lease is valid even if not watched
            async with asyncio.timeout(TRY_S):
                while not keeping.done() and await self._expires_in_ms() <= _first_ttl_ms():
                    await asyncio.sleep(pause_s)
                    pause_s *= 2

    async def _renew(self, hold_ms: int = 0, timeout: float | None = None) -> Lease:
        return await self._log.lease(
            self._group,
            self._stream,
            member=self._holder,
            ttl_ms=TTL_MS,
            hold_ms=hold_ms,
            timeout=timeout,
        )

    async def _is_taken(self) -> bool:
        """Return whether any member holds the lease; a read, so polling adds no Raft entries."""
        try:
            return await self._expires_in_ms() > 0
        except UnknownGroup:
            return False
        except CuteError as failure:
            if not failure.retryable:
                raise
            return True

    async def _expires_in_ms(self) -> int:
        """Return the time left on the lease, whoever holds it, else 0. Raises UnknownGroup."""
        group = await self._log.group(self._group)
        leases = [each.lease for each in group.streams if each.stream == self._stream]
        return max((lease.expires_in_ms for lease in leases if lease is not None), default=0)

    async def keep_renewing(self, lease: Lease) -> NoReturn:
        """Renew the lease forever. Raises LeaseLost, UnknownStream if the stream was replaced, and
        every other refusal that is not retryable.
        """
        while True:
            asked_at = uptime_s()
            try:
                renewed = await self._renew_by_long_poll()
            except CuteError as failure:
                if not failure.retryable:
                    raise
                _log.warning(
                    "lease renewal of group %s on stream %s failed, retrying: %s",
                    self._group,
                    self._stream,
                    failure.detail,
                    extra={"error": failure.detail},
                )
                await asyncio.sleep(POLL_S)
                continue
            if renewed.number != lease.number:
                with suppress(CuteError):
                    await self._log.release_lease(renewed)
                if renewed.stream_id != lease.stream_id:
                    raise UnknownStream(
                        f"stream {self._stream} was replaced: if it was recreated, groups"
                        " start at its first record; if it was restored, it may lack the newest"
                        " records, and groups keep their offsets",
                        code="stream_replaced",
                        facts={"id": renewed.stream_id},
                    )
                raise LeaseLost("another member took the lease or changed the group's offset")
            self._ends_at = asked_at + TTL_MS / 1000

    async def _renew_by_long_poll(self) -> Lease:
        """Renew the lease with a long poll of `HOLD_MS`, during which the node would notice the
        death of this process. If less than half of the TTL is left, renew without the long poll.
        """
        if self.remaining_s < TTL_MS / 2000:
            return await self._renew(timeout=TRY_S)
        try:
            return await self._renew(HOLD_MS, timeout=TRY_S)
        except (InvalidRequest, Throttled):  # an older node, or too many held renewals
            renewed = await self._renew(timeout=TRY_S)
            await asyncio.sleep(HOLD_MS / 1000)
            return renewed
