"""The descriptions of streams."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .decoding import Decoder, field_decoder, list_decoder, type_decoder


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """A stream's settings, bounds and size."""

    name: str
    config: Mapping[str, int | str | bool]
    log_start_offset: int
    high_watermark: int
    bytes: int
    """Size on each node's disk."""
    segments: int
    last_timestamp: int | None
    """Timestamp of the newest record, ms since the epoch; None if there never was one."""
    id: str | None = None
    """Id of the stream, unique across names and clusters."""
    partitions: Sequence[str] = ()
    """Names of a topic's partitions, from `NAME@0` on; empty if it has only one."""
    trimmed_until: int | None = None
    """Time from which no trim has removed a record, in ms; 0 if retention made the last removal.

    None if it is unknown, and in a listing.
    """
    tombstones_from: int | None = None
    """Offset from which compaction has removed no expired tombstone.

    None if it is unknown, in a stream without compaction, and in a listing.
    """


# The values in `config` are unchecked: a newer node's settings may be of any type.
stream_info_from = Decoder(StreamInfo, parts={"config": type_decoder(dict)})
streams_from = field_decoder("streams", list_decoder(stream_info_from))
