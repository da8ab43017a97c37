"""`--current`: each key's newest record, whether or not compaction has run."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from collections.abc import Iterator
from random import Random

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend, UnknownStream
from cute_logger.commands.current import newest_records
from cute_logger.commands.current.newest_records import NewestRecords
from cute_logger.commands.current.reading import CommitReader
from cute_logger.common.headers import to_mapping
from cute_logger.testing.cluster import ProcessCluster
from support.seeds import seeds
from support.waiting import until

pytestmark = pytest.mark.slow

NOON = 1_769_860_800_000
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}


@pytest.fixture(scope="module")
def real_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """A node that compacts without a long wait."""
    node = ProcessCluster(tmp_path_factory.mktemp("node"), 1, ("--compaction-period", "100ms"))
    node.start()
    try:
        asyncio.run(node.leader())
        yield node
    finally:
        node.stop()


@pytest.fixture
def values(shell):
    """A function that runs a command, and returns the words that it prints."""

    async def run(line: str) -> list[str]:
        done = await shell(line)
        assert done.code == 0, done.stderr
        return done.stdout.decode().split()

    return run


async def compact(client: AsyncClient, name: str, offsets: list[int]) -> None:
    async def is_compacted() -> bool:
        return [each.offset for each in (await client.read_page(name, 0)).records] == offsets

    await client.alter_stream(name, {"max.compaction.lag.ms": 1})
    await until(is_compacted)


@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize("count", [5, 500])
def test_table_agrees_with_a_dict(monkeypatch, seed: int, count: int) -> None:
    monkeypatch.setattr(newest_records, "WINDOW_BYTES", 4000)
    monkeypatch.setattr(newest_records, "CHUNK_BYTES", 1000)
    random = Random(seed)
    keys = [None, b"", *(b"%d" % each for each in range(30)), b"k" * 99 + b"1", b"k" * 99 + b"2"]
    headers = [("a", "1"), ("a", None)]
    records = [
        Record(
            random.choice([None, b"", b"wanted", b"other"]),
            random.choice(keys),
            random.choice([{}, {"a": "b"}, to_mapping(headers)]),
            random.randrange(NOON),
            offset,
            stream=random.choice(["t@0", "t@1", "u"]),
            index=offset // 3,
        )
        for offset in range(count)
    ]
    newest = {(each.stream[0], each.key): each for each in records if each.key is not None}
    kept = [each for each in newest.values() if each.value not in (None, b"other")]
    kept.sort(key=lambda record: record.offset)
    with NewestRecords(lambda record: record.value != b"other") as table:
        table.add(records)
        assert table.keyless_count == sum(record.key is None for record in records)
        for options, expected in [
            ({}, kept),
            ({"is_reverse": True}, kept[::-1]),
            ({"last": 3}, kept[-3:]),
            ({"last": 10**30}, kept),
        ]:
            found = [record for batch in table.batches(**options) for record in batch]
            assert [*map(repr, found)] == [*map(repr, expected)]


@pytest.mark.real
def test_records_are_not_kept_in_memory(monkeypatch) -> None:
    monkeypatch.setattr(newest_records, "WINDOW_BYTES", 200_000)
    monkeypatch.setattr(newest_records, "CHUNK_BYTES", 50_000)
    tracemalloc.start()
    try:
        with NewestRecords(lambda _: True) as table:
            table.add(
                Record(b"v", b"%d" % n, {"h": f"{n:0900}"}, NOON, n, stream="s", index=1)
                for n in range(20_000)
            )
            count = sum(map(len, table.batches()))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (count, peak < 1_000_000) == (20_000, True), peak


@pytest.mark.real
async def test_compaction_changes_nothing(client, shell) -> None:
    await client.create_stream("s", COMPACTED)
    written = [("a", "1"), ("b", "2"), ("c", "3"), ("a", None), ("c", None), ("b", ""), ("c", "4")]
    await client.produce("s", [Record(value, key, {"h": key}) for key, value in written])
    expected = b"".join((await shell("export s")).stdout.splitlines(keepends=True)[5:])
    assert (await shell("export s --current")).stdout == expected
    await compact(client, "s", [3, 5, 6])
    assert (await shell("export s --current")).stdout == expected
    assert (await shell("read s --current --json")).stdout == expected


@pytest.mark.real
async def test_newest_is_the_last_commit_in_any_partition(client, shell, values) -> None:
    await client.create_stream("t", partitions=3)
    await client.produce("t@2", [Record("old", key, timestamp=NOON + 9) for key in "abc"])
    await client.produce("t@0", [Record("a1", "a", timestamp=NOON), Record(None, "b")])
    await client.transact([TxAppend(f"t@{n}", [Record(f"c{n}", "c")]) for n in (2, 1)])
    await client.produce("u", "other", key="a", create=True)
    assert await values("read t --current") == ["a1", "c1"]
    assert await values("read t@2 --current") == ["old", "old", "c2"]
    assert await values("read t,u --current") == ["a1", "c1", "other"]
    lines = (await shell("export t --current")).stdout
    assert [json.loads(line)["stream"] for line in lines.splitlines()] == ["t", "t@1"]
    assert (await shell("import copy --create", lines)).code == 0
    assert await values("read copy") == ["a1", "c1"]
    _, *rows = await values("export t --current --csv --raw")
    assert [row.split(",")[::3] for row in rows] == [['"t@0"', '"a"'], ['"t@1"', '"c"']]


@pytest.mark.real
async def test_filters_never_revive_an_older_value(client, shell, monkeypatch) -> None:
    monkeypatch.setattr(newest_records, "WINDOW_BYTES", 1)
    await client.create_stream("s")
    await client.create_index("s", "by-state", "value:/state")
    states = [("a", "open"), ("b", "open"), ("c", "open"), ("a", "paid"), ("d", "open")]
    for number, (key, state) in enumerate(states):
        fields = {"state": state, "n": number, "level": "error" if state == "open" else "info"}
        await client.produce("s", json=fields, key=key, timestamp=NOON + number)
    index = (await client.produce("s", Record(None, "c"))).index
    for words, offsets in {
        "s": [1, 3, 4],
        "s state=open": [1, 4],
        "s by-state=open": [1, 4],
        "s 'n<3'": [1],
        "s --level error": [1, 4],
        "s --contains OPEN -i": [1, 4],
        "s --excludes paid": [1, 4],
        "s --key a": [3],
        "s --key a state=open": [],
        "s --key c": [],
        "s --to 3": [1],
        "s --from 2": [3, 4],
        f"s --to {NOON + 3}": [1],
        f"s --from {NOON + 3} --to {NOON + 4}": [3],
        f"'s*' --from {index}": [],
        f"'s*' --from 5 --to {index}": [1, 3, 4],
        "s --max 2": [1, 3],
        "s state=open -n 2": [1, 4],
        "s --reverse -n 2": [4, 3],
    }.items():
        done = await shell(f"read {words} --current --json")
        assert done.code == 0, done.stderr
        assert [json.loads(line)["offset"] for line in done.stdout.splitlines()] == offsets, words


@pytest.mark.real
async def test_records_without_a_key_are_counted(client, shell) -> None:
    await client.produce("s", ["a", "b", Record("c", "")], create=True)
    done = await shell("read s --current")
    assert (done.stdout, "2 records have no key" in done.stderr) == (b"c\n", True)


@pytest.mark.real
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("read s --current -C 1", 2, "-A, -B or -C"),
        ("read s --current --append-time", 2, "--append-time"),
        ("read s --current --from -3", 2, "-n N"),
        ("read s --current value:x=1", 1, "where"),
        ("export 's*' --current --history .", 2, "not a pattern"),
        ("export missing --current", 1, "missing"),
        ("export s@4 --current", 1, "s@4"),
    ],
)
async def test_refusals(client, shell, words: str, code: int, message: str) -> None:
    await client.produce("s", "v", key="k", create=True)
    done = await shell(words)
    assert (done.code, done.stdout, message in done.stderr) == (code, b"", True), done.stderr


@pytest.mark.real
@pytest.mark.parametrize("name", ["t", "t@0", "plain"])
async def test_trimmed_keys_are_refused_or_replayed(client, shell, values, tmp_path, name) -> None:
    topic = name.partition("@")[0]
    await client.create_stream(topic, partitions=1 if name == "plain" else 2)
    await client.produce(f"{topic}@0", [Record("1", "a"), Record("2", "b"), Record("3", "b")])
    await values(f"history copy {topic} {tmp_path}")
    await client.trim(f"{topic}@0", 2)
    assert await values(f"read {name} --current") == ["3"]
    assert await values(f"read {name} --current --history {tmp_path}") == ["1", "3"]
    for words in "--current", "--csv":
        done = await shell(f"export {name} {words} --strict")
        assert (done.code, done.stdout, "were removed" in done.stderr) == (1, b"", True)


@pytest.mark.real
async def test_full_temporary_folder_is_reported(client, shell, monkeypatch) -> None:
    schema = newest_records._SCHEMA + "PRAGMA max_page_count = 4;"
    monkeypatch.setattr(newest_records, "_SCHEMA", schema)
    await client.produce("s", Random(0).randbytes(100_000), key="k", create=True)
    done = await shell("export s --current")
    assert (done.code, done.stdout) == (1, b"")
    assert "disk is full. Set TMPDIR" in done.stderr


@pytest.mark.real
@pytest.mark.parametrize("key", [None, "k"])
async def test_compaction_during_the_read_hides_no_key(client, monkeypatch, key) -> None:
    """In two rounds, the key is replaced and compacted away before the reader gets to it."""
    await client.create_stream("s", COMPACTED)
    await client.produce("s", "first", key="a")
    await client.produce("s", "0", key="k")
    read_log_pages, rounds = client.read_log_pages, []

    async def overtaken_pages(streams, after, **options):
        end = (await client.read_log_page("s", until=0)).index
        rounds.append(end)
        if len(rounds) <= 2:
            await client.produce("s", str(len(rounds)), key="k")
            await compact(client, "s", [0, 1 + len(rounds)])
        async for page in read_log_pages(streams, after, end, **options):
            yield page

    monkeypatch.setattr(client, "read_log_pages", overtaken_pages)
    batches = CommitReader(client, "s", "raise").batches(key)
    found = [each.value async for batch in batches for each in batch if each.key == b"k"]
    assert found == [b"2"]


@pytest.mark.real
async def test_steady_writer_does_not_hold_up_the_read(client) -> None:
    await client.create_stream("s", {"cleanup.policy": "compact"}, partitions=2)
    await client.produce("s@1", "0", key="k")
    found = []
    async for batch in CommitReader(client, "s", "raise").batches():
        found += [record.value for record in batch]
        await client.produce("s@1", str(len(found)), key="k")
        assert len(found) < 9
    assert found == [b"0", b"1"]


@pytest.mark.real
async def test_stream_that_is_replaced_between_rounds_ends_the_read(client) -> None:
    await client.create_stream("s", {"cleanup.policy": "compact"})
    await client.produce("s", "old", key="a")
    batches = CommitReader(client, "s", "raise").batches()
    await anext(batches)
    await client.delete_stream("s")
    await client.create_stream("s", {"cleanup.policy": "compact"})
    await client.produce("s", [Record("new", "b"), Record("new", "c")])
    with pytest.raises(UnknownStream, match="replaced"):
        await anext(batches)
