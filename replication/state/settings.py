"""The stream settings that decide which records are kept. Pure functions, the same on all nodes.

`cleanup.policy`: `delete` removes whole segments by age, size and record count; `compact` keeps the
newest record of each key; `compact,delete` does both. An `immutable` stream is never trimmed,
compacted or deleted, and neither that flag nor the related settings can be changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from ...storage.batches.batch import BODY_BYTES_MAX
from .. import levels
from ..model.types import StreamConfig

IMMUTABLE: Final = "immutable"
POLICY: Final = "cleanup.policy"
DELETE_IDLE: Final = "delete.idle.ms"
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


class LaterSetting(NamedTuple):
    """A stream setting that nodes below the feature level `level` do not know."""

    level: int
    default: int | str | bool


LATER_SETTINGS: Final[Mapping[str, LaterSetting]] = {
    DELETE_IDLE: LaterSetting(levels.IDLE_DELETION, default=-1),
}
"""Every new setting belongs here. A stream is created and described without their defaults, so its
settings remain valid for an older node.
"""


def without_later_defaults(config: StreamConfig) -> dict[str, int | str | bool]:
    """Return `config` without the `LATER_SETTINGS` that have their default value."""
    kept = dict(config)
    for name, setting in LATER_SETTINGS.items():
        if kept.get(name) == setting.default:
            del kept[name]
    return kept


def has_compact_policy(config: StreamConfig) -> bool:
    return "compact" in _policies(config)


def has_delete_policy(config: StreamConfig) -> bool:
    return "delete" in _policies(config)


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


def dirty_ratio(config: Mapping[str, int | str | bool]) -> float:
    """Return `min.cleanable.dirty.ratio`. It is a float, so only the leader uses it, not apply."""
    try:
        return float(config.get("min.cleanable.dirty.ratio", "0.5"))
    except ValueError:
        return 0.5
