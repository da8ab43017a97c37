"""The settings of a stream: names, defaults, ranges.

Settings use Kafka's names where Kafka has the concept. An unimplemented setting is known, but only
its default is accepted: a stream never claims behaviour that it lacks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from ..common.partitioners import PARTITIONERS
from ..common.units import GiB, KiB, MiB
from ..replication.model.types import StreamConfig
from ..replication.state.key_marks import without_marks
from ..replication.state.settings import (
    DELETE_IDLE,
    FREE_KEYS,
    LATER_SETTINGS,
    PARTITIONER,
    UNSET_PARTITIONER,
    conflicting_setting,
    without_later_defaults,
)
from ..storage.batches.batch import BATCH_BYTES_MAX
from ..storage.batches.codec import CODEC_NONE, CODECS
from .setting_values import Choice, Number, duration, size
from .suggestions import unknown_name_message

Given: TypeAlias = int | float | str | bool
"""A setting's value as decoded from a request's body."""

KAFKA_CODECS: Final[Mapping[str, str]] = {"gzip": "zstd", "snappy": "lz4", "uncompressed": "none"}
"""Kafka-only values of `compression.type`, each mapped to the closest native codec."""
_NATIVE_CODECS: Final[Mapping[object, int]] = {
    name: CODECS[KAFKA_CODECS.get(name, name)] for name in (*CODECS, *KAFKA_CODECS)
}
RECORDS_MAX: Final = 10_000
"""Limit on the records in one append."""
_PARTITION_NAMES: Final = ("partitions", "num.partitions")
_NOT_A_SETTING: Final = (
    "not a setting: use the option --partitions N of `cute stream alter` or `create`;"
    " in HTTP and Python, give `partitions` beside `config`"
)


class StreamConfigError(ValueError):
    """The setting `name` is unknown, or its value is invalid."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(detail)
        self.name = name


class SettingNotBuilt(StreamConfigError):
    """The value is valid, but the setting `name` is not implemented."""


@dataclass(frozen=True, slots=True)
class StreamSetting:
    """A setting of a stream. `parse` returns the value as stored, or raises ValueError."""

    default: int | str | bool
    parse: Callable[[Given], int | str | bool]
    help: str
    is_built: bool = True


def complete_stream_config(given: Mapping[str, Given]) -> StreamConfig:
    """Parse the `given` stream settings and fill in defaults for all others.

    Raises StreamConfigError.
    """
    config = with_defaults(parse_stream_config(given))
    wrong = conflicting_setting(config)
    if wrong is not None:
        raise StreamConfigError(*wrong)
    return config


def with_defaults(kept: StreamConfig) -> dict[str, int | str | bool]:
    """Return the stored settings `kept`, with defaults for any missing settings.

    System streams lack settings, and so do streams that are older than a setting.
    """
    defaults = {name: setting.default for name, setting in STREAM_SETTINGS.items()}
    return defaults | without_marks(kept)


def whole_stream_config(kept: StreamConfig) -> StreamConfig:
    """Return the settings that clients see: `with_defaults`, but `LATER_SETTINGS` only if set.

    A program may create a stream with them, and so repeat the creation of this one.
    """
    return without_later_defaults(with_defaults(kept))


def codec_of(config: StreamConfig) -> int:
    """Return the codec for a stream's `compression.type`; CODEC_NONE if the value is unknown."""
    return _NATIVE_CODECS.get(config.get("compression.type"), CODEC_NONE)


def format_setting(name: str, value: int | str | bool) -> str:
    """Format a stream setting's value for display, with a unit for sizes and durations."""
    parse = STREAM_SETTINGS[name].parse
    return parse.show(value) if isinstance(parse, Number) and type(value) is int else str(value)


def parse_stream_config(given: Mapping[str, Given]) -> dict[str, int | str | bool]:
    """Return the settings that are `given`, parsed. Raises StreamConfigError."""
    config = {}
    for name, value in given.items():
        if name in _PARTITION_NAMES:
            raise StreamConfigError(name, _NOT_A_SETTING)
        setting = STREAM_SETTINGS.get(name)
        if setting is None:
            raise StreamConfigError(name, unknown_name_message("setting", name, STREAM_SETTINGS))
        config[name] = _parse_setting(name, setting, value)
    return config


def minutes_for_m(given: Mapping[str, Given]) -> dict[str, Given]:
    """Return the settings with durations such as `6M` rewritten to `6min`.

    A program that creates its stream at each start so keeps working with the existing stream.
    """
    return {
        name: f"{value[:-1]}min"
        if name.endswith(".ms") and isinstance(value, str) and value.endswith("M")
        else value
        for name, value in given.items()
    }


def _parse_setting(name: str, setting: StreamSetting, value: Given) -> int | str | bool:
    try:
        parsed = setting.parse(value)
    except ValueError as error:
        raise StreamConfigError(name, str(error)) from error
    if not setting.is_built and parsed != setting.default:
        raise SettingNotBuilt(
            name, f"{name} is not implemented: only its default {setting.default!r} is accepted"
        )
    return parsed


def _parse_irreversible(value: Given) -> bool:
    """Parse an irreversible boolean setting; only `true` and `false` are accepted."""
    word = str(value).strip().lower()
    if word not in ("true", "false"):
        raise ValueError(f"expected true or false, got {value!r}")
    return word == "true"


def _parse_ratio(value: Given) -> str:
    """Parse a ratio from 0 to 1 into a decimal string, since Raft commands contain no floats."""
    try:
        ratio = float(value)
    except ValueError, OverflowError:
        ratio = -1.0
    if isinstance(value, bool) or not 0 <= ratio <= 1:
        raise ValueError(f"expected a ratio from 0 to 1, got {value!r}")
    return repr(ratio)


_EVER: Final = 2**53 - 1
"""Largest integer that all JSON parsers represent exactly."""
_DAY_MS: Final = 86_400_000

STREAM_SETTINGS: Final[Mapping[str, StreamSetting]] = {
    "segment.bytes": StreamSetting(
        64 * MiB,
        size(16 * KiB, GiB),
        "A segment is closed at this size. Records are removed and compacted one segment at a"
        " time.",
    ),
    "segment.ms": StreamSetting(
        -1,
        duration(-1, _EVER),
        "A segment older than this is closed by the next append; -1: use `retention.ms`. In a"
        " compacted stream it closes without an append, and -1 means at most `7d`.",
    ),
    "retention.ms": StreamSetting(
        -1,
        duration(-1, _EVER),
        "A segment is deleted when its newest record is older than this; -1: no limit.",
    ),
    "retention.bytes": StreamSetting(
        -1,
        size(-1, _EVER),
        "The oldest segment is deleted when the others hold this many bytes; -1: no limit.",
    ),
    "retention.records": StreamSetting(
        -1,
        Number(-1, _EVER),
        "The oldest segment is deleted when the others hold this many records; -1: no limit.",
    ),
    DELETE_IDLE: StreamSetting(
        LATER_SETTINGS[DELETE_IDLE],
        duration(-1, _EVER),
        "The stream is deleted once it has been empty and unused"
        " for this long; -1: never. A stream's description lists it only if it is set.",
    ),
    "cleanup.policy": StreamSetting(
        "delete",
        Choice(("delete", "compact", "compact,delete")),
        "`delete`: segments are deleted according to the `retention` settings. `compact`: the"
        " newest record of each key is kept, at its offset. `compact,delete`: both.",
    ),
    "min.compaction.lag.ms": StreamSetting(
        0, duration(0, _EVER), "Records younger than this are not compacted."
    ),
    "max.compaction.lag.ms": StreamSetting(
        -1,
        duration(-1, _EVER),
        "The stream is compacted when an uncompacted record is older than this; -1: no limit.",
    ),
    "min.cleanable.dirty.ratio": StreamSetting(
        "0.5",
        _parse_ratio,
        "The stream is compacted when this share of its bytes is uncompacted. A partition below"
        " 64 MiB is also compacted when an uncompacted record is as old as `segment.ms`.",
    ),
    "delete.retention.ms": StreamSetting(
        _DAY_MS,
        duration(0, _EVER),
        "How long a tombstone is kept after the records that it deletes are removed. It then"
        " waits for up to seven days for groups that have not read it.",
    ),
    "max.message.bytes": StreamSetting(
        MiB,
        size(1, BATCH_BYTES_MAX),
        "Maximum size of a record. A value above 4 MiB permanently raises the cluster's size limits"
        " for appends, transactions and request bodies.",
    ),
    "compression.type": StreamSetting(
        "none",
        Choice((*CODECS, *KAFKA_CODECS)),
        "Codec for storing appends that arrive uncompressed, used if it makes them smaller. Readers"
        " see no difference. Kafka's names `gzip`, `snappy` and `uncompressed` act as `zstd`, `lz4`"
        " and `none`.",
    ),
    PARTITIONER: StreamSetting(
        UNSET_PARTITIONER,
        Choice((UNSET_PARTITIONER, *PARTITIONERS, FREE_KEYS)),
        "The hash that sends a key to its partition: `murmur2` as in Kafka's Java client, `crc32`"
        " as in librdkafka, or `fnv1a` as in Sarama. A topic's first routed append sets it. With"
        " `none`, programs place the keys: a keyed append must name its partition, and no key is"
        " refused. A stream's description lists it only if it is set.",
    ),
    "dedupe.window.ms": StreamSetting(
        _DAY_MS,
        duration(1, 30 * _DAY_MS),
        "How long an `Idempotency-Key` is remembered.",
    ),
    "dedupe.max.entries": StreamSetting(
        100_000,
        Number(1, 1_000_000),
        "How many keys are remembered; the oldest are forgotten first.",
    ),
    "immutable": StreamSetting(
        False,
        _parse_irreversible,
        "Records are never trimmed, compacted or deleted. This cannot be undone.",
    ),
    "durability": StreamSetting(
        "quorum",
        Choice(("quorum", "relaxed")),
        "An append is acknowledged when it is on the disks of a majority. `relaxed` is not"
        " implemented.",
        is_built=False,
    ),
}
