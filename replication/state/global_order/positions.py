"""Groups' positions in the one order.

Such a position has the name `@` and its patterns. Its offset is the Raft index up to which all is
done, and its metadata may say how much of the next entry is. To leases, commits and transactions
the order looks like a stream that ends at the applied index, so they have no rules of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final, TypeVar

from ...model.patterns import Patterns, patterns_of
from ...model.types import CommitReceipt, GroupPosition
from ..stream import Stream

P = TypeVar("P", GroupPosition, CommitReceipt)

ORDER_ID: Final = 10**18 - 1
"""The stand-in's number, which no stream reaches. Its identity changes with the cluster's."""


def order_as_stream(name: str, applied_index: int, cluster_id: str | None) -> Stream:
    stream = Stream(ORDER_ID, name, {}, cluster_id)
    stream.next_offset = applied_index
    return stream


def with_lag(position: P, last_index: Callable[[Patterns], int]) -> P:
    """Return the position with the newest entry of its streams as the high watermark.

    The applied index would leave a lag for ever, since every commit is an entry itself.
    """
    done = position.offset or 0
    end = max(done, last_index(patterns_of(position.stream[1:])))
    return replace(position, high_watermark=end, lag=end - done)
