"""A copy of a topic keeps each key's order across partitions, also if it is interrupted."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.commands import copying
from cute_logger.commands.backup import restore_batches, restore_pieces
from cute_logger.commands.cli.transfer import importing, targets
from cute_logger.common.partitions import stored_name
from cute_logger.storage import spooled_merge
from support.command import Finished, cute_here
from support.restores import interrupted_restore
from support.seeds import seeds
from support.waiting import DEADLINE_S, until

from ..node.conftest import Node, leading, node_config

pytestmark = pytest.mark.slow

NOON = 1_769_860_800_000
NAMES = ["old@0", "old@1", "old@2"]


class Shell:
    """A client, and commands for the same node."""

    def __init__(self, log: AsyncClient, node: Node) -> None:
        self.log = log
        self.node = node

    async def cute(self, *words: object, stdin: bytes = b"", code: int | None = 0) -> Finished:
        url = self.node.config.http_url
        done = await cute_here(*map(str, words), stdin=stdin, CUTE_SERVER=url)
        assert code in (None, done.code), done.stderr
        return done

    async def records(self, topic: str) -> list[Record]:
        return await self.log.read_log(topic, consistency="linearizable")

    async def values(self, topic: str) -> list[bytes]:
        return [record.value for record in await self.records(topic)]


@pytest.fixture
async def shell(tmp_path: Path):
    config = node_config(tmp_path / "node", compaction_period=50, retention_period=50)
    async with leading(config) as node, AsyncClient(config.http_url, timeout=DEADLINE_S) as log:
        await log.create_stream("old", partitions=len(NAMES))
        yield Shell(log, node)


async def fill(log: AsyncClient, random: Random) -> None:
    """Append records whose keys move between partitions, and whose times show no order."""
    numbers = count()
    keys = [None, b"", *(b"k%d" % number for number in range(random.choice([1, 4, 30])))]
    for _ in range(25):
        records = [
            Record(b"%d" % next(numbers), random.choice(keys), {}, NOON + random.randrange(99))
            for _ in range(random.randint(1, 5))
        ]
        await log.produce(random.choice(NAMES), records)


def values_by(field: str, records: Iterable[Record]) -> dict[object, list[bytes]]:
    """Return the values of each key, or of each partition."""
    values = defaultdict(list)
    for record in records:
        if (name := getattr(record, field)) is not None:
            values[name].append(record.value)
    return values


def jsonl(*records: tuple[int, str, object], **fields: object) -> bytes:
    """Return a line for each partition's number, key and value."""
    shapes = (
        {"stream": stored_name(NAMES[number]), **fields, "key": key, "value": str(value)}
        for number, key, value in records
    )
    return "".join(json.dumps(shape) + "\n" for shape in shapes).encode()


@contextmanager
def interrupted_at(number: int, *, is_stored: bool = False) -> Iterator[None]:
    """Fail the append with this number, either before or after it is stored."""
    produce, numbers = AsyncClient.produce, count()

    async def produce_or_fail(*arguments: Any, **options: Any) -> Any:
        if next(numbers) != number:
            return await produce(*arguments, **options)
        if is_stored:
            await produce(*arguments, **options)
        raise OSError("broken off")

    with mock.patch.object(AsyncClient, "produce", produce_or_fail):
        yield


def ignoring_keys() -> Any:
    """Return a patch by which a copy ends its batches where 0.16.0 did."""
    return mock.patch.object(copying.BufferedKeys, "other_holder", return_value=None)


def vary_limits(monkeypatch: pytest.MonkeyPatch, random: Random) -> None:
    for module in targets, restore_batches:
        monkeypatch.setattr(module, "BATCH_RECORDS", random.choice([2, 7, 1000]))
    for module in importing, restore_batches:
        monkeypatch.setattr(module, "HELD_BYTES_MAX", random.choice([1500, 1 << 20]))
    monkeypatch.setattr(restore_pieces, "PIECE_BYTES", random.choice([1, 200]))
    monkeypatch.setattr(spooled_merge, "CHUNK_BYTES", random.choice([1, 600, 1 << 16]))


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("way", ["export", "history", "backup"])
async def test_interrupted_copy_resumes_with_each_keys_order(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, seed: int
) -> None:
    random, folder, lines = Random(f"{way} {seed}"), tmp_path / way, b""
    await fill(shell.log, random)
    partitions = 3 if way == "backup" else [3, 2, 3, 1][seed % 4]
    if way == "backup":
        await shell.cute("backup", "create", folder)
        words = ["backup", "restore-stream", folder, "old", "--as=new"]
    else:
        await shell.log.create_stream("new", partitions=partitions)
        words = ["import", "new"]
    if way == "export":
        lines = (await shell.cute("export", "old")).stdout
    if way == "history":
        await shell.cute("history", "copy", "old", folder)
        words.append(folder / "stream=old")
    original = await shell.records("old")
    await shell.log.delete_stream("old")

    for end in sorted(random.sample(range(30), 3)):
        vary_limits(monkeypatch, random)
        interrupt = interrupted_restore if way == "backup" else interrupted_at
        with interrupt(end, is_stored=random.random() < 0.5):
            done = await shell.cute(*words, stdin=lines, code=None)
        assert done.code == 0 or "broken off" in done.stderr
        for key, values in values_by("key", await shell.records("new")).items():
            assert values == values_by("key", original)[key][: len(values)]
    for _ in range(2):
        vary_limits(monkeypatch, random)
        assert "warning" not in (await shell.cute(*words, stdin=lines)).stderr
        copied = await shell.records("new")
        assert values_by("key", copied) == values_by("key", original)
        assert len(copied) == len(original)
    if partitions == 3:
        expected = values_by("stream", original)
        found = values_by("stream", copied)
        assert {name.replace("new", "old"): found[name] for name in found} == expected


@pytest.mark.parametrize("way", ["import", "backup"])
async def test_keys_that_moved_once_cost_few_appends(shell: Shell, tmp_path: Path, way) -> None:
    for step in range(2):
        for number, name in enumerate(NAMES):
            keys = range((number + step) % 3, 300, 3)
            await shell.log.produce(name, [Record(str(step), f"k{key}") for key in keys])
    if way == "import":
        await shell.log.create_stream("new", partitions=3)
        await shell.cute("import", "new", stdin=(await shell.cute("export", "old")).stdout)
    else:
        await shell.cute("backup", "create", tmp_path / "backups")
        await shell.log.delete_stream("old")
        await shell.cute("backup", "restore-stream", tmp_path / "backups", "old", "--as=new")
    copied = await shell.records("new")
    assert [*values_by("key", copied).values()] == [[b"0", b"1"]] * 300
    assert len({record.index for record in copied}) <= 6


async def test_exports_are_in_commit_order_and_name_stored_partitions(shell: Shell) -> None:
    await fill(shell.log, Random(1))
    await shell.node.restart()  # with a checkpoint
    await shell.log.transact([TxAppend(name, name) for name in NAMES[::-1]])
    exported = (await shell.cute("export", "old")).stdout
    lines = [json.loads(line) for line in exported.splitlines()]
    assert [line["value"].encode() for line in lines] == await shell.values("old")
    assert [line["stream"] for line in lines[-3:]] == ["old@2", "old@1", "old"]
    replica = shell.node.replica
    replica._engine.stop()  # as kill -9 would
    await replica._peers.close()
    await replica._close()
    saved = await cute_here("log", "export", shell.node.config.data, "--stream=old")
    await shell.node.recover()
    assert saved.stdout == exported


async def test_compacted_batches_are_restored_in_commit_order(shell: Shell, tmp_path: Path) -> None:
    """Compaction merges a partition's batches around those of other partitions."""
    appends = [(0, "a"), (1, "a"), (1, "b"), (0, "b"), (0, "c"), (0, "c")]
    for number, (partition, key) in enumerate(appends):
        await shell.log.produce(NAMES[partition], str(number), key=key)
    await compact(shell, "old", 5)
    await shell.cute("backup", "create", tmp_path / "backups")
    await shell.log.delete_stream("old")
    await shell.cute("backup", "restore-stream", tmp_path / "backups", "old")
    expected = {b"a": [b"0", b"1"], b"b": [b"2", b"3"], b"c": [b"5"]}
    assert values_by("key", await shell.records("old")) == expected


async def compact(shell: Shell, topic: str, count_left: int) -> None:
    await shell.log.alter_stream(topic, {"cleanup.policy": "compact", "max.compaction.lag.ms": 50})

    async def is_compacted() -> bool:
        return len(await shell.records(topic)) == count_left

    await until(is_compacted)


async def test_export_of_a_missing_topics_partitions_fails(shell: Shell) -> None:
    assert "missing" in (await shell.cute("export", "missing@*", code=1)).stderr
    await shell.cute("export", "old@*")


MOVING = [(0, "a", 0), (1, "a", 1), (0, "a", 2), (1, "b", 3), (0, "a", 4), (0, "b", 5)]


@pytest.mark.parametrize("appends", [1, 2])
@pytest.mark.parametrize("fields", [{}, {"index": 7}], ids=["same lines", "lines gain an index"])
async def test_import_that_ignored_keys_is_resumed(shell: Shell, appends: int, fields) -> None:
    with ignoring_keys(), interrupted_at(appends):
        await shell.cute("import", "old", stdin=jsonl(*MOVING), code=None)
    for _ in range(2):
        await shell.cute("import", "old", stdin=jsonl(*MOVING, **fields))
        assert sorted(map(int, await shell.values("old"))) == [*range(6)]


async def test_shorter_batches_find_an_import_that_was_compacted(shell: Shell) -> None:
    with ignoring_keys():
        await shell.cute("import", "old", stdin=jsonl(*MOVING))
    await compact(shell, "old", 4)
    before = await shell.records("old")
    done = await shell.cute("import", "old", "--json", stdin=jsonl(*MOVING))
    assert (json.loads(done.stdout)["repeated"], await shell.records("old")) == (6, before)


async def test_longer_lines_find_an_import_that_was_compacted(shell: Shell, monkeypatch) -> None:
    records = [(0, "a", number) for number in range(10)]
    monkeypatch.setattr(targets, "BATCH_BYTES", len(jsonl(*records[:5])) - 5)
    await shell.cute("import", "old", stdin=jsonl(*records))
    await compact(shell, "old", 1)
    await shell.cute("import", "old", stdin=jsonl(*records, index=7))
    assert (await shell.log.stream("old@0")).high_watermark == 10


async def test_shorter_input_is_not_taken_for_an_import_that_was_compacted(shell: Shell) -> None:
    await shell.cute("import", "old", stdin=jsonl((0, "a", 0), (0, "a", 1), (0, "a", 2)))
    await compact(shell, "old", 1)
    await shell.cute("import", "old", stdin=jsonl((0, "a", 0), (0, "a", 9)))
    assert (await shell.values("old"))[-1] == b"9"


@pytest.mark.parametrize("order", [(0, 2, 1, 3), (2, 0, 3, 1)])
@pytest.mark.parametrize("fields", [{}, {"index": 7}])
async def test_import_in_another_order_of_partitions_is_refused(
    shell: Shell, order: tuple[int, ...], fields: dict[str, int]
) -> None:
    """The partitions share one target, whose lines no longer have the same digests."""
    records = [(0, "a", 0), (0, "b", 1), (1, "c", 2), (1, "d", 3)]
    await shell.cute("import", "new", "--create", stdin=jsonl(*records[:3]))
    merged = jsonl(*(records[number] for number in order), **fields)
    assert "cannot be resumed" in (await shell.cute("import", "new", stdin=merged, code=1)).stderr
    assert await shell.values("new") == [b"0", b"1", b"2"]


async def test_history_in_another_order_is_refused_before_any_append(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shell.log.produce("old@1", [*"abc"])
    await shell.log.produce("old", "d")
    await shell.cute("history", "copy", "old", tmp_path / "history")
    words = "import", "new", tmp_path / "history/stream=old", "--create"
    add = spooled_merge.SpooledMerge.add

    def add_by_partition(merge: Any, source: Any, position: Any, item: bytes) -> None:
        add(merge, source, (0, 0), item)

    with mock.patch.object(spooled_merge.SpooledMerge, "add", add_by_partition):
        await shell.cute(*words)
    monkeypatch.setattr(targets, "BATCH_RECORDS", 2)
    assert "cannot be resumed" in (await shell.cute(*words, code=1)).stderr
    assert b"".join(await shell.values("new")) == b"dabc"


async def test_other_input_with_the_same_beginning_and_moving_keys_is_refused(shell: Shell) -> None:
    """The key of a batch that differs from an earlier import's depends on where it ends."""
    with ignoring_keys():
        await shell.cute("import", "old", stdin=jsonl((0, "a", 0), (0, "a", 9)))
        await shell.cute("import", "old", stdin=jsonl(*MOVING))
    before = await shell.records("old")
    done = await shell.cute("import", "old", stdin=jsonl(*MOVING), code=1)
    assert ("cannot be resumed" in done.stderr, await shell.records("old")) == (True, before)


async def test_import_stops_before_it_loses_the_keys_for_resuming(shell: Shell) -> None:
    await shell.log.alter_stream("old", {"dedupe.max.entries": 10})
    lines = jsonl(*((number % 2, "a", number) for number in range(30)))
    assert "dedupe.max.entries" in (await shell.cute("import", "old", stdin=lines, code=1)).stderr
    await shell.log.alter_stream("old", {"dedupe.max.entries": 100})
    await shell.cute("import", "old", stdin=lines)
    assert [*map(int, await shell.values("old"))] == [*range(30)]


async def test_older_record_is_refused_unless_each_partition_is_a_plain_copy(shell: Shell) -> None:
    lines = jsonl((0, "a", "new"), timestamp=NOON + 1) + jsonl((1, "a", "old"), timestamp=NOON)
    assert "an older one of 'a'" in (await shell.cute("import", "old", stdin=lines)).stderr
    await shell.log.create_stream("merged")
    await shell.log.create_stream("table", {"cleanup.policy": "compact"}, partitions=2)
    for name in ("merged", "table"):
        done = await shell.cute("import", name, stdin=lines, code=1)
        assert "an older one of 'a'" in done.stderr
        assert b"old" not in await shell.values(name)


async def test_query_result_with_several_partitions_is_merged(shell: Shell, tmp_path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    await fill(shell.log, Random(2))
    await shell.cute("history", "copy", "old", tmp_path / "history")
    files = await asyncio.to_thread(sorted, tmp_path.joinpath("history").glob("stream=old/*/*"))
    table = pa.concat_tables(pq.ParquetFile(file).read() for file in files)
    pq.write_table(table.append_column("extra", table["offset"]), tmp_path / "query.parquet")
    await shell.cute("import", "new", tmp_path / "query.parquet", "--create")
    assert await shell.values("new") == await shell.values("old")


async def test_import_by_key_does_not_wait_for_each_partition(shell: Shell) -> None:
    await shell.log.create_stream("new", partitions=40)
    produce, in_flight, counts = AsyncClient.produce, set(), []
    is_full = asyncio.Event()

    async def produce_together(log: AsyncClient, stream: str, *records: Any, **options: Any) -> Any:
        in_flight.add(stream)
        counts.append(len(in_flight))
        if len(in_flight) == copying.IN_FLIGHT_MAX:
            is_full.set()
        await asyncio.wait_for(is_full.wait(), DEADLINE_S)
        receipt = await produce(log, stream, *records, **options)
        in_flight.remove(stream)
        return receipt

    lines = jsonl(*((0, f"k{number}", number) for number in range(400)))
    with (
        mock.patch.object(AsyncClient, "produce", produce_together),
        mock.patch.object(
            AsyncClient, "stream", autospec=True, side_effect=AsyncClient.stream
        ) as describe,
    ):
        await shell.cute("import", "new", "--by-key", stdin=lines)
    assert (max(counts), len(await shell.records("new"))) == (copying.IN_FLIGHT_MAX, 400)
    assert describe.call_count <= 2
