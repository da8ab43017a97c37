"""Responses about secondary indexes and searches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from ..protocol.wire import decode_record_list
from ..record import Record
from .conditions import NoMatchAny
from .decoding import Decoder, field_decoder, list_decoder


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
    """First offset that the search did not examine."""
    index: int
    """Raft index that the responding node had applied."""
    stream_id: str | None = None
    """The stream's id, for a condition's `stream_id`."""
    stream: str | None = None
    """Name of the stream or partition that this page is from."""
    partitions: list[str] = field(default_factory=list)
    """Names of the topic's partitions, if it has several."""
    _log_start: int = field(default=0, repr=False, compare=False)
    """Offset of the oldest retained record; earlier ones were not searched."""


@dataclass(frozen=True, slots=True)
class QueryResult:
    """The records that matched a query at one moment."""

    records: list[Record]
    high_watermark: int
    """The stream's high watermark at that moment; of a topic, that of its first partition."""
    condition: NoMatchAny
    """The condition, for `only_if`, that no record after those examined matches the query.

    It also fails once the stream has been recreated or restored. That of a query by a topic's
    name raises PartitionRequired, unless no record matched its items.
    """


index_from = Decoder(IndexInfo)
indexes_from = field_decoder("indexes", list_decoder(index_from))
search_page_from = Decoder(
    SearchPage,
    renamed={"stream_id": "id", "_log_start": "log_start_offset"},
    parts={"records": decode_record_list},
)
