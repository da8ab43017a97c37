"""The time in which a transaction can be retried, which nodes enforce and workers rely on."""

from __future__ import annotations

from typing import Final

WINDOW_MS: Final = 24 * 3600 * 1000
"""Time for which the cluster keeps a transaction's idempotency key."""
