"""The descriptions of streams."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NoReturn

from ...common.partitions import stored_name
from ..partitions import partition_required
from .decoding import Decoder, field_decoder, list_decoder, type_decoder


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """A stream's settings, bounds and size.

    The description by a topic's name has the totals of its partitions, and no offsets: reading
    `log_start_offset`, `high_watermark` or `tombstones_from` raises PartitionRequired, and
    `dataclasses.asdict` omits them. Describe a partition for those, such as `orders@0`.
    """

    name: str
    """The name that means the same in other calls: `orders@0` for a topic's first partition."""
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
    """Names of a topic's partitions, from `NAME@0` on; empty if it has only one.

    Of the partitions' own descriptions, only the first has them, and only in a listing.
    """
    trimmed_until: int | None = None
    """Time from which no trim has removed a record, in ms; 0 if retention made the last removal.

    None if it is unknown, and in a listing.
    """
    tombstones_from: int | None = None
    """Offset from which compaction has removed no expired tombstone.

    None if it is unknown, in a stream without compaction, and in a listing.
    """
    records: int = -1
    """Number of retained offsets, including those whose records compaction has removed."""

    def __post_init__(self) -> None:
        if self.records < 0:
            object.__setattr__(self, "records", self.high_watermark - self.log_start_offset)


def _refused_offset(field: str) -> property:
    def refuse(topic: StreamInfo) -> NoReturn:
        reason = f"its description has `records`, but no {field}. Describe one of them"
        raise partition_required(topic.name, len(topic.partitions), reason)

    return property(refuse)


@dataclass(frozen=True, slots=True)
class TopicInfo(StreamInfo):
    """The description by a topic's name. The offsets are no fields here, and cannot be read."""

    log_start_offset: ClassVar[Any] = _refused_offset("log_start_offset")  # type: ignore[misc]
    high_watermark: ClassVar[Any] = _refused_offset("high_watermark")  # type: ignore[misc]
    tombstones_from: ClassVar[Any] = _refused_offset("tombstones_from")  # type: ignore[misc]


def as_stored(partition: StreamInfo) -> StreamInfo:
    """Return a partition's description under the name that stored data has for it."""
    name = stored_name(partition.name)
    return partition if name == partition.name else replace(partition, name=name)


# The values in `config` are unchecked: a newer node's settings may be of any type.
_partition_from = Decoder(StreamInfo, parts={"config": type_decoder(dict)})
_topic_from = Decoder(TopicInfo, parts={"config": type_decoder(dict)})
streams_from = field_decoder("streams", list_decoder(_partition_from))


def stream_info_from(shape: Any) -> StreamInfo:
    is_topic = isinstance(shape, dict) and "records" in shape and "high_watermark" not in shape
    return _topic_from(shape) if is_topic else _partition_from(shape)
