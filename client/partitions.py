"""The refusal of a call that needs one partition of a topic."""

from __future__ import annotations

from ..common.partitions import partition_names
from .errors import PartitionRequired

OFFSET_REASON = "an offset belongs to one of them"


def partition_required(
    topic: str, count: int, reason: str = "this call needs one of them"
) -> PartitionRequired:
    """Return the refusal of a call that cannot cover the `count` partitions of `topic`."""
    names = partition_names(topic, count)
    listed = f"{names[0]} {'and' if count == 2 else 'to'} {names[-1]}"
    return PartitionRequired(
        f"{topic} is a topic with {count} partitions, and {reason}: use {listed}",
        facts={"stream": topic, "partitions": names},
    )


def refuse_offsets(refusal: PartitionRequired, *offsets: object) -> None:
    """Raise PartitionRequired if a read of the refused topic was given an offset or a stream id."""
    if any(each is not None for each in offsets):
        reason = f"{OFFSET_REASON}, as does a stream id. Omit it to cover all, or name one"
        raise partition_required(refusal.stream, len(refusal.partitions), reason) from None
