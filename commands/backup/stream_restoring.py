"""Carrying out a plan to restore streams: their settings, the warnings, and the errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple

from cute_logger.client import AsyncClient, InvalidRequest, LeaseLost, StreamExists
from cute_logger.client.errors import EXIST_OK_HINT
from cute_logger.client.internal import groups_on_patterns
from cute_logger.replication import levels
from cute_logger.replication.model.patterns import compile_patterns, is_global_order
from cute_logger.replication.model.types import StreamConfig
from cute_logger.replication.state import settings as policy

from .catalog import BadBackup, time_text
from .expiry import COPY_MS, SOON_MS, exceeded_limits, imminent_limits
from .restore_stream import RestoredPartition, RestoreError, StreamOccupied, StreamRestorer
from .stream_creation import TargetCreator
from .stream_planning import StreamPlan
from .stream_source import SavedStream


class RestoredStream(NamedTuple):
    name: str
    timestamp: int
    """Wall time of the restored state, in ms."""
    partitions: list[RestoredPartition]
    pattern_groups: list[tuple[str, str]]
    """The groups that get its records again, each with its position in the global order."""
    lifted: list[str]
    """The settings that were reset so that the records stay."""


async def restore_streams(
    client: AsyncClient, plan: StreamPlan, warn: Callable[[str], None]
) -> AsyncIterator[RestoredStream | RestoreError]:
    """Restore the plan's streams, and yield each result. One that fails does not stop the others.

    `warn` gets each warning once, as early as possible. Raises StorageError, OSError, and what the
    client raises.
    """
    warned = set[str]()

    def warn_once(*texts: str) -> None:
        for text in texts:
            if text not in warned:
                warned.add(text)
                warn(text)

    for source in plan.sources:
        warn_once(*plan.warnings)
        with source() as streams:
            warn_once(*plan.warnings)
            for saved in sorted(streams, key=lambda each: each.stream.name):
                try:
                    yield await _restore(client, plan, saved, warn_once)
                except RestoreError as error:
                    yield error


async def _restore(
    client: AsyncClient,
    plan: StreamPlan,
    saved: SavedStream,
    warn: Callable[[str], None],
) -> RestoredStream:
    name, when = saved.stream.name, time_text(saved.timestamp)
    target = plan.target_of(name)
    config, lifted = _restored_settings(
        saved, target, warn, exists=saved.stream.identity in plan.existing
    )
    restorer = StreamRestorer(client, saved, target, config)
    for each in saved.partitions:
        if each.below is not None and each.below > each.stream.next_offset:
            warn(
                f"offsets {each.stream.next_offset} to {each.below - 1} of {each.stream.name} are"
                f" missing: they were appended after {when}"
            )
    try:
        await TargetCreator(client, saved, target, config).create(warn)
        names = await restorer.prepare()
        repeating = await _pattern_positions(client, names)
        for group, position in repeating:  # now: they may be running
            warn(
                f"group {group} reads {position[1:]} in the global order, so it gets all restored"
                " records as new ones, even those that it has processed"
                " (docs/runbooks/wrong-deletion.md)"
            )
        partitions = await restorer.restore()
        if any(each.marks is not None for each in saved.partitions):
            if ((await client.cluster()).feature_level or 0) < levels.LETTER_MARKS:
                warn(
                    f"all dead letters of {target} are open again: their marks need feature level"
                    f" {levels.LETTER_MARKS} (docs/runbooks/dead-letters.md)"
                )
            elif count := await restorer.restore_marks():
                warn(
                    f"open dead letters in {target}: {count:,}, including any that were resent or"
                    f" dismissed after {when} (docs/runbooks/dead-letters.md)"
                )
        return RestoredStream(target, saved.timestamp, partitions, repeating, lifted)
    except LeaseLost as error:
        reason = f"{error}: stop the consumers of {target}, then rerun this command"
        raise RestoreError(reason) from error
    except (StreamOccupied, StreamExists) as error:
        reason = str(error).removesuffix(EXIST_OK_HINT)
        raise RestoreError(
            f"{reason}\n--as NAME restores the backup's records as another stream. Or save the new"
            f" ones with `cute export`, delete {target}, and restore with --until {when}"
            " (docs/runbooks/wrong-deletion.md)"
        ) from error
    except BadBackup as error:
        raise RestoreError(f"{target} is incomplete, so delete it: {error}") from error


async def _pattern_positions(
    client: AsyncClient, partitions: Sequence[str]
) -> list[tuple[str, str]]:
    """Return each group and position in the global order that includes one of `partitions`."""
    found = set[tuple[str, str]]()
    for partition in partitions:
        try:
            groups = await client.groups(stream=partition)
        except InvalidRequest:  # nodes before 0.6.0 list only all groups
            groups = await groups_on_patterns(client)
        found.update(
            (group.name, position.stream)
            for group in groups
            for position in group.streams
            if is_global_order(position.stream)
            and compile_patterns(position.stream[1:]).match(partition)
        )
    return sorted(found)


def _restored_settings(
    saved: SavedStream, target: str, warn: Callable[[str], None], *, exists: bool
) -> tuple[StreamConfig, list[str]]:
    """Return the restored stream's settings, and the names of those that differ from the saved.

    A stream under its own name keeps its limits, unless they leave no time to react. A copy keeps
    none that would remove its records soon, and a copy of trimmed records keeps none at all.
    """
    stream, streams = saved.stream, [each.stream for each in saved.partitions]
    is_trimmed = saved.partitions[0].below is not None
    if is_trimmed:
        lifted = [key for key in (*policy.RETENTION, policy.DELETE_IDLE) if stream.number(key) >= 0]
        if policy.has_compact_policy(stream.config):
            warn(
                f"{stream.name} is compacted, so {target} has only records from before its oldest;"
                " --until TIME restores all that it had then"
            )
    elif target != stream.name:
        lifted = imminent_limits(stream, COPY_MS) + exceeded_limits(streams)
    else:
        lifted = imminent_limits(stream, SOON_MS)
        for key in exceeded_limits(streams):
            warn(
                f"{target} exceeds its {key}={stream.config[key]}, so retention may remove its"
                " oldest records at once; --as NAME keeps them all"
            )
    config = policy.without_later_defaults({**stream.config, **dict.fromkeys(lifted, -1)})
    if lifted and not is_trimmed:
        old = ", ".join(f"{key}={stream.config[key]}" for key in lifted)
        warn(f"{target} does not get {old}, which would soon remove what is restored")
    if exists and policy.is_immutable(config):  # else the copy could never be deleted
        config[policy.IMMUTABLE] = False
        lifted.append(policy.IMMUTABLE)
    return config, lifted
