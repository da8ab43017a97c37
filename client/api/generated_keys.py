"""The distinction between the transaction keys that the client generates and those of callers."""

from __future__ import annotations


class GeneratedKey(str):
    """An idempotency key that is repeated only by retries, never by a rebuild.

    Its transaction gets the original receipt even if its work has since been undone. The type marks
    such a key, because a caller's key can have any form.
    """

    __slots__ = ()
