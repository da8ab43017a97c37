"""Appends and transactions by a topic's name, on the leader: each key goes to its partition.

An append by a bare name arrives here with the routing `UNROUTED`, which is right for a plain
stream. The replica refuses a write whose routing is outdated (`replication/engine/routing.py`), and
it is then routed again. It still returns a duplicate's receipt. So a retry that cannot be routed as
its first attempt was is submitted with a routing that never holds. The replica looks for an
append's idempotency key in all partitions (`replication/engine/idempotency.py`).
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from cute_logger.common.partitioners import partition_of
from cute_logger.common.partitions import stored_partition
from cute_logger.replication.api.condition_places import precedes_other_partitions
from cute_logger.replication.api.decoder import HEAVY
from cute_logger.replication.errors import IdempotencyConflict, PartitionRequired, Refused
from cute_logger.replication.model.types import (
    Append,
    Routing,
    Transaction,
    TransactionReceipt,
    is_routed,
)
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime import clock
from cute_logger.replication.state.transactions import attribute_refusal
from cute_logger.storage.batches.batch import BODY_BYTES_MAX
from cute_logger.storage.batches.codec import CODEC_NONE, decompress
from cute_logger.storage.batches.record import Row, decode_rows, encode_rows, row_size

from ..context import Context
from ..problems import Problem
from .compression import compress_append

BATCHES_MAX: Final = 2_000
"""Limit on the batches into which a transaction is split; its entry is applied without a pause."""
_IMPOSSIBLE: Final = Routing(0, None, is_ready=False)
"""The routing of a write that may only be a duplicate."""
_BYTE_WEIGHT: Final = 4
_RECORD_WEIGHT: Final = 64
"""Weights of decoding and hashing, in the decoder's units."""

SEVERAL_PARTITIONS: Final = (
    "an append is one atomic batch, but its keys belong to several partitions. Send the records to"
    " POST /v1/tx, which splits them, or send one append for each key, or name a partition"
)
_SEQUENCE: Final = (
    "a producer's sequence belongs to one partition. Name the partition, or replace the producer by"
    " an Idempotency-Key"
)
_CONDITION: Final = (
    "a condition's offset belongs to one partition. Give that as the condition's `stream`; in"
    " Python, use Unchanged(record) or a query's condition"
)
_NEXT_OFFSET: Final = "an expected next offset belongs to one partition. Name it"
_POSITION: Final = "a group's offsets and jobs belong to one partition. Name it"


# ---- appends


async def submit_routed[T](
    replica: Replica,
    append: Append,
    timeout_s: float,
    submit: Callable[[Append, float], Awaitable[T]],
) -> T:
    """Call `submit` with the routed append and the time left, again if the routing was outdated."""
    deadline = clock.now() + timeout_s
    while True:
        routed = append
        if is_routed(append.routing) and replica.topics.is_topic(append.stream):
            routed = await route_append(replica, append, deadline - clock.now())
        try:
            return await submit(routed, deadline - clock.now())
        except PartitionRequired:
            if append.producer is not None:
                raise


async def route_append(replica: Replica, append: Append, timeout_s: float) -> Append:
    """Return an append by a topic's name as one to its partition. Raises PartitionRequired."""
    if append.producer is not None:
        return replace(append, routing=_IMPOSSIBLE)
    try:
        return await _route_by_keys(replica, append, timeout_s)
    except Refused:
        key = append.idempotency_key
        if key is None or not replica.topics.remembers_key(append.stream, key):
            raise
        return replace(append, routing=_IMPOSSIBLE)


async def _route_by_keys(replica: Replica, append: Append, timeout_s: float) -> Append:
    topics, topic = replica.topics, append.stream
    await _check_routable(replica, append)
    if append.keyless == append.count:
        return replace(append, routing=topics.routing(topic))
    routing = await topics.fix_partitioner(topic, timeout_s=timeout_s)
    numbers = await partition_numbers(replica, append, routing)
    if len(numbers) > 1:
        raise topics.partition_required(topic, SEVERAL_PARTITIONS)
    return replace(append, stream=stored_partition(topic, numbers.pop()), routing=routing)


async def partition_numbers(replica: Replica, append: Append, routing: Routing) -> set[int]:
    """Return the numbers of the partitions to which an append's records belong."""
    numbers = await replica.reads.decoder.run(
        _weight_of(append), lambda: _numbers_of(_rows_of(append), routing)
    )
    return set(numbers)


async def _check_routable(replica: Replica, append: Append) -> None:
    topics, topic = replica.topics, append.stream
    if append.producer is not None:
        raise topics.partition_required(topic, _SEQUENCE)
    if append.if_offset is not None:
        raise topics.partition_required(topic, _NEXT_OFFSET)
    for condition in (each for each in append.conditions if each.needs_partition):
        if not await precedes_other_partitions(replica.reads, topics.partitions(topic), condition):
            raise topics.partition_required(topic, _CONDITION)


def _numbers_of(rows: Sequence[Row], routing: Routing) -> list[int]:
    """Return the number of each record's partition; 0 without a key."""
    count, partitioner = routing.partitions, routing.partitioner
    return [
        0 if key is None or partitioner is None else partition_of(key, count, partitioner)
        for key, _, _, _ in rows
    ]


def _rows_of(append: Append) -> list[Row]:
    return decode_rows(decompress(append.codec, append.body, BODY_BYTES_MAX))


def _weight_of(append: Append) -> int:
    if append.codec != CODEC_NONE:
        return HEAVY
    return _BYTE_WEIGHT * len(append.body) + _RECORD_WEIGHT * append.count


# ---- transactions


async def transact_routed(
    context: Context, transaction: Transaction, timeout_s: float, end_work: Callable[[], None]
) -> TransactionReceipt:
    """Split, compress and apply a transaction. Raises what `Groups.transact` raises.

    `end_work` is called before each wait for the replica, to end the request's turn.
    """
    replica, deadline = context.live_replica(), clock.now() + timeout_s
    if transaction.idempotency_key is not None and not replica.writes.knows_all():
        end_work()
        await replica.writes.wait_for_log(timeout_s)  # the first attempt may be in it
    while True:
        if (receipt := await _first_receipt(replica, transaction, deadline)) is not None:
            return receipt
        routings = await _routings(replica, transaction, deadline, end_work)
        batches, origins = await _split_all(context, transaction.appends, routings)
        unrouted = transaction.appends if routings else None
        routed = dataclasses.replace(transaction, appends=batches, unrouted=unrouted)
        end_work()
        with suppress(PartitionRequired), _with_part_as_sent(origins):
            return await replica.groups.transact(routed, timeout_s=deadline - clock.now())


async def _routings(
    replica: Replica, transaction: Transaction, deadline: float, end_work: Callable[[], None]
) -> dict[str, Routing]:
    """Return the routing of each topic that gets records by its name. Raises PartitionRequired."""
    topics = replica.topics
    for (part, at), name in transaction.bare_positions.items():
        if topics.is_topic(name):
            raise attribute_refusal(topics.partition_required(name, _POSITION), part, at)
    routed = {
        at: append
        for at, append in enumerate(transaction.appends)
        if is_routed(append.routing) and topics.is_topic(append.stream)
    }
    for at, append in routed.items():
        with _refused_as_append(at):
            await _check_routable(replica, append)
    routings = {append.stream: topics.routing(append.stream) for append in routed.values()}
    for at, append in routed.items():
        if append.keyless < append.count and not routings[append.stream].is_ready:
            end_work()
            with _refused_as_append(at):
                left_s = deadline - clock.now()
                routings[append.stream] = await topics.fix_partitioner(
                    append.stream, timeout_s=left_s
                )
    return routings


@contextmanager
def _refused_as_append(at: int) -> Iterator[None]:
    try:
        yield
    except PartitionRequired as refusal:
        raise attribute_refusal(refusal, "appends", at) from None


@contextmanager
def _with_part_as_sent(origins: Sequence[int]) -> Iterator[None]:
    """Let a refusal name the part from which its batch was split."""
    try:
        yield
    except Refused as refusal:
        if refusal.facts.get("part") == "appends":
            at = refusal.facts["part_index"]
            refusal.detail = refusal.detail.removeprefix(f"appends[{at}]: ")
            attribute_refusal(refusal, "appends", origins[at])
        raise


async def _split_all(
    context: Context, appends: Sequence[Append], routings: Mapping[str, Routing]
) -> tuple[list[Append], list[int]]:
    """Return a transaction's compressed batches, and the number of each one's part."""
    decoder = context.live_replica().reads.decoder
    batches: list[Append] = []
    origins: list[int] = []
    for at, append in enumerate(appends):
        pieces = [append]
        if is_routed(append.routing) and append.stream in routings:
            split = partial(_split, append, routings[append.stream])
            pieces = await decoder.run(_weight_of(append), split)
        origins += [at] * len(pieces)
        if len(origins) > BATCHES_MAX:
            detail = f"split by partition, the appends exceed {BATCHES_MAX} batches"
            raise Problem("batch_too_large", detail)
        config = context.stream_config(append.stream)
        batches += [await compress_append(config, piece) for piece in pieces]
    return batches, origins


def _split(append: Append, routing: Routing) -> list[Append]:
    """Return a batch for each partition that gets records, by ascending number."""
    all_rows = _rows_of(append)
    numbers = _numbers_of(all_rows, routing)
    if len(set(numbers)) == 1:
        return [
            replace(append, stream=stored_partition(append.stream, numbers[0]), routing=routing)
        ]
    by_number: dict[int, list[Row]] = defaultdict(list)
    for number, row in zip(numbers, all_rows, strict=True):
        by_number[number].append(row)
    batches = [
        Append(
            stored_partition(append.stream, number),
            encode_rows(rows),
            len(rows),
            max(map(row_size, rows)),
            max((timestamp for _, _, _, timestamp in rows if timestamp is not None), default=None),
            keyless=sum(key is None for key, _, _, _ in rows),
            routing=routing,
        )
        for number, rows in sorted(by_number.items())
    ]
    batches[0] = replace(batches[0], conditions=append.conditions)  # they cover the topic
    return batches


async def _first_receipt(
    replica: Replica, transaction: Transaction, deadline: float
) -> TransactionReceipt | None:
    """Return the receipt of a retry that names a topic, however its first attempt was routed."""
    topics, key = replica.topics, transaction.idempotency_key
    names = {append.stream for append in transaction.appends if is_routed(append.routing)}
    if key is None or not any(map(topics.is_topic, {*names, *transaction.bare_positions.values()})):
        return None
    batches = topics.batches_of_transaction(key, transaction.appends)
    if batches is None:
        return None
    # The digest covers the parts as they were sent, so the batches need no records.
    appends = [Append(name, b"", count, 0, routing=_IMPOSSIBLE) for name, count in batches]
    retry = dataclasses.replace(transaction, appends=appends, unrouted=transaction.appends)
    with suppress(PartitionRequired, IdempotencyConflict):
        return await replica.groups.transact(retry, timeout_s=deadline - clock.now())
    return None
