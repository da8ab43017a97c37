"""The coordinator of all consumer groups, which is the Raft leader."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from ....common.units import MiB
from ...requests.admission.context import Budget, Context
from ...requests.problems import Problem
from ..protocol.errors import (
    GROUP_FULL,
    NON_EMPTY_GROUP,
    NOT_COORDINATOR,
    Refusal,
)
from .group import EMPTY, Group

MEMBERS_BYTES_MAX: Final = 32 * MiB
"""Limit of all members' metadata and assignments together: enough for 10,000 members."""
GROUPS_MAX: Final = 10_000
"""Limit of groups; at the limit, empty ones are forgotten."""
_WATCH_S: Final = 0.1
"""Interval of the check that this node still leads, while it has groups."""


class Coordinator:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._groups: dict[str, Group] = {}
        self.room = Budget("members of groups", MEMBERS_BYTES_MAX)
        self._term = 0
        """The term in which the groups were made."""
        self._watch: asyncio.TimerHandle | None = None

    def groups(self) -> Mapping[str, Group]:
        """Return the groups by name. Raises Refusal if another node leads."""
        self.check_leading()
        return self._groups

    def has_members(self, name: str) -> bool:
        group = self._groups.get(name)
        return group is not None and group.state != EMPTY

    def find(self, name: str) -> Group:
        """Return a group, a new one if there is none. Raises Refusal."""
        self.check_leading()
        group = self._groups.get(name)
        if group is None:
            if len(self._groups) >= GROUPS_MAX:
                self._make_room()
            group = self._groups[name] = Group(name, self.room)
            if self._watch is None:
                self._watch_leadership()
        return group

    def remove(self, name: str) -> bool:
        """Forget a group; return whether there was one. Raises Refusal if it has members."""
        self.check_leading()
        if self.has_members(name):
            raise Refusal(NON_EMPTY_GROUP, f"{name} has members")
        return self._groups.pop(name, None) is not None

    def _make_room(self) -> None:
        for name in [each.name for each in self._groups.values() if each.state == EMPTY]:
            del self._groups[name]
        if len(self._groups) >= GROUPS_MAX:
            raise Refusal(GROUP_FULL, "there are too many groups with members")

    def check_leading(self) -> None:
        """Raise Refusal unless this node leads, Problem while it recovers; forget stale groups."""
        status = self._context.live_replica().status
        if self._groups and (not status.is_leader or status.term != self._term):
            self._forget()
        if not status.is_leader:
            raise Refusal(NOT_COORDINATOR, "another node leads")
        self._term = status.term

    def _forget(self) -> None:
        groups, self._groups = self._groups, {}
        for group in groups.values():
            group.end(Refusal(NOT_COORDINATOR, "another node leads"))

    def _watch_leadership(self) -> None:
        """Check leadership periodically, so that waiting members soon hear that it has moved."""
        with contextlib.suppress(Refusal, Problem):
            self.check_leading()
        self._watch = None
        if self._groups:
            self._watch = asyncio.get_running_loop().call_later(_WATCH_S, self._watch_leadership)
