"""Kafka consumer group metadata, as kept in the replicated state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from ...common.units import KiB

MEMBER_BYTES: Final = 3 * KiB
"""Bytes counted for each member beside its metadata: its ids, its address and its timers."""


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

    @property
    def size(self) -> int:
        """Size of this member in bytes, as counted against the `kafka_members` limit."""
        said = sum(len(name.encode()) + len(data) for name, data in self.protocols.items())
        instance = 2 * len((self.instance or "").encode())  # the member id begins with it
        return MEMBER_BYTES + instance + said + len(self.assignment)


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


class Committer(msgspec.Struct, frozen=True, array_like=True):
    """The member on whose behalf an offset is committed."""

    member: str
    instance: str | None
    generation: int
    """The group generation; negative for a non-member, which may commit only to an empty group."""
