"""The ids of named streams, from a node whose pages have only the ids of their records' streams.

A reader then notices a replacement at the first new record of a partition that it has read before.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...common.partitions import public_name, stored_name, topic_of
from ..models.log import LogPage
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
