"""A member of Kafka's consumer group protocol (KIP-848) that sends each heartbeat on demand."""

from __future__ import annotations

import uuid
from typing import Any

from .kafka import of, one


class Member:
    """A group member that adopts each assignment at once, and confirms it in its next heartbeat."""

    def __init__(self, ask: Any, group: str, name: str, **settings: Any) -> None:
        self.ask = ask
        self.who = {"group": group, "member": name, "instance": settings.pop("instance", None)}
        self._settings = {"rebalance_ms": 60_000} | settings
        self.epoch = 0
        self.owned: set[tuple[uuid.UUID, int]] = set()
        self.response: dict[str, Any] = {}

    @property
    def indexes(self) -> list[int]:
        return sorted(index for _, index in self.owned)

    async def send(self, **changes: Any) -> dict[str, Any]:
        """Send a heartbeat, and return the response without acting on it."""
        owned = [{"id": topic, "partitions": [index]} for topic, index in self.owned]
        settings = {"rebalance_ms": -1} if self.epoch else self._settings
        fields = self.who | settings | {"epoch": self.epoch, "owned": owned} | changes
        return await self.ask("ConsumerGroupHeartbeat", **fields)

    async def heartbeat(self, **changes: Any) -> int:
        """Send a heartbeat, and act on the response; return its error code."""
        response = self.response = await self.send(**changes)
        if not response["error"]:
            self.epoch = response["epoch"]
        if response["assignment"] is not None:
            topics = response["assignment"]["topics"]
            self.owned = {(each["id"], index) for each in topics for index in each["partitions"]}
        return response["error"]

    async def commit(self, topic: str, index: int, offset: int = 0, **changes: Any) -> int:
        fields = self.who | {"generation": self.epoch} | changes
        topics = of(topic, index=index, offset=offset, metadata="")
        return one((await self.ask("OffsetCommit", **fields, topics=topics))["topics"])["error"]
