"""The counted size of each kind of state, against the bytes that Python allocates for it.

Each kind has its measured ratio of allocated to counted bytes, and may exceed it by a fifth.
A ratio above 1 means that the count is too low. Raising the count would refuse writes that a
cluster accepts today, so if a ratio grows, make the state smaller again.
"""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.upkeep.state_size import StateSize
from cute_logger.replication.model.group_metadata import MemberRow
from cute_logger.replication.model.memory import PARTS
from cute_logger.replication.replica import Replica
from cute_logger.replication.state import commands, producers
from cute_logger.replication.state.commands import GroupMetadata, Token
from cute_logger.replication.state.machine import StateMachine
from support.applied import Applied
from support.background import until_settled
from support.replicas import MakeCluster, append_of

pytestmark = pytest.mark.slow

COUNT = 1_000
FILE_COUNT = 100
"""Number of items of a kind that needs files."""
TOLERANCE = 0.2
UNSEEN_BYTES_MAX = 800
"""Bound on an item's tolerance, so that a new field of 1 KB fails even for the largest items."""


@dataclass
class Growth:
    """Bytes for each added item."""

    allocated: float = 0
    counted: float = 0

    def assert_ratio(self, ratio: float) -> None:
        expected = ratio * self.counted
        assert self.allocated >= expected / 2
        assert self.allocated <= expected + min(TOLERANCE * expected, UNSEEN_BYTES_MAX)


@pytest.fixture(autouse=True)
def stop_tracing() -> Iterator[None]:
    yield
    tracemalloc.stop()


def allocated_bytes() -> int:
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


@contextmanager
def growth_of(machine: StateMachine, count: int) -> Iterator[Growth]:
    growth = Growth()
    counted_before = StateSize(machine).total()
    tracemalloc.start()
    allocated_before = allocated_bytes()
    yield growth
    growth.allocated = (allocated_bytes() - allocated_before) / count
    growth.counted = (StateSize(machine).total() - counted_before) / count


# ---- state that is only in memory


def name_of(number: int) -> str:
    return f"billing-{number:012}"


def add_key(applied: Applied, number: int) -> None:
    applied.append(b"v", key=f"{number:036}")


def add_group(applied: Applied, number: int) -> None:
    applied(commands.CommitOffset(name_of(number), "s", number, None, applied.now))


def add_position(applied: Applied, number: int) -> None:
    group, stream = divmod(number, 20)
    applied(commands.CommitOffset(name_of(group), name_of(stream), 0, None, applied.now))


def add_leased_position(applied: Applied, number: int) -> None:
    group, stream = divmod(number, 20)
    add_position(applied, number)
    applied(commands.AcquireLease(name_of(group), name_of(stream), "host-1", 60_000, applied.now))


def add_kafka_group(applied: Applied, number: int) -> None:
    member = MemberRow(f"{number:036}", None, "app", "::1", 45_000, 300_000, {"range": bytes(30)})
    metadata = GroupMetadata(1, "consumer", "range", member.id, True, {member.id: member})
    applied(commands.PutGroup(name_of(number), metadata, None, applied.now))


def offer_job(applied: Applied, group: str, offset: int) -> None:
    stream_id = applied.machine.streams["s"].id
    jobs = [(offset, (1 << 40) + offset, 0)]
    applied(commands.OfferJobs(group, "s", stream_id, offset, offset + 1, jobs, applied.now))


def add_queue(applied: Applied, number: int) -> None:
    offer_job(applied, name_of(number), 0)


def add_job(applied: Applied, number: int) -> None:
    offer_job(applied, "workers", number)


def add_leased_job(applied: Applied, number: int) -> None:
    add_job(applied, number)
    applied(commands.WorkJobs("workers", "s", "host-1", [], [], [], 1, 60_000, applied.now))


def add_producer(applied: Applied, number: int) -> None:
    applied(commands.RegisterProducer(name_of(number), applied.now))


def add_producer_stream(applied: Applied, number: int) -> None:
    """Add a stream to a producer, with a full window of receipts."""
    producer, stream = divmod(number, 20)
    if stream == 0:
        add_producer(applied, producer)
    producer_id = applied.machine.producers.id_of(name_of(producer))
    for sequence in range(producers.WINDOW_BATCHES):
        applied.append(b"v", stream=name_of(stream), producer=(producer_id, 0, sequence))


def add_fence(applied: Applied, number: int) -> None:
    """Add a producer so late that an earlier one is evicted, which leaves its name."""
    applied.now += producers.PRODUCER_IDLE_MS // 10
    add_producer(applied, number)


def add_receipt(applied: Applied, number: int) -> None:
    applied(commands.Transact([applied.batch(b"v")], [], f"{number:036}", bytes(16), applied.now))


def add_held_batch(applied: Applied, number: int) -> None:
    producer, sequence = divmod(number, 20)
    if sequence == 0:
        applied(commands.RegisterProducer(name_of(producer), applied.now, transaction_ms=60_000))
    holder = (applied.machine.producers.id_of(name_of(producer)), 0)
    assert applied(commands.HoldBatch(holder, sequence, applied.batch(bytes(100)), 0)) is None


def add_token(applied: Applied, number: int) -> None:
    digest = number.to_bytes(32)
    token = Token(name_of(number), digest, "write", (f"t{number}-*",), ("*",), None, None, None)
    applied(commands.CreateToken(token, applied.now))


IN_MEMORY = [
    ("keys", add_key, 1.0),
    ("groups", add_group, 0.55),
    ("groups", add_position, 0.6),
    ("groups", add_leased_position, 1.05),
    ("groups", add_kafka_group, 0.23),
    ("groups", add_queue, 0.95),
    ("jobs", add_job, 0.75),
    ("jobs", add_leased_job, 1.2),
    ("producers", add_producer, 0.75),
    ("producers", add_producer_stream, 0.85),
    ("producers", add_fence, 0.8),
    ("transactions", add_receipt, 1.1),
    ("transactions", add_held_batch, 1.1),
    ("tokens", add_token, 0.4),
]


@pytest.mark.real
@pytest.mark.parametrize(("part", "add", "ratio"), IN_MEMORY)
def test_counted_size_follows_allocations(
    part: str, add: Callable[[Applied, int], None], ratio: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producers, "UNPACKED_PAIRS_MAX", 10)  # a cache, which does not grow
    applied = Applied()
    machine = applied.machine
    for name in ("s", *map(name_of, range(20))):
        applied(commands.CreateStream(name, {}, applied.now))
        applied.append(*[b"v"] * COUNT, stream=name)
    with growth_of(machine, COUNT) as growth:
        for number in range(COUNT):
            add(applied, number)
        machine.backlog.mark_written(machine.backlog.take_unwritten())
        machine.cache.resize(0)
    assert StateSize(machine).parts()[part] > 0
    growth.assert_ratio(ratio)


def test_each_part_is_measured() -> None:
    assert {part for part, _, _ in IN_MEMORY} | {"streams", "segments"} == PARTS.keys()


# ---- state with files, whose objects exist only in a running node


@pytest.fixture
async def node(make_cluster: MakeCluster) -> Replica:
    cluster = await make_cluster(1, limits=Limits(cache_bytes=0, scrub_bytes_per_s=0))
    return await cluster.leader()


async def until_at_rest(node: Replica) -> None:
    """Wait for a checkpoint of everything, after which the files' objects keep their size."""
    await until_settled(node)
    await node.backups._wait_for_checkpoint(node._engine.machine.applied_index, 60)


async def add_stream(node: Replica, name: str) -> None:
    await node.writes.create_stream(name, {}, timeout_s=60)
    await node.writes.append(append_of(b"v", stream=name), timeout_s=60)


@pytest.mark.real
async def test_counted_size_of_streams_and_indexes(node: Replica) -> None:
    machine = node._engine.machine
    names = [name_of(number) for number in range(FILE_COUNT)]

    async def add_index(name: str) -> None:
        await node.indexes.create(name, "by-key", "btree", "key", timeout_s=60)

    await add_stream(node, "first")  # with the imports and threads that all others share
    await add_index("first")
    await until_settled(node, "first")
    with growth_of(machine, FILE_COUNT) as streams:
        await asyncio.gather(*(add_stream(node, name) for name in names))
        await until_at_rest(node)
    with growth_of(machine, FILE_COUNT) as indexes:
        await asyncio.gather(*map(add_index, names))
        for name in names:
            await until_settled(node, name)
    streams.assert_ratio(0.75)
    indexes.assert_ratio(1.65)


@pytest.mark.real
async def test_counted_size_of_segments(node: Replica) -> None:
    count = 3 * FILE_COUNT

    async def add_segments() -> None:
        appends = [append_of(b"v") for _ in range(count)]
        await asyncio.gather(*(node.writes.append(append, timeout_s=60) for append in appends))
        await until_at_rest(node)

    await node.writes.alter_stream("s", {"segment.bytes": 1}, timeout_s=60)
    tracemalloc.start()
    await add_segments()  # fills the cache of open segments
    with growth_of(node._engine.machine, count) as segments:
        await add_segments()
    segments.assert_ratio(0.75)
