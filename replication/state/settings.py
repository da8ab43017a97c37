"""The stream settings that decide which records are kept. Pure functions, the same on all nodes.

`cleanup.policy`: `delete` removes whole segments by age, size and record count; `compact` keeps the
newest record of each key; `compact,delete` does both. An `immutable` stream is never trimmed,
compacted or deleted, and neither that flag nor the related settings can be changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ...common.partitioners import PARTITIONERS, Partitioner
from ...storage.batches.batch import BODY_BYTES_MAX
from ..levels import SMALL_COMPACTIONS
from ..model.partitions import COPY_RECIPE
from ..model.types import StreamConfig
from .key_marks import FITTING_KEYS, KEY_STAGE, KeyStage, key_stage, routed_by

IMMUTABLE: Final = "immutable"
POLICY: Final = "cleanup.policy"
DELETE_IDLE: Final = "delete.idle.ms"
PARTITIONER: Final = "partitioner"
UNSET_PARTITIONER: Final = "unset"
FREE_KEYS: Final = "none"
"""The `partitioner` of a topic whose programs use one key in several partitions on purpose."""
RETENTION: Final = ("retention.ms", "retention.bytes", "retention.records")
KEPT: Final = (
    IMMUTABLE,
    POLICY,
    *RETENTION,
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "delete.retention.ms",
)
"""Settings that cannot be changed on an immutable stream."""
APPEND_BYTES: Final = 4 << 20
"""Size limit of an append's or a transaction's body, until a stream allows larger records."""
_FRAMING_BYTES: Final = 64 << 10
SEGMENT_MS: Final = "segment.ms"
COMPACTED_SEGMENT_MS: Final = 7 * 24 * 3600 * 1000
"""Default of `segment.ms` in a compacted stream, from feature level 10 on."""


LATER_SETTINGS: Final[Mapping[str, int | str | bool]] = {
    DELETE_IDLE: -1,
    PARTITIONER: UNSET_PARTITIONER,
}
"""The settings that the first release lacked, with their defaults. Every new one belongs here.

A stream is created and described without these defaults. Apply compares the settings of a repeated
creation with the stored ones, which may be older than the setting.
"""


def without_later_defaults(config: StreamConfig) -> dict[str, int | str | bool]:
    """Return `config` without the `LATER_SETTINGS` that have their default value."""
    kept = dict(config)
    for name, default in LATER_SETTINGS.items():
        if kept.get(name) == default:
            del kept[name]
    return kept


def partitioner_of(config: StreamConfig) -> Partitioner | None:
    """Return the hash that the setting `partitioner` names, if it names one."""
    value = config.get(PARTITIONER)
    return next((name for name in PARTITIONERS if name == value), None)


def has_free_keys(config: StreamConfig) -> bool:
    """Return whether a key belongs to no partition, so that each partition's keys are its own."""
    return config.get(PARTITIONER) == FREE_KEYS


def has_routed(config: StreamConfig) -> bool:
    """Return whether a topic has routed a key, so that not only Kafka's clients write to it."""
    return routed_by(config) is not None


def has_checked_keys(config: StreamConfig, partitions: int) -> bool:
    """Return whether every record of a topic is in its key's partition, and will be."""
    return key_stage(config, partitions) is KeyStage.CHECKED


def keeps_tombstones(config: StreamConfig, partitions: int) -> bool:
    """Return whether a deleted value could return if one of a topic's tombstones expired."""
    is_safe = key_stage(config, partitions) in (KeyStage.SETTLED, KeyStage.CHECKED)
    return partitions > 1 and has_routed(config) and not has_free_keys(config) and not is_safe


def altered(config: StreamConfig, changes: StreamConfig) -> dict[str, int | str | bool]:
    """Return `config` with `changes`, and without the marks that these make void."""
    result = {**config, **changes}
    if KEY_STAGE not in changes and result.get(PARTITIONER) != config.get(PARTITIONER):
        result.pop(KEY_STAGE, None)
    if not has_compact_policy(result):
        result.pop(KEY_STAGE, None)
        result.pop(FITTING_KEYS, None)
    return result


def has_compact_policy(config: StreamConfig) -> bool:
    return "compact" in _policies(config)


def has_delete_policy(config: StreamConfig) -> bool:
    return "delete" in _policies(config)


def compacted_segment_ms(config: StreamConfig) -> int:
    """Return a compacted stream's `segment.ms`; if that is -1, the default or a shorter retention.

    The default is not stored, so that it follows changes of the other settings.
    """
    own, retention_ms = config.get(SEGMENT_MS), config.get("retention.ms")
    if isinstance(own, int) and own >= 0:
        return own
    if has_delete_policy(config) and isinstance(retention_ms, int) and retention_ms >= 0:
        return min(retention_ms, COMPACTED_SEGMENT_MS)
    return COMPACTED_SEGMENT_MS


def with_segment_default(
    config: StreamConfig, feature_level: int = SMALL_COMPACTIONS
) -> StreamConfig:
    """Return `config` with `COMPACTED_SEGMENT_MS` in place of -1, if that default applies."""
    applies = feature_level >= SMALL_COMPACTIONS and has_compact_policy(config)
    if applies and compacted_segment_ms(config) == COMPACTED_SEGMENT_MS:
        return {**config, SEGMENT_MS: COMPACTED_SEGMENT_MS}
    return config


def is_immutable(config: StreamConfig) -> bool:
    return config.get(IMMUTABLE) is True


def required_append_bytes(config: StreamConfig) -> int:
    """Return the maximum append size in bytes that a stream with these settings requires."""
    record_bytes = config.get("max.message.bytes")
    if not isinstance(record_bytes, int) or record_bytes <= APPEND_BYTES:
        return APPEND_BYTES
    return min(record_bytes + _FRAMING_BYTES, BODY_BYTES_MAX)


def _policies(config: StreamConfig) -> list[str]:
    return str(config.get(POLICY, "delete")).split(",")


def forbidden_change(config: StreamConfig, changes: StreamConfig) -> str | None:
    """Return a setting in `changes` that an immutable stream may not change, if any."""
    if not is_immutable(config):
        return None
    changed = (name for name in KEPT if name in changes and changes[name] != config.get(name))
    return next(changed, None)


def conflicting_setting(config: StreamConfig) -> tuple[str, str] | None:
    """Return a setting that conflicts with another one, and the reason."""
    if not is_immutable(config):
        return None
    if has_compact_policy(config):
        return POLICY, "an immutable stream cannot be compacted"
    if config.get(DELETE_IDLE, -1) != -1:
        return DELETE_IDLE, "an immutable stream cannot be deleted"
    for name in RETENTION:
        value = config.get(name, -1)
        if isinstance(value, int) and value >= 0:
            return name, "an immutable stream cannot have a retention limit"
    return None


def why_not_more_partitions(name: str) -> str:
    """Return the reason why a compacted stream with records gets no partitions, with a way out."""
    return (
        f"stream {name} has records, so it cannot be compacted and get more partitions: keys would"
        " move, and their old values would outlast updates and tombstones. Copy it instead, with"
        f" its settings and in commit order: see {COPY_RECIPE}"
    )


def dirty_ratio(config: Mapping[str, int | str | bool]) -> float:
    """Return `min.cleanable.dirty.ratio`. It is a float, so only the leader uses it, not apply."""
    try:
        return float(config.get("min.cleanable.dirty.ratio", "0.5"))
    except ValueError:
        return 0.5
