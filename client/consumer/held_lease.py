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
"""Time for which a node delays its response to a renewal; it notices if the process dies meanwhile.
"""
TRY_S = 2.0
"""Time limit of a renewal beyond `HOLD_MS`; short, so that retries fit before the lease expires."""
POLL_S = 0.25
"""Interval of polling for a lease that another member holds, and of retries of a renewal."""
_WATCHED_POLL_S = 0.005
"""First interval of polling for the first held renewal; it doubles."""


def _first_ttl_ms() -> int:
    """Return the lifetime before the first renewal: shorter, so that a renewal is detectable."""
    return TTL_MS * 4 // 5


class HeldLease:
    """One consumer's lease on a group's offset in a stream: acquiring it, and renewing it.

    It owns the holder's name and the local expiry time. That time counts from when the request was
    sent, so `left_s` never overestimates the lease.
    """

    def __init__(self, log: GroupCalls, group: str, stream: str, member: str | None) -> None:
        self._log = log
        self._group = group
        self._stream = stream
        self._name = member or secrets.token_hex(4)
        self._holder = f"{self._name}#{secrets.token_hex(4)}"
        self._ends_at = 0.0

    @property
    def left_s(self) -> float:
        """Minimum time for which no other member can get the lease, even if this process sleeps."""
        return self._ends_at - uptime_s()

    async def take(self) -> Lease:
        """Wait until the lease is free, and take it. Raises any other failure of `lease`."""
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

    async def until_watched(self, keeping: asyncio.Task[Any]) -> None:
        """Wait, for `TRY_S` at most, until the leader holds the first renewal of `keeping`.

        Until then no node would notice this process's death. This takes a read to detect, since the
        renewal's response arrives only after the hold.
        """
        pause_s = _WATCHED_POLL_S
        with suppress(CuteError, TimeoutError):  # the lease is valid even if not watched
            async with asyncio.timeout(TRY_S):
                while not keeping.done() and await self._expires_in_ms() <= _first_ttl_ms():
                    await asyncio.sleep(pause_s)
                    pause_s *= 2

    async def _renewed(self, hold_ms: int = 0, timeout: float | None = None) -> Lease:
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

    async def keep(self, lease: Lease) -> NoReturn:
        """Renew the lease forever. Raises LeaseLost, UnknownStream if the stream was replaced, and
        every other refusal that is not retryable.
        """
        while True:
            asked_at = uptime_s()
            try:
                renewed = await self._renew_watched()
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

    async def _renew_watched(self) -> Lease:
        """Renew the lease, returning after `HOLD_MS` in which a node watches this process; return
        at once if half of the lease has elapsed.
        """
        if self.left_s < TTL_MS / 2000:
            return await self._renewed(timeout=TRY_S)
        try:
            return await self._renewed(HOLD_MS, timeout=TRY_S)
        except (InvalidRequest, Throttled):  # an older node, or too many held renewals
            renewed = await self._renewed(timeout=TRY_S)
            await asyncio.sleep(HOLD_MS / 1000)
            return renewed
