"""A group that uses Kafka's consumer protocol (KIP-848), in which the coordinator assigns.

A change of members, subscriptions or topics makes a new target assignment due. The next heartbeat
computes it (`assignors.py`) under a new group epoch, and each member then moves towards its target
with its own heartbeats (`reconciliation.py`). No member waits for the whole group.

Everything but the timers and the patterns' matches is in the group metadata, so the next Raft
leader continues even a rebalance.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

from msgspec.structs import replace

from cute_logger.common.partitions import topic_of
from cute_logger.replication.api.group_metadata import GroupMetadataStore
from cute_logger.replication.model.group_metadata import (
    TOPIC_BYTES,
    ConsumerState,
    GroupMetadata,
    MemberRow,
)

from ...requests.budgets import Budget
from ...requests.problems import Problem
from ..protocol.errors import (
    FENCED_INSTANCE_ID,
    FENCED_MEMBER_EPOCH,
    GROUP_FULL,
    UNKNOWN_MEMBER_ID,
    UNRELEASED_INSTANCE_ID,
    Refusal,
)
from .assignors import ASSIGNORS, DEFAULT_ASSIGNOR, Topic
from .group import EMPTY, STABLE
from .member import CONSUMER
from .pending_metadata import PendingMetadata
from .rebalance_log import RebalanceLog
from .reconciliation import Owned, as_owned, reconcile

ASSIGNING: Final = "Assigning"
RECONCILING: Final = "Reconciling"
JOIN: Final = 0
LEAVE: Final = -1
AWAY: Final = -2
"""Special member epochs. A static member that is away keeps its partitions for one session."""
MEMBERS_MAX: Final = 1000
"""Maximum number of members of one group, which bounds the time to compute an assignment."""


@dataclass(slots=True, eq=False)
class Consumer:
    """A member of a `ConsumerGroup`. Only `row` is replicated."""

    row: MemberRow
    session: asyncio.TimerHandle | None = None
    revocation: asyncio.TimerHandle | None = None
    """The timer that removes the member unless it revokes its partitions in time."""
    heard_epoch: int = 0
    """The epoch in its last heartbeat to this leader."""
    connection: int = 0
    """The `Origin.number` of that heartbeat's connection."""
    is_informed: bool = False
    """Whether it has reported its current assignment back."""

    @property
    def state(self) -> ConsumerState:
        assert self.row.consumer is not None
        return self.row.consumer

    @property
    def pattern(self) -> tuple[str, str]:
        """Its pattern and token name; members with the same ones match the same topics."""
        return self.state.pattern, self.state.reader

    def has_epoch(self, epoch: int) -> bool:
        """Return whether the client can be at `epoch`; responses with later ones may be lost."""
        return max(self.state.previous_epoch, self.heard_epoch) <= epoch <= self.state.epoch


class ConsumerGroup:
    """One group's members and their assignments, charged to the coordinator's memory budget."""

    protocol_type: Final = CONSUMER

    def __init__(
        self,
        name: str,
        room: Budget,
        pending_metadata: PendingMetadata,
        metadata: GroupMetadata,
        store: GroupMetadataStore,
        log: RebalanceLog,
    ) -> None:
        """Restore the group from `metadata`, giving each member its full timeouts."""
        self.name = name
        self._room = room
        self.pending_metadata = pending_metadata
        self._store = store
        self.generation = metadata.generation
        """The group epoch, which increases with each target assignment."""
        self.protocol = metadata.protocol or DEFAULT_ASSIGNOR
        self._is_due = not metadata.is_stable
        """Whether members or subscriptions have changed since the last target assignment."""
        self._reason = "the leader changed"
        """The first cause for which the assignment `_is_due`."""
        self._log = log
        self._topics_version: object = None
        self._topics: dict[str, tuple[int, list[str]]] | None = None
        """Number and streams of each topic in the target assignment, if this leader computed it."""
        self._no_room_at: object = None
        """The topics' version and the free memory when an assignment last did not fit."""
        self._matches: dict[tuple[str, str], tuple[str, ...]] = {}
        """The matching topics by `Consumer.pattern`, once this leader has had a heartbeat."""
        self.members = {key: Consumer(row) for key, row in metadata.members.items()}
        self._taken = set[str]()
        """Streams that a member owns or has yet to revoke."""
        for member in self.members.values():
            room.take(member.row.size)
            self._taken.update(member.state.assigned, member.state.revoking)
            self._renew_session(member)
            self._start_revocation_timer(member)

    @property
    def state(self) -> str:
        if not self.members:
            return EMPTY
        if self._is_due:
            return ASSIGNING
        is_stable = all(each.state.is_reconciled(self.generation) for each in self.members.values())
        return STABLE if is_stable else RECONCILING

    @property
    def must_assign(self) -> bool:
        """Whether the next heartbeat has to check the target assignment, which is costly."""
        return self._is_due or self._store.topics_version != self._topics_version

    def subscribed_topics(self) -> set[str]:
        return set[str]().union(*(topics for topics, _ in self._subscriptions()))

    def _subscriptions(self) -> list[tuple[set[str], list[Consumer]]]:
        """Return each distinct subscription with its members; most groups have only one.

        Until a new leader has matched a member's pattern, the topics of its target stand in for the
        matches, so that it keeps its partitions.
        """
        found: dict[object, tuple[set[str], list[Consumer]]] = {}
        for member in self.members.values():
            state, matches = member.state, self._matches.get(member.pattern)
            key: object = state.topics, member.pattern
            if state.pattern and matches is None:
                key, matches = member, tuple(map(topic_of, state.target))
            if key not in found:
                found[key] = {*state.topics, *(matches or ())}, []
            found[key][1].append(member)
        return list(found.values())

    # ---- membership

    def member(self, member_id: str, instance: str | None) -> Consumer:
        """Return a member; an admin client names only its instance. Raises Refusal."""
        member = self.members.get(member_id)
        if instance is not None and (member is None or member.row.instance != instance):
            member = self._static_member(instance)
            if member is not None and member_id:
                raise Refusal(FENCED_INSTANCE_ID, f"another member has the instance id {instance}")
        if member is None:
            raise Refusal(UNKNOWN_MEMBER_ID, "unknown member id: rejoin the group")
        return member

    def _static_member(self, instance: str | None) -> Consumer | None:
        if instance is None:
            return None
        return next((m for m in self.members.values() if m.row.instance == instance), None)

    def current_member(
        self, member_id: str, instance: str | None, epoch: int, owned: Owned | None
    ) -> Consumer:
        """Return the member that sent a heartbeat. Raises Refusal if it has to rejoin."""
        member = self.member(member_id, instance)
        state = member.state
        if not member.has_epoch(epoch) or (
            epoch < state.epoch
            and owned
            and not owned <= as_owned(state.assigned) | as_owned(state.revoking)
        ):
            raise Refusal(FENCED_MEMBER_EPOCH, f"expected member epoch {state.epoch}, got {epoch}")
        return member

    def join(self, row: MemberRow) -> Consumer:
        """Add a member, or let it continue as its former self. Raises Refusal, Problem."""
        known = self._static_member(row.instance) or self.members.get(row.id)
        if known is None:
            if len(self.members) >= MEMBERS_MAX:
                raise Refusal(GROUP_FULL, f"group {self.name} already has {MEMBERS_MAX} members")
            self._room.take(row.size)
            known = self.members[row.id] = Consumer(row)
            self.pending_metadata.update(row)
            self._request_assignment("a member joined")
        elif (former := known.row.id) == row.id:
            self._put_row(known, replace(row, consumer=known.state))
        elif known.state.epoch != AWAY or row.id in self.members:
            detail = f"instance id {row.instance} is in use until its member leaves or times out"
            raise Refusal(UNRELEASED_INSTANCE_ID, detail)
        else:
            self._put_row(known, replace(row, consumer=known.state))
            self.members[row.id] = self.members.pop(former)
            self.pending_metadata.remove(former, is_stable=not self._is_due)
        self._renew_session(known)
        return known

    def remove(self, member_id: str, instance: str | None) -> None:
        """Remove a member by request. Raises Refusal."""
        self.leave(self.member(member_id, instance))

    def leave(self, member: Consumer, reason: str = "a member left") -> None:
        self._release(member)
        self.pending_metadata.remove(member.row.id)
        self._mark_due(reason)

    def suspend(self, member: Consumer) -> None:
        """Keep a static member's partitions for the instance that replaces it."""
        self._set_state(member, replace(member.state, epoch=AWAY, revoking={}))
        self._renew_session(member)

    def end(self, _: Refusal) -> None:
        """Cancel the timers and release all members; no request ever waits in this group."""
        for member in list(self.members.values()):
            self._release(member)

    def _release(self, member: Consumer) -> None:
        for timer in (member.session, member.revocation):
            if timer is not None:
                timer.cancel()
        self._taken.difference_update(member.state.assigned, member.state.revoking)
        self._room.give_back(member.row.size)
        del self.members[member.row.id]
        self._drop_matches(member.pattern)

    def _renew_session(self, member: Consumer) -> None:
        if member.session is not None:
            member.session.cancel()
        member.session = self._schedule_leave(member, member.row.session_ms)

    def _start_revocation_timer(self, member: Consumer) -> None:
        if member.revocation is not None:
            member.revocation.cancel()
        if member.state.revoking:
            member.revocation = self._schedule_leave(member, member.row.rebalance_ms)

    def _schedule_leave(self, member: Consumer, delay_ms: int) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(delay_ms / 1000, self.leave, member, "a member timed out")

    # ---- heartbeats

    def subscribe(self, member: Consumer, row: MemberRow, matches: tuple[str, ...]) -> None:
        """Record a member's settings and its pattern's matches. Raises Problem `throttled`."""
        old, new, old_pattern = member.state, row.consumer, member.pattern
        assert new is not None
        pattern = new.pattern, new.reader
        if pattern == old_pattern or pattern in self._matches:
            with suppress(Problem):  # a new topic without room waits, and fails no member
                self._set_matches(pattern, matches)
        else:
            self._set_matches(pattern, matches)
        try:
            self._put_row(member, row)
        finally:
            if pattern != old_pattern:
                self._drop_matches(pattern)
                self._drop_matches(old_pattern)
        if (new.topics, pattern, new.assignor) != (old.topics, old_pattern, old.assignor):
            self._request_assignment("a subscription changed")

    def _set_matches(self, pattern: tuple[str, str], matches: tuple[str, ...]) -> None:
        known = self._matches.get(pattern)
        if pattern[0] and matches is not known and matches != known:
            self._resize(TOPIC_BYTES * (len(matches) - len(known or ())))
            self._matches[pattern] = matches
            self._topics_version = self._topics = self._no_room_at = None

    def _drop_matches(self, pattern: tuple[str, str]) -> None:
        """Forget a pattern's matches unless a member uses it."""
        if pattern in self._matches and all(m.pattern != pattern for m in self.members.values()):
            self._room.give_back(TOPIC_BYTES * len(self._matches.pop(pattern)))

    def _resize(self, growth: int) -> None:
        self._room.take(max(growth, 0))
        self._room.give_back(max(-growth, 0))

    def heartbeat(self, member: Consumer, epoch: int, owned: Owned | None) -> None:
        """Renew a member's session, and move it towards its target. Raises Problem `throttled`."""
        member.heard_epoch = epoch
        self._renew_session(member)
        now = self._store.topics_version, self._room.bytes_max - self._room.taken
        if member.state.epoch == JOIN:
            self._assign()
        elif self._no_room_at != now:
            try:
                self._assign()
            except Problem:  # without room for a new assignment, the old one stays
                self._no_room_at = now
        state = reconcile(member.state, self.generation, epoch, owned, self._taken)
        if state.epoch != member.state.epoch:
            state = replace(state, previous_epoch=epoch)
        self._set_state(member, state)
        if owned is not None:
            # At an old epoch it may yet adopt an earlier assignment, with partitions it has lost.
            member.is_informed = epoch == state.epoch and owned == as_owned(state.assigned)

    def _mark_due(self, reason: str) -> None:
        if not self._is_due:
            self._reason = reason
        self._is_due, self._no_room_at = True, None

    def _request_assignment(self, reason: str) -> None:
        self._mark_due(reason)
        self._record_group_fields()

    def _record_group_fields(self) -> None:
        self.pending_metadata.set_group_fields(
            GroupMetadata(
                self.generation,
                CONSUMER,
                self.protocol,
                is_stable=not self._is_due,
                is_incremental=True,
            )
        )

    def _set_state(self, member: Consumer, state: ConsumerState) -> None:
        if state is not member.state and state != member.state:
            self._put_row(member, replace(member.row, consumer=state))

    def _put_row(self, member: Consumer, row: MemberRow) -> None:
        """Replace a member's row. Raises Problem `throttled` if it grows beyond the budget."""
        if row == member.row:
            return
        self._resize(row.size - member.row.size)
        old, member.row = member.state, row
        new = member.state
        self.pending_metadata.update(row)
        self._taken.difference_update(old.assigned, old.revoking)
        self._taken.update(new.assigned, new.revoking)
        if new.assigned != old.assigned:
            member.is_informed = False
        if new.revoking != old.revoking:
            self._start_revocation_timer(member)

    # ---- the target assignment

    def _assign(self) -> None:
        """Compute the target assignment if its inputs have changed. Raises Problem `throttled`."""
        if not self.must_assign:
            return
        found = ((name, self._store.topic(name)) for name in sorted(self.subscribed_topics()))
        topics = {name: topic for name, topic in found if topic is not None}
        if self._is_due or topics != self._topics:
            votes = Counter(each.state.assignor for each in self.members.values())
            assignor = max(ASSIGNORS, key=votes.__getitem__)
            rows = self._new_targets(assignor, topics)
            growths = {member: row.size - member.row.size for member, row in rows.items()}
            self._room.take(growth := max(sum(growths.values()), 0))  # all of them, or none
            self._room.give_back(growth)
            for member in sorted(rows, key=growths.__getitem__):
                self._put_row(member, rows[member])
            if rows or self._is_due:
                reason = self._reason if self._is_due else "the topics changed"
                self.generation, self.protocol, self._is_due = self.generation + 1, assignor, False
                self._log.record(self.name, self.generation, len(self.members), reason)
                self._record_group_fields()
        self._topics_version, self._topics = self._store.topics_version, topics

    def _new_targets(
        self, assignor: str, topics: dict[str, tuple[int, list[str]]]
    ) -> dict[Consumer, MemberRow]:
        """Run an assignor; return the new rows of the members whose target changes."""
        members = self.members.values()
        subscriptions = self._subscriptions()
        wanted_by: dict[str, list[int]] = {name: [] for name in topics}
        for nth, (names, _) in enumerate(subscriptions):
            for name in topics.keys() & names:
                wanted_by[name].append(nth)

        @cache
        def subscribers(*nths: int) -> tuple[str, ...]:
            rows = (member.row for nth in nths for member in subscriptions[nth][1])
            # A static member keeps its place, and so its ranges, under a new member id.
            return tuple(row.id for row in sorted(rows, key=lambda row: row.instance or row.id))

        targets = ASSIGNORS[assignor](
            [Topic(each, subscribers(*wanted_by[name])) for name, (_, each) in topics.items()],
            {member.row.id: member.state.target for member in members},
        )
        numbers = {stream: number for number, streams in topics.values() for stream in streams}
        rows = {}
        for member in members:
            target = {stream: numbers[stream] for stream in targets[member.row.id]}
            if target != member.state.target:
                rows[member] = replace(member.row, consumer=replace(member.state, target=target))
        return rows
