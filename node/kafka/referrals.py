"""Sending the clients of a node without a leader to the other voters.

A node cannot tell whether it is cut off or the others are down. Its client can, by trying another
node. So the node names another voter as the leader or coordinator, and keeps the connection, which
may be the only one that the client can have.

Health checks must not see such a leader. A connection that cannot get a referral is closed instead,
because clients keep asking the broker that last responded.
"""

from __future__ import annotations

import asyncio
import math
import random
from typing import Final

from .broker import Broker, Node
from .clients import Quirks
from .protocol.errors import NONE
from .protocol.fields import Values

PERIOD_S: Final = 60.0
REFERRING_S: Final = 12.0
"""Part of each period in which a connection gets referrals to silent voters.

More referrals would delay a client's recovery if those voters are down. But they may yet elect a
leader without this node, so the connection is then closed, unless that would end a consumer.
"""
_EACH_S: Final = 0.7
"""Time for which the same voter is named.

A change makes librdkafka abandon its handshake, but a client may need the leader's turn once for
each of its coordinators.
"""


class Referrals:
    """The referrals of one connection."""

    def __init__(self, broker: Broker) -> None:
        self._has_worked = False
        """Whether the client has proved to be a producer or consumer, not a health check."""
        self._is_group_member = False
        self._ends_when_closed = False
        self._broker = broker
        self._began = -math.inf
        """Start of the current period."""
        self._first = 0
        """Position of the voter with which the period began."""

    def note_request(self, name: str, quirks: Quirks) -> None:
        if name == "FindCoordinator":
            self._has_worked |= not (
                quirks.hangs_if_referred_at_start and self._broker.context.fitness.is_cut_off
            )
        elif name in ("Produce", "Fetch"):
            self._has_worked = True
        self._is_group_member |= name in ("JoinGroup", "Heartbeat", "OffsetCommit")
        if name in ("FindCoordinator", "Fetch"):
            self._ends_when_closed = quirks.consumer_ends_when_closed

    def keep_connection(self) -> bool:
        """Return whether the client gets a referral now, or must wait here for the next period."""
        if self._ends_when_closed:
            return self._has_worked and bool(self._broker.better_nodes())
        return self.choose() is not None

    def choose(self, *, from_fewest: bool = False) -> Node | None:
        """Return the voter that the client should try now, if any.

        With `from_fewest`, use only as many voters as it takes to reach any majority of the others.
        """
        if not (self._has_worked and (nodes := self._broker.better_nodes())):
            return None
        if from_fewest:
            nodes = nodes[: max(1, len(nodes) - len(self._broker.cluster.voters) // 2)]
        now = asyncio.get_running_loop().time()
        if now - self._began >= PERIOD_S:
            self._began, self._first = now, random.randrange(len(nodes))
        elapsed_s = now - self._began
        if elapsed_s >= REFERRING_S and not self._broker.peers.ready:
            return None
        return nodes[(self._first + int(elapsed_s / _EACH_S)) % len(nodes)]

    def amend_metadata(
        self, request: Values, response: Values, quirks: Quirks, *, is_listing: bool
    ) -> bool:
        """Point a response without a leader to another node; return False if that needs a close."""
        topics = response["topics"]
        partitions = [each for topic in topics for each in topic.get("partitions", ())]
        can_refer = partitions if topics else quirks.asks_only_for_brokers
        # A consumer of a pattern lists all topics. Only admin clients ask for their operations.
        is_consumer = self._ends_when_closed and not request.get("wants_operations")
        if can_refer and (is_consumer or not is_listing) and self.keep_connection():
            if partitions and (node := self.choose(from_fewest=quirks.miscounts_down_brokers)):
                for partition in partitions:
                    partition.update(error=NONE, leader=node.id)
            return True
        own_id = self._broker.id
        others = [node for node in response["brokers"] if node["id"] != own_id]
        if quirks.reconnects_to_same_broker and others:
            # kafkajs discards a response in which a partition has an error, and its idempotent
            # producer fails without a controller. Any node forwards the controller's requests.
            other = random.choice(others)["id"]
            response.update(brokers=others, controller=other)
            # Its consumer would not fetch from the leader -1, and so never learn of the next one.
            # Its admin client, which health checks use, never lets Metadata create topics.
            is_working = not is_listing and (self._is_group_member or request["may_create"])
            for partition in partitions:
                partition.update(error=NONE, leader=other if is_working else -1)
        return False
