"""Members of Kafka's consumer group protocol (KIP-848), which aiokafka does not speak.

They keep changing their subscriptions, leave and rejoin, and are slow to revoke. A node that was
the leader may still answer heartbeats, so only an accepted commit proves membership.
"""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from cute_logger.client.async_client import AsyncClient
from cute_logger.node.kafka.groups.assignors import ASSIGNORS
from cute_logger.node.kafka.groups.consumer_group import JOIN, LEAVE
from cute_logger.node.kafka.protocol.errors import FENCED_MEMBER_EPOCH, UNKNOWN_MEMBER_ID

from ..nodes import KAFKA_SESSION_S
from . import kafka_clients, python_clients
from .epoch_reader import RETRY_S, Ask, connect
from .ledger import EVENTS, Ledger, Reader

TOPICS: Final = (EVENTS, python_clients.COPIES, python_clients.DEAD_LETTERS, kafka_clients.COPIES)
HEARTBEAT_S: Final = 0.3


@dataclass
class _Member:
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    epoch: int = JOIN
    topics: list[str] = field(default_factory=lambda: list(TOPICS))
    assigned: set[str] = field(default_factory=set)
    owned: set[str] = field(default_factory=set)
    """The assigned topics, and those that it has yet to revoke; each has one partition."""
    claims: dict[str, int] = field(default_factory=dict)
    """The last epoch at which it owned each topic."""
    safe_until: float = 0.0
    """Time before which its session cannot have ended."""


class ConsumerProtocolGroup(Reader):
    """No partition has two owners, no former owner commits, and no failover evicts a member."""

    copies = 3
    outlives_cluster = False

    def __init__(self, ledger: Ledger, name: str) -> None:
        super().__init__(ledger, name)
        self._assignor = random.choice(list(ASSIGNORS))
        self._assigned_at: dict[str, int] = {}
        """The highest epoch at which any member has received each topic."""
        self._served = set[str]()
        """Topics that have had an owner since the faults ended."""

    async def run(self) -> None:
        member = _Member()
        async for _ in self._ledger.append_slots():
            if random.random() < 0.1:
                member.epoch, member.owned, member.safe_until = LEAVE, set(), 0.0
            elif random.random() < 0.5:
                member.topics = random.sample(TOPICS, random.randint(1, len(TOPICS)))
            await self._send_heartbeats(member, 3)
            member = _Member() if member.epoch == LEAVE else member
        member.topics = list(TOPICS)
        while True:
            self._served |= await self._send_heartbeats(member, 10)

    async def _send_heartbeats(self, member: _Member, count: int) -> set[str]:
        """Find the leader and send it some heartbeats; return the topics that the member owns."""
        while True:
            with suppress(OSError, EOFError):
                async with connect(self._ledger) as ask:
                    names = [{"name": name, "id": uuid.UUID(int=0)} for name in TOPICS]
                    topics = (await ask("Metadata", 12, topics=names, may_create=False))["topics"]
                    ids = {topic["name"]: topic["id"] for topic in topics if not topic["error"]}
                    while len(ids) == len(TOPICS) and await self._heartbeat(ask, member, ids):
                        await asyncio.sleep(HEARTBEAT_S)
                        if not (count := count - 1) or member.epoch == LEAVE:
                            return member.owned
            await asyncio.sleep(RETRY_S)

    async def _heartbeat(self, ask: Ask, member: _Member, ids: dict[str, uuid.UUID]) -> bool:
        """Send a heartbeat and commits; return False if the node refuses the heartbeat."""
        if random.random() < 0.5:
            member.owned &= member.assigned
        sent_at, shared = time.monotonic(), self._lost_topics(member) & member.owned
        response = await ask(
            "ConsumerGroupHeartbeat",
            1,
            group=self._name,
            member=member.id,
            epoch=member.epoch,
            rebalance_ms=60_000,
            topics=member.topics,
            assignor=self._assignor,
            owned=[{"id": ids[name], "partitions": [0]} for name in sorted(member.owned)],
        )
        if member.epoch == LEAVE:
            return response["error"] in (0, UNKNOWN_MEMBER_ID)
        if response["error"] in (UNKNOWN_MEMBER_ID, FENCED_MEMBER_EPOCH):
            self._expect(time.monotonic() > member.safe_until, "a member in session must rejoin")
            member.epoch, member.owned = JOIN, set()
        if response["error"]:
            return False
        member.epoch = int(response["epoch"])
        if response["assignment"] is not None:
            given = {topic["id"] for topic in response["assignment"]["topics"]}
            member.assigned = {name for name in TOPICS if ids[name] in given}
        for name in member.assigned - member.owned:
            self._assigned_at[name] = max(self._assigned_at.get(name, 0), member.epoch)
        member.owned |= member.assigned
        member.claims |= dict.fromkeys(member.assigned, member.epoch)
        if await self._commit(ask, member, EVENTS, member.epoch):
            self._expect(not shared, f"{sorted(shared)} has two owners")
            member.safe_until = sent_at + 0.9 * KAFKA_SESSION_S
        for name in sorted(self._lost_topics(member))[:1]:
            is_accepted = await self._commit(ask, member, name, member.claims[name])
            self._expect(not is_accepted, f"a former owner of {name} has committed")
        return True

    def _lost_topics(self, member: _Member) -> set[str]:
        """Return the topics that were assigned again since the member last owned them."""
        return {name for name, epoch in member.claims.items() if epoch < self._assigned_at[name]}

    async def _commit(self, ask: Ask, member: _Member, topic: str, epoch: int) -> bool:
        topics = [{"name": topic, "partitions": [{"index": 0, "offset": 0}]}]
        who = {"group": self._name, "member": member.id, "generation": epoch}
        response = await ask("OffsetCommit", 9, **who, topics=topics)
        return not response["topics"][0]["partitions"][0]["error"]

    def _expect(self, holds: bool, failure: str) -> None:
        assert holds or self._ledger.is_replaced, f"{self._name}: {failure}"

    async def check(self, log: AsyncClient, values: list[bytes | None]) -> None:
        assert self._served == set(TOPICS), f"no member owns {sorted(set(TOPICS) - self._served)}"
