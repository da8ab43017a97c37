"""The ids of named streams, from a node whose pages have only the ids of their records' streams.

A reader then notices a replacement at the first new record of a partition that it has read before,
or of the first partition.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...common.partitions import is_bare, is_partition_of, public_name, stored_name, topic_of
from ..models.log import LogPage, stream_number
from ..parameters.arguments import checked_patterns


def ids_of_records(page: LogPage, streams: str | Sequence[str]) -> dict[str, str]:
    """Return the ids of the named streams with records in `page`, and of their partitions."""
    names, ids = set(checked_patterns(streams).split(",")), {}
    for partition, stream_id in page._sources:
        if public_name(partition) in names:
            ids[public_name(partition)] = stream_id
        if topic_of(partition) in names:
            ids[stored_name(partition)] = stream_id
    return ids


def earlier_partition(name: str, found: str, pinned: Mapping[str, str]) -> str | None:
    """Return the id of a pinned partition that is older than its topic's first, `name` with the id
    `found`. Such a partition belongs to a predecessor.
    """
    if not is_bare(name):
        return None
    ids = (known for partition, known in pinned.items() if is_partition_of(partition, name))
    return next((known for known in ids if stream_number(known) < stream_number(found)), None)
