"""The state of a producer's newest transaction, which both its row and its fence record."""

from __future__ import annotations

from enum import IntEnum


class TransactionState(IntEnum):
    """The state of a producer's newest transaction."""

    NONE = 0
    OPEN = 1
    COMMITTED = 2
    ABORTED = 3
