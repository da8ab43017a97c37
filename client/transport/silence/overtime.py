"""The extension of an attempt's timeout while its request or response is on its way.

A download shows its progress. An upload may not: a tunnel or a local proxy acknowledges megabytes
at once, and only Linux reports acknowledgments. So probes ask the node whether the upload is
arriving. It gets time by its size unless they find it missing, or a load balancer may have passed
it to a node that has failed. If they cannot confirm it, the call keeps time for another attempt.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final

import msgspec

from ....common.uploads import RECENT_S
from ..calls.retry import Attempts
from ..links.progress import STALL_S, Download, Progress, Upload
from .diagnosis import RESPONSE_S, VALID_S, Cause, Diagnosis

SLOW_LINK_BYTES_PER_S: Final = 32 * 1024
"""Rate that is assumed for an upload without visible progress."""
RESENT_BYTES_PER_S: Final = 4 * 1024
"""The same for a patient call, once an attempt has had no response."""
LARGE_BYTES: Final = 256 * 1024
"""Size above which an upload may still be on its way over a slow link when a copy is due."""
MISSING_MAX: Final = 1
"""Number of a call's attempts that may end as missing. A slow upload seems missing too if a proxy
buffers all of it, and passes on the node's header `Server`.
"""
CHECK_S: Final = 1.0
"""Interval at which an attempt in overtime is checked."""
UNDIAGNOSED_S: Final = 0.125
"""The same while it depends on the probes."""
RETRIES_S: Final = 30.0
"""Time that a patient call keeps for retries, however long its first transfer takes."""
TRICKLE_BYTES: Final = 16 * 1024
TRICKLE_S: Final = 30.0
"""Time in which a patient call must get `TRICKLE_BYTES`, since no deadline ends its download."""
BRIEF_S: Final = 10.0
"""Timeout below which an attempt is meant to be brief, even in a patient client."""
_SLACK_S: Final = 0.002
"""Time by which a timer may fire early."""


class OvertimeRules(msgspec.Struct):
    """The facts that all attempts of one client share."""

    diagnosis: Diagnosis
    may_be_balancer: Callable[[str], bool]
    is_patient: bool = False
    """True to treat all calls as `Attempts.is_patient` does, except brief ones."""
    has_copy: Callable[[Attempts], bool] = lambda _: False
    """A function that returns whether a call has several requests in flight."""


class Overtime(msgspec.Struct):
    """The extra time of one attempt. Its connection asks for it when the timeout has passed."""

    rules: OvertimeRules
    node: str
    attempts: Attempts
    timeout_s: float
    began: float = inf
    """Time at which the regular timeout passed."""
    moved_at: float = -inf
    confirmed_at: float = -inf
    """Time at which a node last reported that the upload is arriving."""
    is_probed: bool = False
    """True once a probe for the upload has had a response, or the time for one."""
    counted_bytes: int = 0
    counted_at: float = -inf
    """Time at which the download last advanced by `TRICKLE_BYTES`, to `counted_bytes`."""

    def extra_s(self, progress: Progress | None) -> float:
        """Return the time after which to ask again, or 0 to end the attempt."""
        if progress is None:
            return 0.0
        now, attempts = monotonic(), self.attempts
        self.began = min(self.began, now)
        self.moved_at = max(self.moved_at, progress.moved_at)
        attempts.is_patient |= self.rules.is_patient and self.timeout_s >= BRIEF_S
        if attempts.is_patient and self._is_trickle(progress, now):
            if now >= attempts.deadline:
                attempts.slow_transfer = progress
            return 0.0
        # A pause for most of a short timeout is no sign of a slow link.
        stall_s = STALL_S if attempts.is_patient else min(STALL_S, self.timeout_s / 2)
        until = self.moved_at + stall_s
        is_alive = is_moving = now < until
        if not is_moving and isinstance(progress, Upload):
            if self._is_missing(progress) and attempts.missing_uploads < MISSING_MAX:
                attempts.missing_uploads += 1
                return 0.0
            cause = self.rules.diagnosis.poll(self.node)
            is_alive = cause is not None
            until = self._upload_due_at(progress, cause)
        if until - now < _SLACK_S:
            return 0.0
        if attempts.is_patient and is_alive:
            if not attempts.unanswered:
                attempts.deadline = max(attempts.deadline, now + RETRIES_S)
        elif attempts.deadline - now < _SLACK_S:
            if is_alive or not self._has_stalled(progress, now):
                attempts.slow_transfer = progress
            return 0.0
        else:
            until = min(until, attempts.deadline)
        return min(until - now, CHECK_S if is_moving or self._has_moved_late else UNDIAGNOSED_S)

    @property
    def _has_moved_late(self) -> bool:
        """True if bytes have moved after the regular timeout, which proves a slow link."""
        return self.moved_at > self.began

    def _is_missing(self, upload: Upload) -> bool:
        """Return whether a proxy seems to have lost the upload, and note the nodes' reports."""
        arrival = self.rules.diagnosis.track_upload(self.node, upload.first_bytes)
        self.confirmed_at = arrival.confirmed_at
        self.is_probed = arrival.is_probed or monotonic() >= self.began + RESPONSE_S
        self.moved_at = max(self.moved_at, arrival.confirmed_at - RECENT_S)
        return arrival.is_missing and not (upload.is_on_the_wire or self._has_moved_late)

    def _is_trickle(self, progress: Progress, now: float) -> bool:
        if not isinstance(progress, Download):
            return False
        if abs(progress.arrived_bytes - self.counted_bytes) >= TRICKLE_BYTES:  # 0 in a new frame
            self.counted_bytes = progress.arrived_bytes
            self.counted_at = now
        sent_at = self.began - self.timeout_s
        return now - max(sent_at, self.counted_at) >= TRICKLE_S

    def _has_stalled(self, progress: Progress, now: float) -> bool:
        """Return whether the transfer has stopped part way, and a probe has had time since then."""
        is_partial = progress.arrived_bytes not in (None, progress.total_bytes)
        return is_partial and now - max(self.began, self.moved_at) >= STALL_S

    def _upload_due_at(self, upload: Upload, cause: Cause | None) -> float:
        """Return the time by which an upload without visible progress should have its response."""
        has_fault = cause in (Cause.SILENT_FOLLOWER, Cause.SLOW_CLUSTER)
        if has_fault and self.rules.may_be_balancer(self.node):
            return self.confirmed_at + VALID_S
        is_resent = self.attempts.is_patient and self.attempts.unanswered
        bytes_per_s = RESENT_BYTES_PER_S if is_resent else SLOW_LINK_BYTES_PER_S
        upload_s = upload.total_bytes / bytes_per_s
        due_at = max(self.began, self.moved_at) + upload_s
        if self._shares_link_with_copy(upload):
            # The copy serves as the resend. It halves the rate, so the attempt gets twice its time.
            return due_at + self.timeout_s + upload_s
        if self.attempts.is_patient or self._has_moved_late or upload.is_on_the_wire:
            return due_at
        can_resend = self.attempts.deadline - self.began >= _SLACK_S
        if not (self.is_probed and can_resend):
            return due_at
        resend_at = max(self.attempts.deadline - self.timeout_s, self.confirmed_at + VALID_S)
        return min(due_at, resend_at)

    def _shares_link_with_copy(self, upload: Upload) -> bool:
        """Return whether this is a large upload that was resent, and then copied."""
        is_large_resend = upload.first_bytes > LARGE_BYTES and self.attempts.unanswered
        return is_large_resend and self.rules.has_copy(self.attempts)
