"""Responses about secondary indexes and searches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ..protocol.wire import decode_record_list
from ..record import Record
from .conditions import NoMatchAny
from .decoding import Decoder, convert_response, field_decoder, list_decoder


@dataclass(frozen=True, slots=True)
class IndexInfo:
    """A secondary index, in its state on the responding node."""

    name: str
    kind: str
    """`btree` or `bloom`."""
    on: str
    """`key`, `header:NAME` or `value:/json/pointer`; arrays: `header:NAME[]`, `value:/tags/*`."""
    state: str
    """`building` until the index has caught up once, then `ready`."""
    coverage: float
    """Indexed fraction of the stream, 0 to 1; search results are correct at any coverage."""
    missing_in: Sequence[str] = field(default=(), hash=False)
    """The partitions of a topic that lack this index; searches scan them."""


@dataclass(frozen=True, slots=True)
class SearchPage:
    """One page of a search's results."""

    records: list[Record]
    cursor: str | None
    """The `cursor` argument for the next page, valid at any node; None on the last page."""
    coverage: float
    high_watermark: int
    """First offset that the search did not examine; of a topic, in its first partition."""
    index: int
    """Raft index that the responding node had applied."""
    stream_id: str | None = None
    """The stream's id, for a condition's `stream_id`."""
    stream: str | None = None
    """Name of the stream, topic or partition that this page is from."""
    partitions: list[str] = field(default_factory=list)
    """Names of the topic's partitions, if it has several."""
    _log_start: int = field(default=0, repr=False, compare=False)
    """Offset of the oldest retained record; earlier ones were not searched."""
    _trimmed: dict[str, int] | None = field(default=None, repr=False, compare=False)
    """The log start offsets of the partitions whose removed records the results may lack; None
    unless the node has merged a topic's partitions."""


@dataclass(frozen=True, slots=True)
class QueryResult:
    """The records that matched a query at one moment."""

    records: list[Record]
    high_watermark: int
    """The stream's high watermark at that moment; of a topic, that of its first partition."""
    condition: NoMatchAny
    """The condition, for `only_if`, that no record after those examined matches the query.

    It also fails once the stream has been recreated or restored.
    """


def _matches_from(shapes: Any) -> list[Record]:
    """Return a page's records; those of a topic have their partition and Raft index."""
    records = decode_record_list(shapes)
    if not records or "stream" not in shapes[0]:
        return records
    origins = convert_response(list[_Origin], shapes)
    return [
        msgspec.structs.replace(record, stream=origin.stream, index=origin.index)
        for record, origin in zip(records, origins, strict=True)
    ]


class _Origin(msgspec.Struct, gc=False):
    stream: str
    index: int


index_from = Decoder(IndexInfo)
indexes_from = field_decoder("indexes", list_decoder(index_from))
search_page_from = Decoder(
    SearchPage,
    renamed={"stream_id": "id", "_log_start": "log_start_offset", "_trimmed": "trimmed"},
    parts={"records": _matches_from},
)
