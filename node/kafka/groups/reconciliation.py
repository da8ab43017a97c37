"""The steps by which a member of a `ConsumerGroup` reaches its target assignment. No I/O.

1. The member is told to revoke the partitions that are not in its target, and keeps its epoch.
2. It reports that it no longer owns them. They are now free, and it moves to the group's epoch.
3. It gets each partition of its target as soon as that is free.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from cute_logger.common.partitions import split_partition
from cute_logger.replication.model.group_metadata import Claim, ConsumerState

Owned: TypeAlias = set[tuple[int, int]]
"""Partitions as a client names them: the topic's number and the partition's index."""


def as_owned(claims: Mapping[str, Claim]) -> Owned:
    return {(claim.topic, split_partition(stream)[1]) for stream, claim in claims.items()}


def reconcile(
    state: ConsumerState,
    group_epoch: int,
    heard_epoch: int,
    owned: Owned | None,
    taken: Container[str],
) -> ConsumerState:
    """Return a member's state after a heartbeat with `heard_epoch`.

    `owned` is None if the heartbeat does not list the member's partitions. `taken` has the streams
    that any member owns or has yet to revoke. Ownership goes by name, so a partition of a recreated
    topic waits for the owner of its predecessor, which may be reading the new one by now.
    """

    def may_own(claims: Mapping[str, Claim]) -> bool:
        if owned is None:  # a claim with a later epoch was in a response that got lost
            return any(claim.epoch <= heard_epoch for claim in claims.values())
        return not owned.isdisjoint(as_owned(claims))

    if state.is_reconciled(group_epoch) or may_own(state.revoking):
        return state
    target, assigned = state.target, state.assigned
    kept = {name: claim for name, claim in assigned.items() if target.get(name) == claim.topic}
    revoking = {name: claim for name, claim in assigned.items() if name not in kept}
    if may_own(revoking):
        # A new epoch fences commits to the partitions that it has just released.
        epoch = state.epoch + bool(state.revoking)
        return replace(state, epoch=epoch, assigned=kept, revoking=revoking)
    for name, topic in target.items():
        if name not in taken or name in revoking or name in state.revoking:
            kept[name] = Claim(topic, group_epoch)
    return replace(state, epoch=group_epoch, assigned=kept, revoking={})
