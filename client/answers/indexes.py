"""Secondary indexes and search results as a node answers them."""

from __future__ import annotations

from dataclasses import dataclass

from ..protocol.wire import record_from
from ..record import Record
from .decoding import Decoder, field_of, list_of


@dataclass(frozen=True, slots=True)
class IndexInfo:
    """An index as the node that answered has it."""

    name: str
    kind: str
    """`btree` or `bloom`."""
    on: str
    """`key`, `header:NAME` or `value:/json/pointer`."""
    state: str
    """`building`, `ready`."""
    coverage: float
    """Share of the stream that it covers, 0 to 1; searches are right whatever it is."""


@dataclass(frozen=True, slots=True)
class SearchPage:
    """Some of what a search finds."""

    records: list[Record]
    cursor: str | None
    """Where to go on, at any node; None: there is nothing more."""
    coverage: float
    high_watermark: int
    """Records from here on were not looked at."""
    index: int


index_from = Decoder(IndexInfo)
indexes_from = field_of("indexes", list_of(index_from))
search_page_from = Decoder(SearchPage, parts={"records": list_of(record_from)})
