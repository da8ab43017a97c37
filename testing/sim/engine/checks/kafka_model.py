"""A reference model of Kafka group metadata and of open Kafka transactions.

Like `group_model.py`, which feeds it, it implements the rules in their simplest form:

- A member's commit is accepted only if the newest group metadata has the member and its generation.
- A commit writes each batch and offset that was accepted since the last end, once and in order,
  whether it was in memory or in a staging stream.
- No transaction is committed while a part is refused, after its timeout, or after a restore.
- A node keeps a staging stream until its own files have no reference to it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from msgspec import structs

from cute_logger.replication.errors import StaleMember
from cute_logger.replication.levels import FIRST_LEVEL, PREPARED_TRANSACTIONS
from cute_logger.replication.model.types import TransactionReceipt
from cute_logger.replication.state.commands import (
    AppendBatch,
    Command,
    CommitOffset,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    PutGroup,
    RefuseParts,
    Transact,
    WriteId,
)
from cute_logger.replication.state.machine import StateMachine

KafkaCommand = PutGroup | HoldBatch | HoldOffsets | RefuseParts | EndTransaction
TRANSACTION_MS = 3_000
"""The transaction timeout with which the simulator's Kafka producers register."""


@dataclass(slots=True)
class ModelTransaction:
    ends_at: int
    appends: dict[WriteId, AppendBatch] = field(default_factory=dict)
    commits: list[CommitOffset] = field(default_factory=list)
    refused: set[WriteId] = field(default_factory=set)


def receipts_by_batch(
    result: TransactionReceipt, sent: Sequence[tuple[str, int]]
) -> TransactionReceipt:
    """Split the append receipts of a Kafka commit into one receipt per batch sent.

    The commit returns a single receipt for all batches of a staging stream. `sent` lists each
    batch's stream and record count. If they do not match the commit, the result has no appends.
    """
    places = {
        name: [
            (each, offset)
            for each in result.appends
            if each.stream == name
            for offset in range(each.first_offset, each.last_offset + 1)
        ]
        for name in {each.stream for each in result.appends}
    }
    parts = []
    for name, count in sent:
        taken, places[name] = places.get(name, [])[:count], places.get(name, [])[count:]
        if len(taken) == count:
            whole, first = taken[0]
            last = taken[-1][1]
            parts.append(structs.replace(whole, first_offset=first, last_offset=last, count=count))
    is_whole = len(parts) == len(sent) and not any(places.values())
    return replace(result, appends=parts if is_whole else [])


class KafkaModel:
    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self._violate = violate
        self._group_metadata: dict[str, tuple[int, set[str]]] = {}
        """Generation and members by group."""
        self._open: dict[tuple[int, int], ModelTransaction] = {}
        self._level = FIRST_LEVEL

    def on_level_raised(self, level: int) -> None:
        self._level = max(self._level, level)

    def on_deleted(self, stream: str) -> None:
        """Drop the held writes to a deleted stream. Below level 10, its transactions are lost."""
        if self._level < PREPARED_TRANSACTIONS:
            return
        for held in self._open.values():
            held.appends = {at: each for at, each in held.appends.items() if each.stream != stream}
            held.commits = [each for each in held.commits if each.stream != stream]

    def on_restored(self) -> None:
        self._group_metadata.clear()
        self._open.clear()

    def _is_stale(self, commit: CommitOffset) -> bool:
        by, (generation, members) = (
            commit.committer,
            self._group_metadata.get(commit.group, (0, set())),
        )
        return by is not None and (by.member not in members or by.generation != generation)

    def check_staging_streams(self, node_id: str, machine: StateMachine) -> None:
        referenced = {
            reference.staging_id
            for stream in machine.streams.values()
            for reference in stream.references
        }
        referenced |= {run.staging_id for _, run in machine.backlog.compactions if run.staging_id}
        if not referenced <= machine.staging_streams.keys():
            self._violate("a link leads nowhere", f"{node_id} lacks one of the sides {referenced}")

    def split(self, command: Command, result: Any) -> Any:
        """Return `result`, split into one receipt per batch if it is a Kafka commit's receipt."""
        if not isinstance(command, EndTransaction) or not isinstance(result, TransactionReceipt):
            return result
        held = self._open.get(command.producer, ModelTransaction(0))
        return receipts_by_batch(
            result, [(each.stream, each.count) for each in held.appends.values()]
        )

    def on_applied(self, command: KafkaCommand, result: Any, log_ms: int) -> Transact | None:
        """Update the model with a command; return the transaction that it committed, if any."""
        if isinstance(command, PutGroup):
            self._group_metadata[command.name] = (
                command.metadata.generation,
                {*command.metadata.members},
            )
        elif isinstance(command, EndTransaction):
            return self._on_ended(command, result, log_ms)
        elif isinstance(command, HoldOffsets) and isinstance(result, StaleMember | None):
            is_stale = any(map(self._is_stale, command.commits))
            if is_stale != (result is not None):
                self._violate("a commit that does not count", f"{command}: {result!r}")
        if result is None and not isinstance(command, PutGroup):
            held = self._open.setdefault(
                command.producer, ModelTransaction(log_ms + TRANSACTION_MS)
            )
            if isinstance(command, HoldBatch):
                part = command.append.stream, command.sequence
                held.appends[part] = command.append
                held.refused.discard(part)
            elif isinstance(command, HoldOffsets):
                held.commits += command.commits
            elif isinstance(command, RefuseParts):
                held.refused.update(command.parts)
        return None

    def _on_ended(self, command: EndTransaction, result: Any, log_ms: int) -> Transact | None:
        held = self._open.pop(command.producer, None)
        if not isinstance(result, TransactionReceipt):
            if command.commits and result is None and held is not None:
                self._violate("committed but lost", f"{command}: {held}")
            return None
        if held is None or held.refused or held.ends_at <= log_ms:
            self._violate("part of a transaction", f"{command} at {log_ms}: {held}")
            return None
        if (len(held.appends), len(held.commits)) != (len(result.appends), len(result.commits)):
            self._violate("part of a transaction", f"{result} instead of {held}")
            return None
        appends = [*held.appends.values()]
        if self._level >= PREPARED_TRANSACTIONS:  # a limit that was lowered since does not apply
            appends = [structs.replace(append, record_bytes_max=0) for append in appends]
        return Transact(appends, held.commits, None, b"", command.timestamp)
