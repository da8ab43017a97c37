"""A member of a consumer group, and the protocols that it offers."""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from cute_logger.replication.model.group_metadata import MemberRow

from ..protocol.errors import Refusal
from ..protocol.fields import (
    KINDS,
    Array,
    Field,
    MalformedRequest,
    Reader,
    Structure,
    Values,
    Writer,
)

CONSUMER: Final = "consumer"
"""The protocol type of Kafka consumers; member metadata of other types is not parsed."""
_KAFKAJS: Final = "RoundRobinAssigner"
"""The name of kafkajs's partition assignor, which identifies that client."""
_VERSION: Final = struct.Struct(">h")
_TOPICS: Final = Array(KINDS["text"])
_PARTITIONS: Final = Array(
    Structure(Field("name", KINDS["text"]), Field("partitions", Array(KINDS["int32"])))
)


@dataclass(slots=True, eq=False)
class Member:
    row: MemberRow
    """The member's data from its last JoinGroup, and its assignment."""
    response: asyncio.Future[Values] | None = None
    """The future of the response to the member's pending JoinGroup or SyncGroup."""
    silence: asyncio.TimerHandle | None = None
    is_unheard: bool = False
    """Whether the member was loaded from group metadata and has not yet contacted this leader."""
    is_absent: bool = False
    """Whether the member is static, and has missed the latest rebalance."""

    @property
    def id(self) -> str:
        return self.row.id

    @property
    def is_waiting(self) -> bool:
        return self.response is not None and not self.response.done()

    def is_restarted_as(self, row: MemberRow) -> bool:
        """Return whether the joining `row` is this kafkajs member with a new id after a failover.

        kafkajs looks for the next coordinator only by restarting its consumer, which forgets its
        id and cannot leave the group. Its partitions would be unread until its session ends.
        """
        old = self.row
        is_alike = (old.client, old.host, old.protocols) == (row.client, row.host, row.protocols)
        return self.is_unheard and is_alike and _KAFKAJS in row.protocols

    def respond(self, response: Values | Refusal) -> None:
        """Respond to the member's waiting request, if any."""
        if self.response is None or self.response.done():
            return
        if isinstance(response, Refusal):
            self.response.set_exception(response)
        else:
            self.response.set_result(response)


def topics_of(row: MemberRow, protocol: str | None) -> set[str] | None:
    """Return the topics that a consumer subscribes to; None if its metadata is malformed."""
    reader = Reader(row.protocols.get(protocol or "", b""))
    try:
        reader.number(_VERSION)  # in every version the topics come next
        return set(_TOPICS.read(reader) or ())
    except MalformedRequest:
        return None


def classic_metadata(topics: list[str], partitions: list[Values]) -> Values:
    """Encode a subscription and an assignment as a consumer of the classic protocol does."""
    encoded = {}
    for name, kind, value in (
        ("metadata", _TOPICS, topics),
        ("assignment", _PARTITIONS, partitions),
    ):
        writer = Writer(0, is_flexible=False)
        writer.parts.append(_VERSION.pack(0))
        kind.write(writer, value)
        KINDS["bytes"].write(writer, ())  # the assignor's own data
        encoded[name] = writer.parts
    return encoded


def common_protocols(rows: Sequence[MemberRow]) -> list[str]:
    """Return the protocols that all members support, in the first member's order."""
    return [name for name in rows[0].protocols if all(name in each.protocols for each in rows)]


def chosen_protocol(rows: Sequence[MemberRow]) -> str:
    """Return the common protocol that most members prefer."""
    common = common_protocols(rows)
    votes = Counter(next(n for n in each.protocols if n in common) for each in rows)
    return max(common, key=votes.__getitem__)
