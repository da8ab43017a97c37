"""The warnings about new partitions, which a dry run, a prompt and the change itself all print."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

from ...common.units import count_text
from ...replication.model.partitions import split_partition
from .changes import advised_command, print_advice, print_note
from .loss_warnings import GROUPS_SHOWN, note_unchecked

if TYPE_CHECKING:
    from ..admin.partitions import Effects, MissingIndex

_PARTITIONS_SHOWN: Final = 5


def warn_of_new_partitions(name: str, effects: Effects) -> None:
    """Print what the new partitions change for a stream, and what could not be checked."""
    texts = [
        "adding partitions cannot be undone",
        *_key_texts(effects),
        *_group_texts(effects),
        "Kafka clients notice the new partitions only at their next metadata refresh, within five"
        " minutes by default; to shorten that, restart them, or lower metadata.max.age.ms"
        " (librdkafka: topic.metadata.refresh.interval.ms)",
        _kafka_text(effects),
        "event streams (server-sent events of …/records) miss the new partitions without a warning,"
        " as does any reader that names its partitions",
    ]
    for text in texts:
        print_note(f"warning: {name}: {text}")
    for index in effects.missing_indexes:
        text = f"the new partitions lack the index {index.name}; afterwards, run:"
        print_advice(f"warning: {name}: {text}", [_index_command(name, index)])
    print_note(
        f"warning: {name}: programs that create it with the old number of partitions fail at their"
        " next start, unless they accept an existing stream"
    )
    note_unchecked(effects.unchecked)


def repeat_index_commands(name: str, effects: Effects) -> None:
    """Print the commands for the missing indexes again on a terminal, where they scroll away."""
    if effects.missing_indexes and sys.stderr.isatty():
        commands = [_index_command(name, index) for index in effects.missing_indexes]
        print_advice("to index the new partitions, run:", commands)


def _key_texts(effects: Effects) -> Iterator[str]:
    yield (
        "keys move to other partitions, and their records stay behind: new records can overtake"
        ' them, and `get` without partition="all" can return an old value'
    )
    if effects.is_compacted:
        yield (
            "it is compacted within each partition, so a key that moves keeps its old value,"
            " also after a tombstone in its new partition"
        )
    yield "a retry with an idempotency key can be stored again, if it goes to another partition"


def _group_texts(effects: Effects) -> Iterator[str]:
    for group, read in islice(effects.partial_groups.items(), GROUPS_SHOWN):
        names = ["{}@{}".format(*split_partition(each)) for each in read]
        yield (
            f"group {group} has read only {_list_text(names, _PARTITIONS_SHOWN)}: it misses the new"
            ' partitions, unless it follows the whole stream, as with partition="all"'
        )
    if (omitted := len(effects.partial_groups) - GROUPS_SHOWN) > 0:
        yield f"and {count_text(omitted, 'more group')}"


def _kafka_text(effects: Effects) -> str:
    text = (
        "Kafka consumers with auto.offset.reset=latest can skip the first records of the new"
        " partitions"
    )
    if effects.kafka_groups:
        text += f"; check the setting of {_list_text(effects.kafka_groups, GROUPS_SHOWN)}"
    return text


def _index_command(name: str, index: MissingIndex) -> str:
    options = ["--kind", index.kind, "--all-partitions"]
    return advised_command("index create", [name, index.name, index.on], options)


def _list_text(names: Sequence[str], limit: int) -> str:
    text = ", ".join(names[:limit])
    return text if len(names) <= limit else f"{text} and {len(names) - limit} more"
