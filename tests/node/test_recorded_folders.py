"""Data folders in states that only earlier releases could reach open, and the node goes on.

The first test of each folder checks that it is in that state.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from data_folders import lifted_fence, open_transactions, oversized_segment
from data_folders.open_transactions import finish, register, write

from cute_logger.client import AsyncClient
from cute_logger.replication.state import sections
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.transaction_state import TransactionState
from cute_logger.replication.streams.inspection.survey import log_after_checkpoint, replay
from cute_logger.storage.compaction.bitmap import BITMAP_RECORDS_MAX
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from support.command import cute_here
from support.data_folders import copied, facts_of
from support.kafka import kafka
from support.waiting import DEADLINE_S, until

from .conftest import Node, leading, node_config
from .kafka.test_batch_ordering import AGAIN
from .kafka.test_sequence_gaps import Producer, check_overtaking, drop_next_batch
from .kafka.test_transactions import INVALID_MAPPING, LOST, holder_of

pytestmark = pytest.mark.slow


def unpack(name: str, folder: Path) -> Path:
    """Unpack a recorded data folder as that of the node n1 in `folder`, and return its path."""
    return copied(name, folder).rename(folder / "n1")


def stored_state(data: Path, *, with_log: bool = True) -> StateMachine:
    """Return a stopped node's state at the end of its log, or else at its checkpoint."""
    machine = StateMachine(BatchCache(0), 0)
    sections.restore(checkpoint.parse((data / "checkpoint").read_bytes(), str(data)), machine)
    if with_log:
        with StoppedFolder.open(str(data)) as folder:
            for entry in log_after_checkpoint(folder, machine.applied_index, []):
                replay(machine, entry)
    return machine


async def values_of(client: AsyncClient, stream: str) -> list[bytes | None]:
    return [record.value for record in await client.read(stream)]


async def test_oversized_segment_is_compacted(tmp_path: Path) -> None:
    data = unpack(oversized_segment.NAME, tmp_path)
    expected = facts_of(oversized_segment.NAME)
    (segment,) = stored_state(data).streams["orders"].segments
    assert segment.count > BITMAP_RECORDS_MAX

    config = node_config(tmp_path, compaction_period=100, compaction_bytes_per_s=1 << 30)
    async with leading(config), AsyncClient(config.http_url, timeout=DEADLINE_S) as client:

        async def is_compacted() -> bool:
            return (await client.stream("orders")).bytes < segment.size_bytes

        await client.produce("orders", "after the upgrade", key="new")
        expected.append([segment.count, "new", "after the upgrade"])
        compact_now = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}
        await client.alter_stream("orders", compact_now)
        await until(is_compacted)

        async def has_only_newest() -> bool:
            records = await client.read("orders", 0, limit=len(expected) + 1)
            return [[r.offset, r.key.decode(), r.value.decode()] for r in records] == expected

        await until(has_only_newest)
    assert (await cute_here("log", "verify", str(data))).code == 0


@pytest.mark.parametrize("is_replaced", [False, True], ids=["continued", "replaced"])
async def test_open_transaction_of_level_5_ends_without_its_writes(
    tmp_path: Path, is_replaced: bool
) -> None:
    """Either the producer goes on, or a new process registers under its name."""
    data = unpack(open_transactions.NAME, tmp_path)
    checkpointed, logged = producers = facts_of(open_transactions.NAME)["open"]
    at_checkpoint, at_end = stored_state(data, with_log=False), stored_state(data)
    assert at_end.feature_level == 5
    assert at_checkpoint.producers.transaction(holder_of(checkpointed)) is TransactionState.OPEN
    assert at_checkpoint.producers.find(logged["producer_id"]) is None
    assert at_end.producers.transaction(holder_of(logged)) is TransactionState.OPEN

    config = node_config(tmp_path)
    async with leading(config), AsyncClient(config.http_url) as client, kafka(config.http) as end:
        for who in producers:
            name = who["transactional_id"]
            if is_replaced:
                successor, sequence = await register(end, name), 0
                assert await finish(end, who, commits=True) != 0
            else:
                assert await write(end, who, 2) == LOST
                assert await finish(end, who, commits=True) == INVALID_MAPPING
                assert await finish(end, who, commits=False) == 0
                successor, sequence = who, 3
                first_try = await write(end, successor, sequence)
                assert first_try == [0, AGAIN, 0, 0], (
                    "the batch after a refused one is refused once"
                )
            assert await values_of(client, name) == [b"0"]
            assert await client.committed_offset(name, name) == 1

            assert not any(await write(end, successor, sequence))
            assert await finish(end, successor, commits=True) == 0
            assert await values_of(client, name) == [b"0", b"%d" % sequence]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    """A node on the folder of level 5, whose log has none of its producers' sequences."""
    unpack(open_transactions.NAME, tmp_path)
    async with leading(node_config(tmp_path)) as node:
        yield node


@pytest.fixture
async def producer(node: Node) -> AsyncIterator[Producer]:
    """The idle producer of that folder, which has begun its next transaction."""
    async with kafka(node.config.http) as end:
        producer = Producer(end, facts_of(open_transactions.NAME)["idle"])
        await producer.begin()
        yield producer


async def test_producer_of_level_5_continues_at_any_sequence(
    node: Node, producer: Producer
) -> None:
    await check_overtaking(node, producer, first=3, skips=True)


async def test_batch_of_a_producer_of_level_5_waits_for_its_predecessor(
    node: Node, producer: Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop_next_batch(node, monkeypatch, successor=1)
    assert await producer.send(0, 1) == [AGAIN, AGAIN]


async def test_fence_lifted_below_level_7_causes_no_fork(tmp_path: Path) -> None:
    """The cluster has served since. A fork would drop its Kafka groups and open transactions."""
    data = unpack(lifted_fence.NAME, tmp_path)
    facts = facts_of(lifted_fence.NAME)
    before = stored_state(data)
    assert (before.feature_level, before.abandoned) == (6, [])
    with StoppedFolder.open(str(data)) as folder:
        assert folder.mark.overruled == (facts["abandoned"],)

    config = node_config(tmp_path)
    async with leading(config) as node, AsyncClient(config.http_url) as client:
        await client.produce("orders", "after the upgrade")
        await node.restart()
        async with kafka(config.http) as end:
            assert (await end.ask("Heartbeat", **facts["member"]))["error"] == 0
            assert await finish(end, facts["producer"], commits=True) == 0
        assert await values_of(client, "till") == [b"0", b"1"]
        orders = await values_of(client, "orders")
        assert orders == [b"before the fence", b"after the fence", b"after the upgrade"]
    after = stored_state(data)
    assert after.abandoned == [facts["abandoned"]]
    assert after.streams["orders"].epochs.forks == before.streams["orders"].epochs.forks
