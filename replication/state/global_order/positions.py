"""Groups' positions in the global order.

Such a position is named `@` followed by its patterns. Its offset is the Raft index up to which
everything is processed, and its metadata may record progress within the next entry. Leases, commits
and transactions see the order as a stream that ends at the applied index, so they need no special
cases.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from ....common.partitions import order_patterns
from ...model.patterns import Patterns, compile_patterns
from ...model.types import CommitReceipt, GroupPosition
from ..stream import Stream

ORDER_ID: Final = 10**18 - 1
"""Id of the pseudo-stream that stands for the global order; above any real stream's id."""


def order_as_stream(name: str, applied_index: int, cluster_id: str | None) -> Stream:
    stream = Stream(ORDER_ID, name, {}, cluster_id)
    stream.next_offset = applied_index
    return stream


def with_lag[P: (GroupPosition, CommitReceipt)](
    position: P, last_index: Callable[[Patterns], int]
) -> P:
    """Return a global order position with its high watermark and lag filled in.

    The high watermark is the Raft index of the newest append to the matching streams.

    With the applied index the lag would never reach 0, since every commit is itself an entry.
    """
    done = position.offset or 0
    end = max(done, last_index(compile_patterns(order_patterns(position.stream))))
    return replace(position, high_watermark=end, lag=end - done)
