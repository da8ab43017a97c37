"""The outline that a restore sends first: a saved stream's settings, offsets and indexes."""

from __future__ import annotations

from cute_logger.common.log_lines import LOG_STREAM_CONFIG
from cute_logger.node.stream_settings import with_defaults
from cute_logger.replication.model.restores import PartitionOutline, SavedIndex, StreamOutline
from cute_logger.replication.model.types import StreamConfig
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.added_partitions import Addition
from cute_logger.replication.state.stream import Stream

from .catalog import digest
from .stream_source import SavedPartition, SavedStream


def outline_of(saved: SavedStream, config: StreamConfig) -> StreamOutline:
    """Return the outline of a stream that is restored with the settings `config`."""
    partitions, addition = saved.partitions, saved.addition
    extents = [(each.stream.identity, each.start, each.end) for each in partitions]
    return StreamOutline(
        digest(f"{saved.label} {extents}".encode()),
        dict(config),
        [_partition_outline(each, addition) for each in partitions],
        _first_settings(saved.stream, config),
        None if addition is None else partitions[0].age_ms(addition.log_time),
    )


def _partition_outline(saved: SavedPartition, addition: Addition | None) -> PartitionOutline:
    stream = saved.stream
    forgotten_until = stream.keys.forgotten_until
    return PartitionOutline(
        saved.start,
        saved.end,
        [SavedIndex(name, each.kind, each.on) for name, each in stream.indexes.items()],
        saved.tombstones_from,
        saved.trimmed_until,
        saved.age_ms(forgotten_until) if forgotten_until else None,
        None if addition is None else addition.ends.get(stream.name),
    )


def _first_settings(saved: Stream, config: StreamConfig) -> dict[str, int | str | bool] | None:
    """Return the values that `create_stream` has to accept besides those of `config`, if any."""
    last, restored = with_defaults(saved.config), with_defaults(config)
    first = with_defaults(saved.first_config or saved.config)
    if first != with_defaults(LOG_STREAM_CONFIG):  # by those, nodes recognize a stream of logs
        # A limit that the restore lifts may be back at its first value; its last one then fits in.
        first |= {key: last[key] for key in restored if first[key] == restored[key]}
    # Only an admin's request may name this setting, so no program depends on its first value.
    first[policy.IMMUTABLE] = policy.is_immutable(first) and policy.is_immutable(config)
    return None if first == restored else first
