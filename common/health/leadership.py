"""The rules for who may lead, and for when a leader accepts appends.

The leader applies them to what it knows now. `cute cluster can-stop` applies them to the cluster
that a stop would leave (`outlook.py`), so the two cannot disagree.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol


class Disk(Protocol):
    """A voter's disk, as the voter last reported it to a leader."""

    @property
    def is_short(self) -> bool: ...
    @property
    def is_full(self) -> bool: ...


class Voter(NamedTuple):
    """A voter as a leader knows it. A new leader assumes space until the voter reports."""

    id: str
    is_short: bool = False
    is_full: bool = False
    is_drained: bool = False
    is_electable: bool = True


def is_electable(voter: str, heard: Collection[str], voters: Collection[str]) -> bool:
    """Return whether `voter` and the nodes that it hears form a majority of `voters`."""
    return 2 * sum(each == voter or each in heard for each in voters) > len(voters)


def majority_has_room(
    connected: Collection[Disk], absent: Collection[Disk], *, is_leader_short: bool
) -> bool:
    """Return whether a majority could store an append without touching its disk reserve.

    `connected` and `absent` are the leader's other voters. An absent one counts with the space it
    last had, but cannot substitute for a full one, which accepts no entries.
    """
    followers = [*connected, *absent]
    counted = connected if any(each.is_full for each in followers) else followers
    roomy = sum(not each.is_short for each in counted) + (not is_leader_short)
    return 2 * roomy > 1 + len(followers)


def may_succeed(follower: Voter, *, is_leader_short: bool) -> bool:
    """Return whether a leader may hand over to a connected follower of its own accord.

    A drained follower takes over only from a leader that refuses all appends for lack of space.
    """
    is_willing = is_leader_short or not follower.is_drained
    return is_willing and follower.is_electable and not follower.is_short


def successor_rank(follower: Voter) -> tuple[bool, ...]:
    """Return a key that is highest for the followers that a leader prefers to hand over to."""
    return follower.is_electable, not follower.is_short, not follower.is_drained
