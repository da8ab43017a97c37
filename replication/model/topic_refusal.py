"""The refusal of a call that needs a partition, but names its topic.

It is apart from `partitions.py`, which commands import: the errors load the storage package.
"""

from __future__ import annotations

from ...common.partitions import partition_name
from ..errors import PartitionRequired


def partition_required(topic: str, count: int, advice: str) -> PartitionRequired:
    """Return the refusal of a call on a topic; `advice` gives the cause and the call to use."""
    names = [partition_name(topic, number) for number in range(count)]
    listed = ", ".join(names) if count <= 3 else f"{names[0]} to {names[-1]}"
    refusal = PartitionRequired(f"{topic} is a topic ({listed}): {advice}", stream=topic)
    refusal.facts["partitions"] = names
    return refusal
