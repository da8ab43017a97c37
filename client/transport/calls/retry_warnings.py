"""Warnings about calls that are retried for a cause that rarely passes by itself."""

from __future__ import annotations

import os
from collections.abc import Collection
from time import monotonic

from ....common.defaults import NEEDS_LEADER
from ...errors import CuteError, NotReady
from ...host.loggers import get_logger
from ..links.trust import UNVERIFIED, join_reasons
from .retry import Attempts, Retries

_log = get_logger(__name__)

LEVEL_ROUNDS = 4
"""Rounds after which a refusal for a low feature level or a missing first leader is logged: a new
cluster has both sooner.
"""
LEVEL_WARNING_S = 30.0
CERTIFICATE_WARNING_S = 30.0
"""Shortest time between two warnings about certificates that cannot be verified."""
SHORT_WAIT_S = 5.0
"""Time left of a call below which its error comes soon enough without that warning."""


class RetryWarnings:
    """One client's warnings, each limited in rate."""

    def __init__(self, *, has_ca: bool) -> None:
        self._has_ca = has_ca
        self._level_warned_at = float("-inf")
        self._certificate_warned_at = float("-inf")

    def log_cause(self, retries: Retries) -> None:
        """Log the warnings that are due after a round in which all nodes have failed."""
        self._warn_of_level(retries.refusal, retries.attempts)
        self._warn_of_certificates(
            retries.refusal, retries.errors_by_node.values(), retries.attempts
        )

    def _warn_of_level(self, refusal: CuteError | None, attempts: Attempts) -> None:
        """Log why a call is retried if the cause is the feature level or a missing first leader."""
        is_due = monotonic() >= self._level_warned_at + LEVEL_WARNING_S
        if not (is_due and isinstance(refusal, NotReady) and attempts.rounds >= LEVEL_ROUNDS):
            return
        if refusal.facts.get("reason") in ("feature_level", NEEDS_LEADER):
            self._level_warned_at = monotonic()
            left_s = attempts.remaining_s(monotonic())
            _log.warning("retrying for up to %.0f s: %s", left_s, refusal.detail)

    def _warn_of_certificates(
        self, refusal: CuteError | None, reasons: Collection[str], attempts: Attempts
    ) -> None:
        """Log why a call is retried if no node has responded, and a certificate is a cause.

        The call does not fail yet, because the certificate or the CA file may be replaced in time.
        """
        now = monotonic()
        is_due = refusal is None and now >= self._certificate_warned_at + CERTIFICATE_WARNING_S
        left_s = attempts.remaining_s(now)
        if is_due and left_s > SHORT_WAIT_S and any(UNVERIFIED in each for each in reasons):
            self._certificate_warned_at = now
            # Commands always use the variable, so they never log the advice for Python.
            is_ca_ignored = not self._has_ca and os.environ.get("CUTE_CA")
            text = join_reasons(reasons) if is_ca_ignored else "; ".join(reasons)
            _log.warning("retrying for up to %.0f s: %s", left_s, text)
