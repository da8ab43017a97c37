"""Groups: their offsets and leases, and the metadata of Kafka's groups."""

from __future__ import annotations

from ...errors import LeaseLost, Refused, UnknownGroup, unknown_stream
from ...model.types import CommitReceipt, LeaseGrant
from ..commands import AcquireLease, CommitOffset, DeleteGroup, ForgetOffset, PutGroup, ReleaseLease
from ..replicated_state import ReplicatedState


def commit_offset(
    state: ReplicatedState, command: CommitOffset, index: int, term: int
) -> CommitReceipt | Refused:
    stream = state.position_stream(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    state.groups.advance_clock(state.lease_time(command))
    refusal = stream.refusal_of_commit(command, term)
    refusal = refusal or state.groups.refusal_of(command, stream.next_offset)
    stale = state.group_metadata.refusal_of(command.group, command.stream, command.committer)
    refusal = stale or refusal
    return refusal or state.groups.commit(command, stream, index, term)


def acquire_lease(
    state: ReplicatedState, command: AcquireLease, index: int, term: int
) -> LeaseGrant | Refused:
    stream = state.position_stream(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    state.groups.advance_clock(state.lease_time(command))
    return state.groups.acquire(command, stream, index, term)


def release_lease(
    state: ReplicatedState, command: ReleaseLease, index: int, term: int
) -> Refused | None:
    if state.position_stream(command.stream) is None:
        return unknown_stream(command.stream)
    state.groups.advance_clock(state.lease_time(command))
    return state.groups.release(command)


def delete_group(
    state: ReplicatedState, command: DeleteGroup, index: int, term: int
) -> Refused | None:
    state.groups.advance_clock(state.lease_time(command))
    if state.group_metadata.has_members(command.name):
        return LeaseLost(f"the group {command.name} has consumers: stop them first")
    refusal = state.groups.delete(command.name)
    if isinstance(refusal, UnknownGroup | None) and state.group_metadata.forget(command.name):
        return None
    return refusal


def put_group(state: ReplicatedState, command: PutGroup, index: int, term: int) -> Refused | None:
    generation_before = state.group_metadata.generation_of(command.name)
    refusal = state.group_metadata.put(command)
    if refusal is None:
        state.open_transactions.drop_for_group(command, generation_before)
    return refusal


def forget_offset(
    state: ReplicatedState, command: ForgetOffset, index: int, term: int
) -> Refused | None:
    state.groups.advance_clock(state.lease_time(command))
    return state.groups.forget(command.group, command.stream)
