"""Kafka consumer group metadata, as kept in the replicated state."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from io import BytesIO
from typing import Any, Final

import msgspec

from ...common.partitions import split_partition
from ...common.units import KiB

MEMBER_BYTES: Final = 3 * KiB
"""Bytes counted for each member beside its metadata: its ids, its address and its timers."""
TOPIC_BYTES: Final = 128
_PARTITION_BYTES: Final = 256
"""Bytes counted beside the name, for each topic and partition of a `ConsumerState`."""
_ASSIGNED_MAX: Final = 50_000
"""Number of topics and partitions above which a classic assignment counts as malformed."""


class Claim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member's ownership of a partition."""

    topic: int
    """The number of the topic's first stream, which differs once the topic is recreated."""
    epoch: int
    """The member epoch at which the partition was assigned."""


class ConsumerState(msgspec.Struct, frozen=True, array_like=True):
    """A member's state in Kafka's consumer protocol. Partitions go by their streams' names."""

    topics: tuple[str, ...] = ()
    pattern: str = ""
    reader: str = ""
    """The name of the member's token, which limits the topics that `pattern` covers."""
    assignor: str | None = None
    rack: str | None = None
    epoch: int = 0
    """The member epoch; negative while a static member is away."""
    previous_epoch: int = 0
    """The epoch that the client still has if it missed the response with `epoch`."""
    target: Mapping[str, int] = {}
    """The partitions that the assignor chose for the member, each with its `Claim.topic`."""
    assigned: Mapping[str, Claim] = {}
    revoking: Mapping[str, Claim] = {}
    """The partitions that the member was told to give up, and still owns."""

    @property
    def size(self) -> int:
        texts = "".join((self.pattern, self.reader, self.rack or "", *self.topics))
        partitions = {*self.target, *self.assigned, *self.revoking}
        return (
            len(texts.encode())
            + TOPIC_BYTES * len(self.topics)
            + _PARTITION_BYTES * len(partitions)
            + sum(map(len, partitions))
        )

    def is_reconciled(self, group_epoch: int) -> bool:
        """Return whether the member has been assigned its whole target, and nothing else."""
        return self.epoch == group_epoch and len(self.assigned) == len(self.target)

    def may_commit(self, stream: str, epoch: int) -> bool:
        """Return whether a commit at `epoch` is valid.

        An older epoch is valid for a partition that the member has owned ever since (KIP-1251), so
        a rebalance does not abort transactions on the partitions that stay.
        """
        claim = self.assigned.get(stream) or self.revoking.get(stream)
        return 0 < (self.epoch if claim is None else claim.epoch) <= epoch <= self.epoch


class MemberRow(msgspec.Struct, frozen=True, array_like=True):
    """A member with its subscription and its assignment."""

    id: str
    instance: str | None
    """The instance id of a static member."""
    client: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocols: dict[str, bytes]
    """Metadata for the group's leader by supported protocol, the preferred one first."""
    assignment: bytes = b""
    consumer: ConsumerState | None = None
    """Replaces `protocols` and `assignment` in the consumer protocol, from feature level 7 on."""

    @property
    def size(self) -> int:
        """Size of this member in bytes, as counted against the `kafka_members` limit."""
        said = sum(len(name.encode()) + len(data) for name, data in self.protocols.items())
        instance = 2 * len((self.instance or "").encode())  # the member id begins with it
        state = 0 if self.consumer is None else self.consumer.size
        return MEMBER_BYTES + instance + said + len(self.assignment) + state

    def subscribes_to(self, topic: str) -> bool:
        """Return whether the member may read the topic.

        Classic metadata is only searched for the name, so an assignor's own data can match too.
        """
        if self.consumer is not None:
            return topic in self.consumer.topics or topic in self.consumer.target
        name = len(topic).to_bytes(2) + topic.encode()
        return any(name in data for data in self.protocols.values())


class GroupMetadata(msgspec.Struct, frozen=True, array_like=True):
    """A group after its last completed rebalance, without the members that have left since."""

    generation: int = 0
    protocol_type: str = ""
    protocol: str | None = None
    leader: str | None = None
    """Id of the member that computed the assignment."""
    is_stable: bool = True
    """False if a rebalance is due, because a member left or rejoined with changes."""
    members: Mapping[str, MemberRow] = {}
    """The members by id. Never changed in place, so that a snapshot may share it."""
    is_incremental: bool = False
    """True for the consumer protocol: `generation` is the group epoch, `protocol` the assignor."""

    def partitions_of(self, member: str) -> list[tuple[str, int]] | None:
        """Return the topics and numbers of a member's partitions; None unless it is a consumer."""
        row = self.members.get(member)
        if row is None:
            return None
        if row.consumer is not None:
            return sorted(map(split_partition, {*row.consumer.assigned, *row.consumer.revoking}))
        return sorted(partitions_in(row.assignment)) if self.protocol_type == "consumer" else None


def partitions_in(assignment: bytes) -> set[tuple[str, int]]:
    """Return the topics and partitions of a classic assignment; none if it is malformed."""
    source = BytesIO(assignment)

    def read(form: str) -> tuple[Any, ...]:
        return struct.unpack(form, source.read(struct.calcsize(form)))

    partitions: set[tuple[str, int]] = set()
    try:
        _version, topic_count = read(">hi")  # every version begins like this
        item_count = topic_count
        for _ in range(topic_count):
            (name_size,) = read(">h")
            name, count = read(f">{name_size}si")
            item_count += count
            if item_count > _ASSIGNED_MAX:
                return set()
            topic = name.decode()
            partitions.update((topic, number) for number in read(f">{count}i"))
    except struct.error, UnicodeDecodeError:
        return set()
    return partitions


class Committer(msgspec.Struct, frozen=True, array_like=True):
    """The member on whose behalf an offset is committed."""

    member: str
    instance: str | None
    generation: int
    """The group generation or member epoch.

    Negative for a non-member, which may commit only to an empty group.
    """
