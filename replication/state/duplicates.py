"""Duplicate detection. No command is refused permanently before it has been checked here.

A successful append stays a success, regardless of later changes to the stream's settings, to
conditions or to disks. Apply checks here first, and so does the leader before it refuses a command
(`engine/guards.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from ...storage.batches.codec import CODEC_KAFKA
from ..errors import Refused
from ..model.types import Receipt, TransactionReceipt
from .commands import AppendBatch, Command, Transact
from .groups import commit_receipt
from .idempotency_keys import AppendRecord
from .producers import ProducerTable
from .stream import Stream, identity_of
from .transactions import TransactionTable, TxRecord

FirstReceipt: TypeAlias = Receipt | TransactionReceipt


def duplicate_of(
    command: Command,
    streams: Mapping[str, Stream],
    producers: ProducerTable,
    transaction_tables: Iterable[TransactionTable],
    *,
    cluster_id: str | None,
    log_time: int,
) -> FirstReceipt | Refused | None:
    """Return a duplicate's original receipt, a refusal of its key or sequence, or None if new."""
    if isinstance(command, AppendBatch):
        stream = streams.get(command.stream)
        if stream is None:
            return None
        appended: AppendRecord | Refused | None = None
        if command.key is not None:
            appended = stream.keys.find_duplicate(command.key, command.digest, log_time)
        if appended is None and command.producer is not None:
            if command.codec == CODEC_KAFKA:
                appended = producers.kafka_duplicate(command.producer, stream.id, command.count)
            else:
                appended = producers.find_duplicate(command.producer, stream.id, command.digest)
        if isinstance(appended, AppendRecord):
            return receipt(stream.name, stream.identity, appended, duplicate=True)
        return appended
    if isinstance(command, Transact):
        for table in transaction_tables:
            done = table.find_duplicate(command, streams, log_time)
            if isinstance(done, TxRecord):
                return transaction_receipt(command, done, cluster_id, duplicate=True)
            if done is not None:
                return done
    return None


def may_be_duplicate(command: Command) -> bool:
    """Return whether the command has a key or sequence that can identify a duplicate."""
    if isinstance(command, AppendBatch):
        return command.key is not None or command.producer is not None
    return isinstance(command, Transact) and command.key is not None


def receipt(
    stream: str, stream_id: str | None, appended: AppendRecord, *, duplicate: bool
) -> Receipt:
    """Return an append's receipt; `stream_id` is the id that clients know the stream by."""
    return Receipt(
        stream,
        appended.first_offset,
        appended.first_offset + appended.count - 1,
        appended.count,
        appended.timestamp,
        appended.term,
        appended.index,
        duplicate,
        stream_id,
    )


def transaction_receipt(
    command: Transact, done: TxRecord, cluster_id: str | None, *, duplicate: bool
) -> TransactionReceipt:
    """Build the receipt of transaction `command` from its recorded result, `done`."""
    term, index = done.term, done.index
    identities: list[str | None] = [identity_of(cluster_id, each) for each in done.stream_ids]
    identities = identities or [None] * len(command.appends)
    return TransactionReceipt(
        [
            receipt(
                part.stream,
                identity,
                AppendRecord(first_offset, part.count, timestamp, term, index, part.digest),
                duplicate=duplicate,
            )
            for part, identity, first_offset, timestamp in zip(
                command.appends, identities, done.first_offsets, done.timestamps, strict=True
            )
        ],
        [
            commit_receipt(part, high_watermark, index, term)
            for part, high_watermark in zip(command.commits, done.high_watermarks, strict=True)
        ],
        term,
        index,
        duplicate,
    )
