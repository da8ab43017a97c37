"""The limits of transactions, which nodes enforce and clients rely on."""

from __future__ import annotations

from typing import Final

WINDOW_MS: Final = 24 * 3600 * 1000
"""Time for which the cluster keeps a transaction's idempotency key."""
COMMITS_MAX: Final = 1_000
"""Maximum number of commits in a transaction: one for each partition of the largest topic."""
OLDER_COMMITS_MAX: Final = 100
"""The same below feature level 11."""
