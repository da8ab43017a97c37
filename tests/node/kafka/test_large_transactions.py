"""Every reader gets a large transaction's records, before and after they are materialized."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

from cute_logger.client import AsyncClient
from cute_logger.replication.engine.recovery.forced_recovery import force
from cute_logger.replication.state import staging as staging_module
from cute_logger.replication.state.commands import TrimStream
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.streams.compaction import compactor, merging
from cute_logger.replication.streams.compaction.materialization import SegmentCopy
from cute_logger.replication.streams.compaction.merging import (
    MaterializationWork,
    Outcome,
    PassWork,
    RunWork,
    Step,
)
from support.command import cute_here
from support.data_folders import flip

from ..conftest import leading, node_config

pytestmark = pytest.mark.slow

COUNT = 60
LONG_AGO_MS = 1_700_000_000_000
VALUES = [f"{number:04}" + 500 * "x" for number in range(COUNT)]
ALL = ["before", "meanwhile", *VALUES, "behind"]


class Shop:
    """A node with the stream `orders`, a transactional producer, and materialization paused."""

    def __init__(self, node: Any, producer: AIOKafkaProducer, settle: Callable[[], None]) -> None:
        self.node, self.producer, self._settle = node, producer, settle
        self.server = ("--server", node.config.http_url)

    @property
    def machine(self) -> Any:
        return self.node.replica.reads._machine

    async def send(self, topic: str = "orders", values: Sequence[str] = VALUES) -> None:
        for number, value in enumerate(values):
            key, stamp = b"k%d" % (number % 10), LONG_AGO_MS + number
            sent = await self.producer.send(topic, value.encode(), key, timestamp_ms=stamp)
        await sent

    async def fill(self) -> None:
        """Append `ALL`: a large transaction, and plain records before, during and after it."""
        await self.add("before")
        async with self.producer.transaction():
            await self.send()
            await self.add("meanwhile")
            assert await values_at(self.node) == ALL[:2]
        await self.add("behind", LONG_AGO_MS + COUNT)
        assert len(self.machine.streams["orders"].references) > 1

    async def add(self, value: str, timestamp: int = 1) -> None:
        records = {"records": [{"value": value, "timestamp": timestamp}]}
        await self.node.call("POST", "/v1/streams/orders/records", status=200, json=records)

    async def settle(self) -> None:
        self._settle()
        await self.node.until(lambda: not self.machine.staging_streams)

    async def side_file(self) -> Path:
        """Return the first segment of the only staging stream."""
        (staging_id,) = self.machine.staging_streams
        path = Path(self.node.config.data, f"streams/{staging_id:010}/{0:020}.log")
        await self.node.until(path.exists)
        return path

    async def cute(self, *words: str) -> str:
        done = await cute_here(*words)
        assert done.code == 0, done.stderr
        return done.stdout.decode()


@pytest.fixture
async def shop(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 5_000)
    monkeypatch.setattr(staging_module, "SEGMENT_BYTES_MAX", 12_000)
    monkeypatch.setattr(compactor, "AGAIN_S", 0.02)
    due_reference = compactor.due_reference
    monkeypatch.setattr(compactor, "due_reference", lambda *_: None)
    node = await start_node()
    await node.create("orders")
    at = ":".join(map(str, node.config.http))
    options = {"transactional_id": "till", "max_batch_size": 2_000}
    async with AIOKafkaProducer(bootstrap_servers=at, **options) as producer:
        yield Shop(
            node, producer, lambda: monkeypatch.setattr(compactor, "due_reference", due_reference)
        )


async def values_at(node: Any, stream: str = "orders") -> list[str]:
    async with AsyncClient([node.config.http_url]) as log:
        return [record.value.decode() async for record in log.read_iter(stream)]


async def offsets(node: Any, path: str = "records", **query: Any) -> list[int]:
    found = await node.call("GET", f"/v1/streams/orders/{path}", status=200, params=query)
    return [record["offset"] for record in found["records"]]


async def test_idle_node_removes_the_files_of_a_materialized_staging_stream(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last checkpoint precedes the last segment's materialization, and no entry follows."""
    node, step = shop.node, RunWork.step
    await shop.fill()
    path = await shop.side_file()
    persistence = node.replica.reads._engine.background.persistence

    def step_behind_a_checkpoint(work: RunWork) -> tuple[int, Outcome]:
        is_covered = persistence.covered_index == shop.machine.applied_index
        is_last = not shop.machine.streams["orders"].references
        return step(work) if is_covered or not is_last else (0, Outcome.WAITS)

    monkeypatch.setattr(RunWork, "step", step_behind_a_checkpoint)
    shop._settle()
    await node.until(lambda: not shop.machine.streams["orders"].references)
    while shop.machine.staging_streams:
        if persistence.covered_index < shop.machine.applied_index:
            persistence.start_checkpoint()
        await asyncio.sleep(0.02)
    await node.until(lambda: not path.exists())


@pytest.mark.parametrize("is_settled", [False, True])
async def test_every_reader_gets_the_records_of_a_large_transaction(
    shop: Shop, is_settled: bool
) -> None:
    node = shop.node
    await shop.fill()
    if is_settled:
        await shop.settle()
    assert await values_at(node) == ALL
    await node.restart()
    assert await offsets(node) == [*range(COUNT + 3)]
    assert await offsets(node, order="desc") == [*range(COUNT + 3)][::-1]
    assert await offsets(node, offset=-30, limit=2) == [33, 34]
    assert await offsets(node, timestamp=LONG_AGO_MS + 41, limit=1) == [43]
    assert await offsets(node, key="k3") == [*range(5, 62, 10)]
    assert await offsets(node, contains="3X", ignore_case=1) == [*range(5, 62, 10)]
    assert await offsets(node, contains="3x", order="desc") == [*range(55, 4, -10)]
    async with AsyncClient(node.config.http_url) as log:
        queried = await log.query("orders", contains="3x")
        for found in (queried.records, await log.read_log("orders", contains="3x")):
            assert [record.offset for record in found] == [*range(5, 62, 10)]
    index = {"kind": "btree", "on": "key"}
    await node.call("PUT", "/v1/streams/orders/indexes/by-key", status=201, json=index)
    await node.until(lambda: node.replica.indexes.of_stream("orders")[0].state == "ready")
    assert await offsets(node, "search", index="by-key", eq="k3") == [*range(5, 62, 10)]
    late = {"records": [{"value": "late"}], "if": {"unchanged": {"key": "k9", "since": 51}}}
    refused = await node.refused(
        "POST", "/v1/streams/orders/records", "condition_failed", json=late
    )
    assert refused["actual"] == 61
    assert (await node.call("GET", "/v1/streams/orders", status=200))["bytes"] > 500 * COUNT
    listed = await node.call("GET", "/v1/streams", status=200)
    assert [each["name"] for each in listed["streams"] if each["name"][0] != "_"] == ["orders"]

    async with AIOKafkaConsumer(bootstrap_servers=":".join(map(str, node.config.http))) as reader:
        reader.assign([place := TopicPartition("orders", 0)])
        reader.seek(place, 7)
        fetched = [await reader.getone() for _ in ALL[7:]]
    assert [(each.offset, each.value.decode()) for each in fetched] == [*enumerate(ALL)][7:]


@pytest.mark.parametrize("is_settled", [False, True])
async def test_large_transaction_enters_the_global_order_at_its_commit(
    shop: Shop, is_settled: bool
) -> None:
    node = shop.node
    await node.create("other")
    async with shop.producer.transaction():
        await shop.send("other", ["small"])
        await shop.send()
        await node.append("other", "meanwhile")
    await node.append("other", "behind")
    if is_settled:
        await shop.settle()

    async def read(**query: Any) -> list[dict[str, Any]]:
        params = {"streams": "o*"} | query
        return (await node.call("GET", "/v1/log", status=200, params=params))["records"]

    wanted = ["meanwhile", "small", *VALUES, "behind"]
    for _ in ("from memory", "from files"):
        records = await read()
        assert [each["value"] for each in records] == wanted
        (commit,) = {each["index"] for each in records[1:-1]}
        assert [each["value"] for each in await read(order="desc")] == wanted[::-1]
        assert [each["value"] for each in await read(after=commit - 1)] == wanted[1:]
        assert [each["value"] for each in await read(after=commit)] == wanted[-1:]
        async with AsyncClient([node.config.http_url]) as log:
            assert [each.value.decode() for each in await log.read_log("o*")] == wanted
        await node.restart()


async def test_waiting_reader_gets_linked_records_before_they_are_materialized(shop: Shop) -> None:
    async with shop.producer.transaction():
        await shop.send()
        waiting = asyncio.create_task(offsets(shop.node, wait_ms=60_000, limit=1))
        await shop.node.until(lambda: bool(shop.node.replica.reads._change_waiters))
    assert await waiting == [0]


async def test_a_trim_may_end_in_a_link(shop: Shop) -> None:
    await shop.fill()
    first_file = await shop.side_file()
    await shop.node.replica.writes.trim("orders", 40, timeout_s=60)
    assert await values_at(shop.node) == ALL[40:]
    await shop.settle()
    assert await values_at(shop.node) == ALL[40:]
    await shop.add("last")
    shop.node.replica.reads._engine.background.persistence.start_checkpoint()
    await shop.node.until(lambda: not first_file.parent.exists())


async def test_materialization_continues_when_a_run_is_trimmed_midway(shop: Shop) -> None:
    await shop.fill()
    worker = shop.node.replica.reads._engine.background.compactor
    propose = worker._propose

    def with_trim(command: Any, *rest: Any) -> None:
        worker._propose = propose
        propose(command, *rest)
        propose(TrimStream("orders", command.run.end_offset, 0), 0, lambda outcome: None)

    worker._propose = with_trim
    await shop.settle()
    assert 2 < shop.machine.streams["orders"].log_start_offset < COUNT


async def test_topic_is_compacted_once_its_links_are_materialized(shop: Shop) -> None:
    await shop.node.create("states", **{"cleanup.policy": "compact"})
    async with shop.producer.transaction():
        await shop.send("states")
    assert await values_at(shop.node, "states") == VALUES
    await shop.settle()
    shop.node.replica.reads._engine.background.compactor._check_at = 0
    await shop.node.until(lambda: shop.machine.streams["states"].cleaned_until == COUNT)
    await shop.node.until(lambda: not shop.machine.backlog.compactions)
    assert await values_at(shop.node, "states") == VALUES[-10:]


async def test_damage_in_a_staging_stream_is_detected_and_reported(shop: Shop) -> None:
    await shop.fill()
    await shop.node.restart()
    (side,) = shop.machine.staging_streams.values()
    flip(await shop.side_file(), 200)
    problem = await shop.node.refused("GET", "/v1/streams/orders/records?offset=2", "not_ready")
    assert "orders at offset 2 are damaged" in problem["detail"]
    assert [each.stream for each in shop.node.replica.status.damaged_ranges(9)] == [side.name]


@pytest.mark.parametrize("is_settled", [False, True])
async def test_stopped_node_folder_has_the_transaction_records(
    shop: Shop, is_settled: bool
) -> None:
    await shop.fill()
    if is_settled:
        await shop.settle()
    await shop.node.replica.stop()
    data = shop.node.config.data
    lines = (await shop.cute("log", "export", data, "--stream", "orders")).splitlines()
    assert [json.loads(line)["value"] for line in lines] == ALL
    await shop.cute("log", "verify", data)
    assert ('"link"' in await shop.cute("log", "dump", data, "--json")) is not is_settled
    await shop.node.recover()
    await shop.node.lead()


@pytest.mark.parametrize("is_settled", [False, True])
async def test_backups_have_the_transaction_records(
    shop: Shop, is_settled: bool, tmp_path: Path
) -> None:
    url = str(tmp_path / "backups")
    await shop.cute("backup", "create", url, *shop.server)
    await shop.fill()
    await shop.add("last")
    if is_settled:
        await shop.settle()
    await shop.producer.begin_transaction()
    await shop.send(values=["open" * 200] * 20)
    await shop.cute("backup", "create", url, *shop.server)
    await shop.producer.abort_transaction()
    await shop.cute("backup", "verify", url)

    wanted = {None: [*ALL, "last"], "orders:63": ALL, "orders:30": ALL[:2]}
    for number, (until, values) in enumerate(wanted.items()):
        config = node_config(tmp_path / f"restored-{number}")
        place = ("--data", config.data, "--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
        await shop.cute("backup", "restore", url, *place, *(("--until", until) if until else ()))
        async with leading(config) as restored:
            assert await values_at(restored) == values

    await shop.node.call("DELETE", "/v1/streams/orders", status=204)
    await shop.cute("backup", "restore-stream", url, "orders", *shop.server)
    assert await values_at(shop.node) == [*ALL, "last"]


async def test_point_in_time_restore_creates_partitions_added_since_the_backup(
    shop: Shop, tmp_path: Path
) -> None:
    url, writes = str(tmp_path / "backups"), shop.node.replica.writes
    await shop.node.create("anew")
    await shop.cute("backup", "create", url, *shop.server)
    await writes.add_partitions("orders", 3, timeout_s=60)
    await writes.delete_stream("anew", timeout_s=60)
    for topic in ("wide", "anew"):
        await writes.create_stream(topic, {}, partitions=3, timeout_s=60)
    await shop.producer.client.force_metadata_update()
    async with shop.producer.transaction():
        for topic in ("orders", "wide", "anew"):
            for value in VALUES[:20]:
                await shop.producer.send(topic, value.encode(), partition=1)
    await shop.add("unwanted")
    await shop.cute("backup", "create", url, *shop.server)

    config = node_config(tmp_path / "restored")
    place = ("--data", config.data, "--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    until = ("--until", "orders:0", "--even-if-torn")
    told = await shop.cute("backup", "restore", url, *place, *until, "--json")
    assert json.loads(told)["lacking"] == ["anew", "anew@1"]
    async with leading(config) as restored:
        counts = [restored.replica.reads.partition_count(n) for n in ("orders", "wide", "anew")]
        assert counts == [3, 3, 1]
        assert [await values_at(restored, n) for n in ("orders@1", "wide@1")] == 2 * [VALUES[:20]]


HALFWAY: dict[str, Callable[[PassWork], Any]] = {
    "judging": lambda work: work._planner and work._planner._evaluating,
    "merging": lambda work: work._merge,
}


@pytest.mark.parametrize("phase", HALFWAY)
async def test_links_are_materialized_during_a_long_compaction(
    shop: Shop, monkeypatch, phase
) -> None:
    worker, step = shop.node.replica.reads._engine.background.compactor, PassWork.step
    stuck: list[PassWork] = []

    def slow(self: PassWork) -> Step | None:
        if not HALFWAY[phase](self):
            return step(self)
        stuck[:] = [self]
        return Step(0)

    monkeypatch.setattr(merging, "STEP_BYTES", 1)
    monkeypatch.setattr(PassWork, "step", slow)
    await shop.node.create("states", **{"cleanup.policy": "compact"})
    for _ in range(2):
        async with shop.producer.transaction():
            await shop.send("states")
        await shop.settle()
        worker._check_at = 0
        await shop.node.until(lambda: bool(stuck))
    monkeypatch.setattr(PassWork, "step", step)
    await shop.node.until(lambda: shop.machine.streams["states"].cleaned_until == 2 * COUNT)
    await shop.node.until(lambda: not shop.machine.backlog.compactions)
    assert await values_at(shop.node, "states") == VALUES[-10:]
    assert stuck[0]._planner._evaluated_until == stuck[0].plan.end_offset, "it was not begun anew"


@pytest.mark.parametrize("way", ["trim", "deletion"])
async def test_a_run_that_is_removed_halfway_leaves_no_file(shop: Shop, monkeypatch, way) -> None:
    """The segment is written after its entry is applied, as on a follower."""
    await shop.fill()
    moves: set[SegmentCopy] = set()
    step, abandon = SegmentCopy.step, SegmentCopy.abandon

    def stuck(self: SegmentCopy) -> int:
        if not shop.machine.backlog.compactions:
            return step(self)
        moves.add(self)
        return 0

    monkeypatch.setattr(
        MaterializationWork, "detach", lambda self: self._move and abandon(self._move)
    )
    monkeypatch.setattr(SegmentCopy, "step", stuck)
    monkeypatch.setattr(SegmentCopy, "abandon", lambda self: (abandon(self), moves.discard(self)))
    shop._settle()
    await shop.node.until(lambda: bool(moves))
    if way == "trim":
        await shop.node.replica.writes.trim("orders", len(ALL), timeout_s=60)
    else:
        await shop.node.replica.writes.delete_stream("orders", timeout_s=60)
    await shop.node.until(lambda: not moves)


async def test_incremental_backups_continue_while_a_link_is_materialized(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Backups run while the transaction is open, and before and after it is materialized."""
    url, wanted = str(tmp_path / "backups"), [*VALUES]

    async def back_up() -> None:
        await shop.add(f"at {len(wanted)}")
        wanted.append(f"at {len(wanted)}")
        await shop.cute("backup", "create", url, *shop.server)

    async with shop.producer.transaction():
        await shop.send()
        await shop.cute("backup", "create", url, *shop.server)
    with monkeypatch.context() as patch:
        patch.setattr(RunWork, "step", lambda self: (0, Outcome.WAITS))
        shop._settle()
        await shop.node.until(lambda: bool(shop.machine.backlog.compactions))
        await back_up()
        shutil.copytree(url, halfway := str(tmp_path / "halfway"))
    await shop.settle()
    await back_up()
    await shop.cute("backup", "verify", url)

    for end in (COUNT, COUNT + 1):
        config = node_config(tmp_path / f"restored-{end}")
        place = ("--data", config.data, "--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
        await shop.cute("backup", "restore", url, *place, "--until", f"orders:{end}")
        async with leading(config) as restored:
            await restored.until(lambda: not restored.replica.reads._machine.staging_streams)
            assert await values_at(restored) == wanted[:end]
        await shop.cute("log", "verify", config.data)

    await shop.node.call("DELETE", "/v1/streams/orders", status=204)
    await shop.cute("backup", "restore-stream", halfway, "orders", *shop.server)
    assert await values_at(shop.node) == wanted[:-1]


async def test_forced_recovery_keeps_links_and_drops_open_transactions(shop: Shop) -> None:
    await shop.node.replica.writes.alter_stream("orders", {"immutable": True}, timeout_s=60)
    await shop.fill()
    await shop.producer.begin_transaction()
    await shop.send(values=["open" * 200] * 20)
    node, cluster_id = shop.node, shop.machine.cluster_id
    await node.replica.stop()
    await asyncio.to_thread(force, node.config.data, "n1", node.config.cluster, cluster_id)
    await node.recover()
    await node.lead()
    assert (await values_at(node), len(shop.machine.staging_streams)) == (ALL, 1)
    await shop.settle()
    assert await values_at(node) == ALL


async def test_range_of_time_is_exact_before_and_after_settling(shop: Shop) -> None:
    await shop.fill()
    times = {"from_time": LONG_AGO_MS + 30, "to_time": LONG_AGO_MS + 33}
    for _ in range(2):
        assert await offsets(shop.node, **times) == [32, 33, 34]
        assert await offsets(shop.node, **times, order="desc") == [34, 33, 32]
        await shop.settle()
