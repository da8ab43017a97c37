"""The marks that a topic's leaders store about its keys. Pure functions, the same on all nodes.

The marks are stored with the settings, but clients neither see nor set them. Readers in commit
order are right wherever a key's records are, until a tombstone expires. So a compacted topic that
has routed a key keeps its tombstones until a check has found that no deleted value can return:

    no stage ──> REFUSING ──> SETTLED ──> CHECKED
        └──> SPLIT <──┘

The keys are read before `REFUSING`, and those that were appended meanwhile after it. A `SPLIT`
topic goes on to `REFUSING` once it is repaired. Another partitioner or policy removes the stage.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from ..model.types import StreamConfig

ROUTED_KEYS: Final = "partitioner.routed"
"""The hash by which the topic has last routed a key; from feature level 11 on."""
KEY_STAGE: Final = "partitioner.stage"
"""A compacted topic's `KeyStage` and its number of partitions then; from feature level 11 on."""
FITTING_KEYS: Final = "partitioner.checked"
"""The hash and the number of partitions that a compacted topic's keys fitted when it first routed
one below feature level 11. Any key may have been appended since.
"""
_KEY_MARKS: Final = (ROUTED_KEYS, KEY_STAGE, FITTING_KEYS)


class KeyStage(StrEnum):
    """How far the check of a compacted topic's keys has come."""

    SPLIT = "split"
    """A key has a value outside its partition, or is deleted only there. No key is refused."""
    REFUSING = "refusing"
    """Misplaced keys are refused, but one may have been accepted just before."""
    SETTLED = "settled"
    """The only misplaced records are tombstones that hide no value, so all may expire."""
    CHECKED = "checked"
    """No record is misplaced."""


def routed_by(config: StreamConfig) -> str | None:
    """Return the hash by which a topic has routed a key; None if it has routed none."""
    mark = config.get(ROUTED_KEYS) or config.get(FITTING_KEYS)
    return None if mark is None else str(mark).partition("/")[0]


def without_marks(config: StreamConfig) -> dict[str, int | str | bool]:
    return {name: value for name, value in config.items() if name not in _KEY_MARKS}


def stage_mark(stage: KeyStage, partitions: int) -> dict[str, str]:
    return {KEY_STAGE: f"{stage}/{partitions}"}


def key_stage(config: StreamConfig, partitions: int) -> KeyStage | None:
    """Return the stage of a topic that has this number of partitions."""
    if (mark := config.get(KEY_STAGE)) is None:
        return None
    name, _, count = str(mark).partition("/")
    if int(count) == partitions:
        return KeyStage(name)
    # It has grown while it had no records. An open Kafka transaction may still hold some.
    return None if name == KeyStage.SPLIT else KeyStage.REFUSING


def refuses_misplaced(config: StreamConfig) -> bool:
    """Return whether a topic refuses a key outside its partition."""
    return KEY_STAGE in config and not str(config[KEY_STAGE]).startswith(KeyStage.SPLIT)


def fitting_mark(partitioner: str | None, partitions: int) -> dict[str, str]:
    return {FITTING_KEYS: f"{partitioner}/{partitions}"}
