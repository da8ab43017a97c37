"""Metadata of Kafka consumer groups, and the rule for who may commit their offsets.

The leader's coordinator runs the rebalances, and writes each result here before any member learns
of it. Commits are therefore validated in log order: once a partition has a new owner, no commit
from the former owner is applied, whichever node leads.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from ...errors import Refused, StaleMember
from ...levels import NEWEST_LEVEL
from ...model.group_metadata import Committer, GroupMetadata
from ...model.limits import LIMITS, refusal
from ..commands import PutGroup

CONSUMER: Final = "consumer"
"""The protocol type of the Kafka groups that read topics."""
_BYTES_PER_SECTION = 1 << 20


class GroupMetadataRows(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Checkpoint section of group metadata; omitted if empty."""

    rows: list[tuple[str, GroupMetadata]]


class GroupMetadataTable:
    def __init__(self) -> None:
        self.by_group: dict[str, GroupMetadata] = {}
        self._empty: dict[str, None] = {}
        """Names of the groups without members, in the order in which they became empty."""
        self.size = 0
        """Bytes of all members (`MemberRow.size`)."""

    @property
    def active_count(self) -> int:
        """Number of groups with members."""
        return len(self.by_group) - len(self._empty)

    def has_members(self, group: str) -> bool:
        return group in self.by_group and group not in self._empty

    def has_subscriber(self, topic: str) -> bool:
        """Return whether a consumer subscribes to the topic; in an empty one, few commit."""
        consumers = (each for each in self.by_group.values() if each.protocol_type == CONSUMER)
        return any(row.subscribes_to(topic) for each in consumers for row in each.members.values())

    def refusal_of(
        self, group: str, stream: str, committer: Committer | None
    ) -> StaleMember | None:
        """Return a refusal if the partition may have been reassigned to another member."""
        if committer is None or (committer.generation < 0 and not self.has_members(group)):
            return None
        metadata, instance = self.by_group.get(group, GroupMetadata()), committer.instance
        if committer.member not in metadata.members:
            if instance is not None and any(
                each.instance == instance for each in metadata.members.values()
            ):
                return StaleMember(
                    f"instance {instance} has rejoined as a new member", reason="replaced"
                )
            return StaleMember(f"{committer.member} is not a member of {group}", reason="unknown")
        if (state := metadata.members[committer.member].consumer) is not None:
            if not state.may_commit(stream, committer.generation):
                detail = f"expected member epoch {state.epoch}, got {committer.generation}"
                return StaleMember(detail, reason="epoch")
        elif committer.generation != metadata.generation:
            detail = f"the generation of {group} is {metadata.generation}"
            return StaleMember(detail, reason="generation")
        return None

    def identify(self, group: str, committer: Committer | None) -> Committer | None:
        """Return a committing member with its instance id, and without a generation."""
        metadata = self.by_group.get(group, GroupMetadata())
        row = None if committer is None else metadata.members.get(committer.member)
        return None if row is None else Committer(row.id, row.instance, -1)

    def generation_of(self, group: str) -> int:
        return self.by_group.get(group, GroupMetadata()).generation

    def has_successor(
        self, group: str, former: Committer, streams: Iterable[str], generation_before: int
    ) -> bool:
        """Return whether a member is gone, and another may own one of its `streams` by now.

        `former` is a result of `identify`. Apply does not parse the classic protocol's assignments,
        so any new one counts: a stable group's, or one after `generation_before`.
        """
        metadata = self.by_group[group]
        if former.member in metadata.members or not metadata.members:
            return False
        rows = metadata.members.values()
        if metadata.is_incremental:
            owned = set(streams)
            return any(row.consumer and not owned.isdisjoint(row.consumer.assigned) for row in rows)
        if former.instance is not None and any(row.instance == former.instance for row in rows):
            return True
        return metadata.is_stable or metadata.generation != generation_before

    def put(self, command: PutGroup) -> Refused | None:
        """Replace a group's metadata. At the limit of groups, the oldest empty group is evicted."""
        name, metadata = command.name, command.metadata
        known = self.by_group.get(name, GroupMetadata())
        growth = _size_of(metadata)
        if command.removed is None:
            growth -= _size_of(known)
        else:  # a group may have thousands of members: size only those that change
            kept = dict(known.members)
            gone = [kept.pop(key) for key in command.removed if key in kept]
            gone += (kept[key] for key in metadata.members if key in kept)
            growth -= sum(row.size for row in gone)
            kept.update(metadata.members)
            metadata = replace(metadata, members=kept)
        if growth > 0 and self.size + growth > LIMITS["kafka_members"].most:
            return refusal("kafka_members", NEWEST_LEVEL, {})
        if name not in self.by_group and len(self.by_group) >= LIMITS["kafka_groups"].most:
            if not self._empty:
                return refusal("kafka_groups", NEWEST_LEVEL, {})
            self.forget(next(iter(self._empty)))
        self._set(name, metadata, growth)
        return None

    def forget(self, group: str) -> bool:
        """Forget a group; return whether there was one."""
        metadata = self.by_group.pop(group, None)
        self._empty.pop(group, None)
        self.size -= _size_of(metadata) if metadata is not None else 0
        return metadata is not None

    def load(self, rows: list[tuple[str, GroupMetadata]]) -> None:
        for name, metadata in rows:
            self.forget(name)
            self._set(name, metadata, _size_of(metadata))

    def _set(self, name: str, metadata: GroupMetadata, growth: int) -> None:
        # Move it to the end of both dicts, so that a checkpoint keeps the order of empty groups.
        self.by_group.pop(name, None)
        self._empty.pop(name, None)
        self.by_group[name] = metadata
        self.size += growth
        if not metadata.members:
            self._empty[name] = None


def group_metadata_sections(
    group_metadata: Mapping[str, GroupMetadata],
) -> Iterator[GroupMetadataRows]:
    """Yield the checkpoint's sections, small enough to encode without blocking the event loop."""
    rows: list[tuple[str, GroupMetadata]] = []
    size = 0
    for name, metadata in group_metadata.items():
        rows.append((name, metadata))
        size += len(name) + _size_of(metadata)
        if size >= _BYTES_PER_SECTION:
            yield GroupMetadataRows(rows)
            rows, size = [], 0
    if rows:
        yield GroupMetadataRows(rows)


def _size_of(metadata: GroupMetadata) -> int:
    return sum(row.size for row in metadata.members.values())
