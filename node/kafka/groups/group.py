"""One group's members, and how they agree on assignments: Kafka's classic rebalance protocol.

    EMPTY ──join──> JOINING ──all have joined, or the time is over──> SYNCING ──the leader's
      ^               ^  │                                              │       assignment──> STABLE
      └───nobody──────┼──┘                                              │                       │
                      └──────────── a member comes, goes, or changes ───┴───────────────────────┘

A member that is silent for longer than its session is gone. One with an instance id is *static*: it
comes back under that name within its session, and nobody has to stop for it.

Nothing here is replicated. When another node leads, members join again there, as in any rebalance.
Until it completes, offset commits are accepted from all former members.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from ....common.units import KiB
from ...requests.admission.context import Budget
from ..protocol.errors import (
    FENCED_INSTANCE_ID,
    ILLEGAL_GENERATION,
    INCONSISTENT_GROUP_PROTOCOL,
    REBALANCE_IN_PROGRESS,
    UNKNOWN_MEMBER_ID,
    Refusal,
)
from ..protocol.fields import Values

EMPTY: Final = "Empty"
JOINING: Final = "PreparingRebalance"
SYNCING: Final = "CompletingRebalance"
STABLE: Final = "Stable"
MEMBER_BYTES: Final = 3 * KiB
"""Bytes counted for each member and each promised id, beside its metadata."""
PROTOCOLS_MAX: Final = 100
"""Limit of the protocols that one member may offer."""
INITIAL_DELAY_S: Final = 0.1
"""Time that the first member waits for others, also after a failover."""


@dataclass(slots=True, eq=False)
class Member:
    """A member, as its last JoinGroup described it."""

    id: str
    """The member id; empty before the first join."""
    instance: str | None
    client: str
    host: str
    session_s: float
    rebalance_s: float
    protocols: dict[str, bytes]
    """Metadata for the group's leader by supported protocol, the preferred one first."""
    assignment: bytes = b""
    answer: asyncio.Future[Values] | None = None
    """The pending answer to its JoinGroup or SyncGroup."""
    silence: asyncio.TimerHandle | None = None

    @property
    def waits(self) -> bool:
        return self.answer is not None and not self.answer.done()

    @property
    def size(self) -> int:
        """Bytes that the member holds of the budget that all members share."""
        said = sum(len(name) + len(data) for name, data in self.protocols.items())
        return MEMBER_BYTES + len(self.instance or "") + said + len(self.assignment)

    def tell(self, answer: Values | Refusal) -> None:
        """Answer the request that waits, if one does."""
        if self.answer is None or self.answer.done():
            return
        if isinstance(answer, Refusal):
            self.answer.set_exception(answer)
        else:
            self.answer.set_result(answer)


class Group:
    def __init__(self, name: str, room: Budget) -> None:
        self.name = name
        self._room = room
        self.state = EMPTY
        self.generation = 0
        """Count of rebalances completed since this node became leader."""
        self.protocol_type = ""
        self.protocol: str | None = None
        self.leader: str | None = None
        self.members: dict[str, Member] = {}
        self._promised: dict[str, asyncio.TimerHandle] = {}
        """Expiry timers of ids that new members were given and have not joined with yet."""
        self._timer: asyncio.TimerHandle | None = None
        """The timeout of the states JOINING and SYNCING."""
        self._is_in_initial_delay = False
        """Whether the group still waits `INITIAL_DELAY_S` for more members."""

    # ---- joining

    def promise(self, client: str, session_s: float) -> str:
        """Return an id for a new member to join with. Raises Problem `throttled`.

        If this answer is lost, no member is left behind.
        """
        self._room.take(MEMBER_BYTES)
        member_id = f"{client}-{uuid.uuid4()}"
        loop = asyncio.get_running_loop()
        self._promised[member_id] = loop.call_later(session_s, self._forget, member_id)
        return member_id

    def _forget(self, member_id: str) -> None:
        self._redeem(member_id)
        self._check_joined()

    def _redeem(self, member_id: str) -> None:
        self._promised.pop(member_id).cancel()
        self._room.give_back(MEMBER_BYTES)

    def join(self, member: Member, protocol_type: str) -> asyncio.Future[Values]:
        """Add or update a member; return its future answer. Raises Refusal, Problem `throttled`."""
        known = self._known(member)
        self._check_protocols(member, known, protocol_type)
        self._room.take(member.size)
        if member.id in self._promised:
            self._redeem(member.id)
        goes_on, leader = known is not None and self._goes_on(known, member), self.leader
        if not goes_on:
            self._rebalance()
        member.id = member.id or f"{member.instance or member.client}-{uuid.uuid4()}"
        if known is not None:
            self._replace(known, member)
        self.members[member.id] = member
        self.protocol_type = protocol_type
        answer = member.answer = asyncio.get_running_loop().create_future()
        if goes_on:  # a group's leader that is told its former id does not assign anew
            member.tell(self._joined(member) | {"leader": leader})
        self.heard(member)
        self._check_joined()
        return answer

    def _known(self, member: Member) -> Member | None:
        """Return the existing member that this one replaces, if any. Raises Refusal."""
        if not self.generation and member.id not in (*self.members, *self._promised):
            member.id = ""  # the id is from an earlier Raft leader
        if not member.id:
            return self._static(member.instance)
        if member.id in self._promised:
            return None
        return self.member(member.id, member.instance)

    def _static(self, instance: str | None) -> Member | None:
        if instance is None:
            return None
        return next((each for each in self.members.values() if each.instance == instance), None)

    def member(self, member_id: str, instance: str | None) -> Member:
        """Return a member. Raises Refusal if it is unknown, or fenced by a newer instance."""
        static = self._static(instance)
        if static is not None and member_id not in ("", static.id):
            raise Refusal(FENCED_INSTANCE_ID, f"{instance} has joined again since")
        known = static or self.members.get(member_id)
        if known is None:
            raise Refusal(UNKNOWN_MEMBER_ID, "join again")
        return known

    def current_member(self, member_id: str, instance: str | None, generation: int) -> Member:
        """Return a member of the current generation, and renew its session. Raises Refusal."""
        if self.generation == 0 < generation:
            raise Refusal(REBALANCE_IN_PROGRESS, "another node led: join again")
        member = self.member(member_id, instance)
        if generation != self.generation:
            raise Refusal(ILLEGAL_GENERATION, f"the group's generation is {self.generation}")
        self.heard(member)
        return member

    def check_commit(self, member_id: str, instance: str | None, generation: int) -> None:
        """Raise Refusal if the member's partitions may be another member's by now."""
        if self.generation == 0:  # after a failover, former members may commit what they did
            return
        if generation < 0 and not member_id and not self.members:
            return
        self.current_member(member_id, instance, generation)
        if self.state == SYNCING:
            raise Refusal(REBALANCE_IN_PROGRESS, "join again")

    def _check_protocols(self, member: Member, known: Member | None, protocol_type: str) -> None:
        others = [each for each in self.members.values() if each is not known]
        if (
            not (protocol_type and 0 < len(member.protocols) <= PROTOCOLS_MAX)
            or (others and protocol_type != self.protocol_type)
            or not _common([member, *others])
        ):
            raise Refusal(INCONSISTENT_GROUP_PROTOCOL, "the members have no protocol in common")

    def _goes_on(self, known: Member, member: Member) -> bool:
        """Return whether a join needs no rebalance: its answer was lost, or it has restarted."""
        if known.protocols != member.protocols:
            return False
        if not member.id:
            return self.state == STABLE
        return self.state == SYNCING or (self.state == STABLE and known.id != self.leader)

    def _replace(self, known: Member, member: Member) -> None:
        is_other = known.id != member.id
        known.tell(Refusal(FENCED_INSTANCE_ID if is_other else UNKNOWN_MEMBER_ID, "joined again"))
        member.assignment, known.assignment = known.assignment, b""
        self._remove(known)
        if self.leader == known.id:
            self.leader = member.id

    # ---- leaving

    def leave(self, member: Member) -> None:
        self._remove(member)
        self._rebalance()
        self._check_joined()

    def heard(self, member: Member) -> None:
        """Renew a member's session."""
        if member.silence is not None:
            member.silence.cancel()
        loop = asyncio.get_running_loop()
        member.silence = loop.call_later(member.session_s, self._silent, member)

    def _silent(self, member: Member) -> None:
        if member.waits:
            self.heard(member)
        else:
            self.leave(member)

    # ---- rebalancing

    def _rebalance(self) -> None:
        """Begin a rebalance: all members have to join again."""
        if self.state == JOINING:
            return
        self._tell_waiting(Refusal(REBALANCE_IN_PROGRESS, "join again"))
        self._is_in_initial_delay = self.state == EMPTY
        self.state = JOINING
        self._end_after(
            INITIAL_DELAY_S if self._is_in_initial_delay else self._rebalance_timeout_s(),
            self._agree,
        )

    def _check_joined(self) -> None:
        """Complete the join phase if all members have joined."""
        if self.state != JOINING or self._is_in_initial_delay or self._promised:
            return
        if all(member.waits for member in self.members.values()):
            self._agree()

    def _agree(self) -> None:
        """Complete the join phase with the members that have joined; absent static ones stay."""
        self._is_in_initial_delay = False
        for member in [each for each in self.members.values() if not each.waits]:
            if member.instance is None:
                self._remove(member)
        joined = [member for member in self.members.values() if member.waits]
        if self.members and not joined:
            self._end_after(self._rebalance_timeout_s(), self._agree)
            return
        self.generation += 1
        if not joined:
            self.state, self.protocol, self.leader = EMPTY, None, None
            self._end_after(0, None)
            return
        self.state = SYNCING
        self.protocol = _chosen(list(self.members.values()))
        if self.leader not in [member.id for member in joined]:
            self.leader = joined[0].id
        self._end_after(self._rebalance_timeout_s(), self._drop_silent)
        for member in joined:
            member.tell(self._joined(member) | {"leader": self.leader})
            self.heard(member)

    def _joined(self, member: Member) -> Values:
        """Return the answer to JoinGroup without `leader`. Only the group's leader gets the
        members."""
        assert self.protocol is not None
        told = [
            {
                "member": each.id,
                "instance": each.instance,
                "metadata": [each.protocols[self.protocol]],
            }
            for each in self.members.values()
            if member.id == self.leader
        ]
        return {
            "generation": self.generation,
            "protocol_type": self.protocol_type,
            "protocol": self.protocol,
            "member": member.id,
            "members": told,
        }

    def sync(self, member: Member, assignments: dict[str, bytes]) -> asyncio.Future[Values]:
        """Return the future answer to SyncGroup: the member's assignment.

        Raises Refusal, Problem `throttled`.
        """
        if self.state == JOINING:
            raise Refusal(REBALANCE_IN_PROGRESS, "join again")
        has_assigned = self.state == SYNCING and member.id == self.leader
        if has_assigned:
            self._room.take(sum(len(assignments.get(each, b"")) for each in self.members))
        member.tell(Refusal(REBALANCE_IN_PROGRESS, "asked again"))
        answer = member.answer = asyncio.get_running_loop().create_future()
        if has_assigned:
            self.state = STABLE
            self._end_after(0, None)
            for each in self.members.values():
                self._room.give_back(len(each.assignment))
                each.assignment = assignments.get(each.id, b"")
                each.tell(self._synced(each))
                self.heard(each)
        elif self.state == STABLE:
            member.tell(self._synced(member))
        return answer

    def _synced(self, member: Member) -> Values:
        return {
            "protocol_type": self.protocol_type,
            "protocol": self.protocol,
            "assignment": [member.assignment],
        }

    def _drop_silent(self) -> None:
        """Remove the members that joined and sent no SyncGroup in time."""
        for member in [each for each in self.members.values() if not each.waits]:
            self.leave(member)

    def end(self, refusal: Refusal) -> None:
        """Refuse all waiting members and forget them, because this node has lost leadership."""
        self._tell_waiting(refusal)
        self._end_after(0, None)
        for member in list(self.members.values()):
            self._remove(member)
        for member_id in list(self._promised):
            self._redeem(member_id)

    def _tell_waiting(self, refusal: Refusal) -> None:
        for member in self.members.values():
            member.tell(refusal)

    def _remove(self, member: Member) -> None:
        if member.silence is not None:
            member.silence.cancel()
        member.tell(Refusal(UNKNOWN_MEMBER_ID, "it has left"))
        self._room.give_back(member.size)
        del self.members[member.id]

    def _rebalance_timeout_s(self) -> float:
        return max((member.rebalance_s for member in self.members.values()), default=0.0)

    def _end_after(self, seconds: float, action: Callable[[], None] | None) -> None:
        """Set the current state's timeout to run `action`; None clears it."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        if action is not None:
            self._timer = asyncio.get_running_loop().call_later(seconds, action)


def _common(members: Sequence[Member]) -> list[str]:
    """Return the protocols that all members support, in the first member's order."""
    return [
        name for name in members[0].protocols if all(name in each.protocols for each in members)
    ]


def _chosen(members: Sequence[Member]) -> str:
    """Return the common protocol that most members prefer."""
    common = _common(members)
    votes = Counter(next(n for n in each.protocols if n in common) for each in members)
    return max(common, key=votes.__getitem__)
