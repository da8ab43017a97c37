"""The ids of the streams that a reader of the global order names exactly.

Nodes select streams by name, and would continue with the records of a restored or recreated
stream. So a reader keeps the id with which it first saw each name, and ends when that changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..errors import UnknownStream
from ..models.log import LogPage, stream_number
from ..older_nodes.stream_ids import earlier_partition, ids_of_records


def pinned_after(
    page: LogPage, streams: str | Sequence[str], pinned: Mapping[str, str]
) -> Mapping[str, str]:
    """Return the ids that a reader of `streams` has pinned once it has `page`.

    Raises UnknownStream if a name has another id now.
    """
    ids = ids_of_records(page, streams) if page._ids is None else page._ids  # older nodes
    if ids.items() <= pinned.items():
        return pinned
    for name, found in ids.items():
        known = pinned.get(name) or earlier_partition(name, found, pinned)  # older nodes
        if known is not None and not _is_same_stream(known, found, page):
            raise UnknownStream(
                f"stream {name} was replaced: it was deleted, and then restored or created again",
                code="stream_replaced",
                facts={"stream": name, "stream_id": known, "id": found},
            )
    return {**pinned, **ids}


def _is_same_stream(pinned: str, found: str, page: LogPage) -> bool:
    if page._shared_index is None:
        return pinned == found
    return stream_number(pinned) == stream_number(found)  # a restored cluster took the cursor
