"""Duplicate detection. No command is refused permanently before it has been checked here.

A successful append stays a success, regardless of later changes to the stream's settings, to
conditions or to disks. Apply checks here first, and so does the leader before it refuses a command
(`engine/guards.py`).

Once partitions are added, a retry may go to another partition than its original did. It then gets
the original's receipt, which names that partition.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from ...common.partitions import partition_name, split_partition, topic_of
from ...storage.batches.codec import CODEC_KAFKA
from ..errors import Refused
from ..model.partitions import partitions_of
from ..model.types import Receipt, TransactionReceipt
from .added_partitions import Addition
from .commands import AppendBatch, Command, Transact
from .groups import commit_receipt
from .idempotency_keys import AppendRecord
from .producers import ProducerTable
from .stream import Stream, identity_of
from .transactions import TransactionTable, TxRecord, transaction_digest

FirstReceipt: TypeAlias = Receipt | TransactionReceipt


def duplicate_of(
    command: Command,
    streams: Mapping[str, Stream],
    producers: ProducerTable,
    transaction_tables: Iterable[TransactionTable],
    additions: Mapping[str, Addition],
    *,
    cluster_id: str | None,
    log_time: int,
) -> FirstReceipt | Refused | None:
    """Return a duplicate's original receipt, a refusal of its key or sequence, or None if new."""
    if isinstance(command, AppendBatch):
        return _duplicate_append(command, streams, producers, additions, log_time)
    if isinstance(command, Transact):
        for table in transaction_tables:
            known = table.find(command.key, log_time) if additions else None
            if known is not None and (first := _as_first_sent(command, known, additions, streams)):
                return transaction_receipt(first, known, cluster_id, duplicate=True)
            done = table.find_duplicate(command, streams, log_time)
            if isinstance(done, TxRecord):
                return transaction_receipt(command, done, cluster_id, duplicate=True)
            if done is not None:
                return done
    return None


def _duplicate_append(
    command: AppendBatch,
    streams: Mapping[str, Stream],
    producers: ProducerTable,
    additions: Mapping[str, Addition],
    log_time: int,
) -> Receipt | Refused | None:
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
    if command.key is not None and (addition := additions.get(topic_of(stream.name))):
        return appended or _in_old_partition(
            command.key, command.digest, addition, streams, log_time
        )
    return appended


def _in_old_partition(
    key: str, digest: bytes, addition: Addition, streams: Mapping[str, Stream], log_time: int
) -> Receipt | Refused | None:
    """Look up a key among the appends that precede an addition of partitions.

    A key that several partitions had is used once for each, so its appends are not routed retries.
    """
    if addition.log_time < log_time - streams[addition.topic].keys.window_ms:
        return None
    holder = None
    for name, end in addition.ends.items():
        known = streams[name].keys.find(key, log_time)
        if known is not None and known.first_offset < end:
            if holder is not None:
                return None
            holder = streams[name]
    if holder is None:
        return None
    appended = holder.keys.find_duplicate(key, digest, log_time)
    if isinstance(appended, AppendRecord):
        return receipt(holder.name, holder.identity, appended, duplicate=True)
    assert appended is not None
    partition = partition_name(*split_partition(holder.name))
    appended.detail += f", in {partition} before partitions were added"
    appended.facts["stream"] = partition
    return appended


def _as_first_sent(
    command: Transact,
    known: TxRecord,
    additions: Mapping[str, Addition],
    streams: Mapping[str, Stream],
) -> Transact | None:
    """Return a retry of `known` with the original's partitions and numbers of records.

    Return None if none of its topics got partitions since, or if it is another transaction.
    """
    part_of_topic = {topic_of(part.stream): part for part in command.appends}
    if not any(
        topic in additions and known.log_time <= additions[topic].log_time
        for topic in part_of_topic
    ):
        return None
    name_of = {
        streams[name].id: name for topic in part_of_topic for name in partitions_of(streams, topic)
    }
    names = [name_of[number] for number in known.stream_ids if number in name_of]
    if known.parts != (len(names), len(command.commits)):
        return None
    if known.digest == command.digest and len(known.counts) == len(names):
        # A digest that was taken before the parts were routed does not depend on their split.
        appends = [
            replace(part_of_topic[topic_of(name)], stream=name, count=count)
            for name, count in zip(names, known.counts, strict=True)
        ]
        return replace(command, appends=appends)
    topics = [topic_of(part.stream) for part in command.appends]
    if topics != [topic_of(name) for name in names]:
        return None
    appends = [
        replace(part, stream=name) for part, name in zip(command.appends, names, strict=True)
    ]
    is_same = transaction_digest(appends, command.commits, command.jobs) == known.digest
    return replace(command, appends=appends) if is_same else None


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
