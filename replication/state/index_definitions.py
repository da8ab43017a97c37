"""Definitions of secondary indexes, part of the replicated state.

Index contents are not replicated: each node builds its own
(`replication/streams/indexes/indexer.py`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, UnsetType

from ...storage.numbers import Number
from ..errors import InvalidRequest
from ..model.limits import LIMITS

BTREE: Final = "btree"
BLOOM: Final = "bloom"
INDEXES_MAX: Final = LIMITS["indexes"].most
"""Maximum number of secondary indexes per stream."""


@dataclass(frozen=True, slots=True)
class IndexDefinition:
    id: Number
    """A unique id, reassigned whenever the definition changes and never reused."""
    kind: str
    on: str
    """Specification of the indexed value, parsed by `storage.indexes.values.parse_source`.

    An index with an invalid specification has no entries.
    """


def refusal_to_replace(
    stream: str, name: str, known: IndexDefinition | None, on: str
) -> InvalidRequest | None:
    """Return a refusal if the existing index `known` indexes a value other than `on`.

    Append conditions may rely on that index, so it is replaced only on request.
    """
    if known is None or known.on == on:
        return None
    detail = (
        f"index {name} of {stream} is on {known.on}, not {on}: choose another name, or ask to"
        " replace it"
    )
    return InvalidRequest(detail, field="on")


@dataclass(frozen=True, slots=True)
class IndexInfo:
    """The state of a secondary index on one node."""

    name: str
    kind: str
    """`btree` or `bloom`."""
    on: str
    """`key`, `header:NAME`, `value:/json/pointer`; of arrays `header:NAME[]`, `value:/tags/*`."""
    state: str
    """`building` until it has caught up once, then `ready`."""
    coverage: float
    """Share of the stream's records that a search finds through it, without a scan; 0 to 1."""
    records: int
    """Entries of a btree index, values in the filters of a bloom index, since the node started."""
    lag: int
    """Records that it does not cover yet."""
    missing_in: list[str] | UnsetType = UNSET
    """The partitions of a topic that lack the index, and are scanned; absent if none does."""
