"""The refusal of a duplicate transaction whose work has since been undone.

A transaction's key outlives its streams and groups, so a rebuild that reuses keys would get
receipts and store nothing. The key cannot be forgotten: the other streams would get their parts
twice, and a late copy would undo a rewind. Apply still finds a duplicate; only the response
differs.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from ...common.partitions import is_global_order
from ..errors import Refused, TransactionUndone
from ..model.types import DoneJobs, TransactionReceipt
from ..state.commands import CommitOffset, Transact
from ..state.groups import GroupTable
from ..state.machine import StateMachine
from ..state.transactions import attribute_refusal


def check_not_undone(machine: StateMachine, command: Transact, receipt: TransactionReceipt) -> None:
    """Raise TransactionUndone if a part of the duplicate's `receipt` no longer holds.

    A missing stream does not count, nor do records that a trim, retention or compaction removed.
    """
    refusal = next(_undone_parts(machine, command, receipt), None)
    if refusal is not None:
        refusal.facts["receipt"] = msgspec.to_builtins(receipt)
        raise refusal


def _undone_parts(
    machine: StateMachine, command: Transact, receipt: TransactionReceipt
) -> Iterator[Refused]:
    for at, appended in enumerate(receipt.appends):
        stream = machine.streams.get(appended.stream)
        # The checkpoints of older builds have no stream ids.
        if stream is not None and appended.id not in (None, stream.identity):
            cause = f"stream {stream.name} was then recreated or restored"
            refusal = _refusal(cause, stream=stream.name, id=stream.identity)
            yield attribute_refusal(refusal, "appends", at)
    for at, commit in enumerate(command.commits):
        has_stream = machine.position_stream(commit.stream) is not None
        if has_stream and not _is_committed(machine.groups, commit):
            yield attribute_refusal(_group_refusal(commit), "commits", at)
    for done in command.jobs:
        if done.stream in machine.streams and not _are_finished(machine.groups, done):
            # Clients take the part `jobs` as proof that no attempt was applied, so it is not named.
            yield _group_refusal(done)


def _is_committed(groups: GroupTable, commit: CommitOffset) -> bool:
    """Return whether the group is at or after the position of `commit`."""
    position = groups.find(commit.group, commit.stream)
    if position is None or position.offset is None:
        return False
    if position.offset == commit.offset and is_global_order(commit.stream):
        return position.metadata >= commit.metadata
    return position.offset >= commit.offset


def _are_finished(groups: GroupTable, done: DoneJobs) -> bool:
    """Return whether the group will get none of these jobs again."""
    queue = groups.jobs.find(done.group, done.stream)
    if queue is not None:
        return all(offset < queue.read_to and offset not in queue.open for offset in done.offsets)
    position = groups.find(done.group, done.stream)
    committed = 0 if position is None or position.offset is None else position.offset
    return all(offset < committed for offset in done.offsets)


def _group_refusal(part: CommitOffset | DoneJobs) -> TransactionUndone:
    cause = f"group {part.group} was then rewound or deleted, or its stream recreated"
    return _refusal(cause, group=part.group, stream=part.stream)


def _refusal(cause: str, **facts: str) -> TransactionUndone:
    return TransactionUndone(
        f"the transaction with this Idempotency-Key was applied earlier, but {cause};"
        " use a new key, and omit the parts that still stand, or they are applied twice",
        **facts,
    )
