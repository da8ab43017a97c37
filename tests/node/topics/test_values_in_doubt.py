"""`get`, `--current` and tables give no value that a removed record may have replaced."""

from __future__ import annotations

import json
from itertools import count, islice
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend, UnknownKey
from cute_logger.common.partitioners import Partitioner, partition_of
from cute_logger.replication.api.topic_keys import FIRST_DEPTH
from cute_logger.replication.streams.search.searches import Searches
from support.waiting import until

pytestmark = pytest.mark.slow


def keys_of(partition: int, partitioner: Partitioner = "murmur2", number: int = 2) -> list[bytes]:
    """Return keys of one of two partitions, which murmur2 and crc32 place differently."""
    keys = (b"k%d" % each for each in count())
    split = (key for key in keys if partition_of(key, 2) != partition_of(key, 2, "crc32"))
    return [
        *islice((key for key in split if partition_of(key, 2, partitioner) == partition), number)
    ]


KEY, OTHER = keys_of(1)


@pytest.fixture
def outcome(log: AsyncClient, shell: Any):
    """A function that returns a key's value, "doubt" or None, on which all readers must agree."""

    async def find(key: bytes = KEY) -> bytes | str | None:
        try:
            found = (await log.get("t", key)).value
        except Gap:
            found = "doubt"
        except UnknownKey:
            found = None
        expected = [found] if isinstance(found, bytes) else []
        for words in f"read t --current --json --key {key.decode()}", "export 't*' --current":
            done = await shell(words)
            assert done.code == 0, done.stderr
            lines = [*map(json.loads, done.stdout.splitlines())]
            values = [each["value"].encode() for each in lines if each["key"] == key.decode()]
            assert values == expected, words
            assert found != "doubt" or "left out" in done.stderr
        async with log.table("t") as table:
            assert ([table[key].value] if key in table else []) == expected
        return found

    return find


async def restore(shell: Any, folder: Any) -> None:
    for line in f"backup create {folder}", "stream rm t --yes", f"backup restore-stream {folder} t":
        done = await shell(line)
        assert done.code == 0, done.stderr


@pytest.mark.quick
async def test_value_from_before_growth_does_not_return(log, node, shell, outcome) -> None:
    (staying, _) = keys_of(0)
    await log.produce("t", [Record("old", KEY), Record("only", staying)], create=True)
    await log.alter_stream("t", partitions=2)
    await log.produce("t", "new", key=KEY)
    async with log.table("t") as table:
        assert await outcome() == b"new"
        await log.trim("t@1", 1)
        await table.catch_up()
        assert [*table] == [staying]
    assert (await outcome(), await outcome(staying)) == ("doubt", b"only")
    with pytest.raises(Gap) as raised:
        await log.get("t", KEY)
    assert (raised.value.facts["stream"], raised.value.start, raised.value.end) == ("t@1", 0, 1)
    assert "ask t@0 for the key" in str(raised.value)
    await node.refused("GET", f"/v1/streams/t/keys/{KEY.decode()}", "offset_trimmed")
    assert (await shell(f"get t {KEY.decode()}")).code == 1
    assert (await shell("read t --current -n 2")).stdout == b"only\n"
    assert (await log.get("t", KEY, partition=0)).value == b"old"
    assert (await shell("read t@0 --current")).stdout == b"old\nonly\n"
    await log.produce("t@0", "newest", key=KEY)
    assert await outcome() == b"newest"


async def test_only_the_loss_of_later_records_counts(log, outcome) -> None:
    await log.create_stream("t", {"partitioner": "murmur2"}, partitions=2)
    await log.produce("t@1", "before", key=OTHER)
    await log.produce("t@0", "misplaced", key=KEY)
    await log.produce("t@1", "after", key=OTHER)
    await log.trim("t@1", 1)  # within a segment
    assert await outcome() == b"misplaced"
    async with log.table("t") as table:
        await log.trim("t@1", 2)
        await table.catch_up()
        assert not table
    assert await outcome() == "doubt"


async def test_deleted_key_stays_unknown(log, outcome) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@0", None, key=KEY)
    await log.produce("t@1", "after", key=OTHER)
    await log.trim("t@1", 1)
    assert await outcome() is None


async def test_retained_record_shows_the_order_within_an_entry(log, outcome) -> None:
    await log.create_stream("t", partitions=2)
    earlier = TxAppend("t@1", [Record("1", OTHER), Record("2", OTHER)])
    await log.transact([earlier, TxAppend("t@0", [Record("misplaced", KEY)])])
    await log.trim("t@1", 1)
    assert await outcome() == b"misplaced"
    await log.transact([TxAppend("t@0", [Record("again", KEY)]), earlier])
    await log.trim("t@1", 3)
    assert await outcome() == "doubt"


async def test_topic_without_a_partitioner_has_the_hash_of_its_keys(log, outcome) -> None:
    await log.create_stream("t", partitions=2)
    (first, _), (moved, *others) = keys_of(0, "crc32"), keys_of(1, "crc32", 30)
    await log.produce("t@0", [Record("placed", first), Record("old", moved)])
    await log.produce("t@1", [Record("new", key) for key in (moved, *others)])
    await log.trim("t@1", 1)
    assert (await outcome(first), await outcome(moved)) == (b"placed", "doubt")
    assert "partitioner" not in (await log.stream("t")).config


async def test_every_hash_counts_if_no_key_shows_one(log, outcome) -> None:
    key = keys_of(1, "crc32")[0]
    await log.produce("t", "old", key=key, create=True)
    await log.alter_stream("t", partitions=2)
    await log.produce("t@1", "new", key=key)
    await log.trim("t@1", 1)
    assert await outcome(key) == "doubt"


@pytest.mark.parametrize("config", [{}, {"partitioner": "murmur2"}])
async def test_newest_keys_of_a_grown_first_partition_show_the_hash(log, outcome, config) -> None:
    keys = [b"k%d" % each for each in range(100)]
    await log.create_stream("t", config)
    await log.produce("t", [Record("old", key) for key in keys])
    await log.alter_stream("t", partitions=4)
    for number in range(4):
        own = [key for key in keys if partition_of(key, 4, "crc32") == number]
        await log.produce(f"t@{number}", [Record("new", key) for key in own])
        await log.trim(f"t@{number}", len(own) if number else 0)
    async with log.table("t") as table:
        hashes = ["crc32", *config.values()]
        staying = [key for key in keys if not any(partition_of(key, 4, each) for each in hashes)]
        values = {key: record.value for key, record in table.items()}
        assert values == dict.fromkeys(staying, b"new")


@pytest.mark.parametrize("kept", [0, 20])
async def test_hash_of_a_writer_counts_beside_the_setting(log, outcome, kept: int) -> None:
    """Kafka's clients hash keys themselves, whatever the first routed append has set."""
    await log.create_stream("t", {"partitioner": "murmur2"}, partitions=2)
    (moved, *others), staying = keys_of(1, "crc32", 21), keys_of(0, "crc32", 20 - kept)
    await log.produce("t@0", [Record("old", key) for key in (moved, *staying)])
    await log.produce("t@1", [Record("new", key) for key in (moved, *others)])
    await log.trim("t@1", 21 - kept)
    assert await outcome(moved) == "doubt"


async def test_first_partition_shows_the_hash_if_no_other_has_keys(log, outcome) -> None:
    await log.create_stream("t", partitions=2)
    placed = keys_of(0, "crc32", 12)
    await log.produce("t@0", [Record("placed", key) for key in placed])
    await log.produce("t@1", "x", key=keys_of(1, "crc32")[0])
    await log.trim("t@1", 1)
    assert await outcome(placed[0]) == b"placed"


@pytest.mark.parametrize("count", [2, 5])
async def test_keys_that_a_program_places_have_no_partition(log, outcome, count: int) -> None:
    await log.create_stream("t", partitions=count)
    for number in 2 * [*range(count)]:
        keys = (f"region-{number}-{each}" for each in range(40))
        await log.produce(f"t@{number}", [Record("placed", key) for key in keys])
    await log.produce(f"t@{count - 1}", [Record("placed", f"late-{each}") for each in range(40)])
    await log.trim(f"t@{count - 1}", 81)
    for each in range(40):
        assert (await log.get("t", f"region-0-{each}")).value == b"placed"
    key = next(k for n in range(40) if partition_of(k := b"region-0-%d" % n, count) == count - 1)
    assert await outcome(key) == b"placed"
    await log.alter_stream("t", {"partitioner": "murmur2"})
    assert await outcome(key) == "doubt"


@pytest.mark.parametrize("hashes", [["murmur2"], ["crc32"], ["murmur2", "crc32"]])
async def test_hashed_keys_are_not_taken_for_placed_ones(log, outcome, hashes: list[Any]) -> None:
    """The second partition has only keys from before growth."""
    await log.create_stream("t", partitions=2)
    keys = [b"k%d" % each for each in range(120)]
    for each in hashes:
        await log.produce("t@1", [Record("old", k) for k in keys if partition_of(k, 2, each)])
    moved = next(k for k in keys if all(partition_of(k, 4, each) == 3 for each in hashes))
    await log.alter_stream("t", partitions=4)
    await log.produce("t@3", "new", key=moved)
    await log.trim("t@3", 1)
    assert await outcome(moved) == "doubt"


@pytest.mark.parametrize("kept", [0, 1])
async def test_restore_keeps_the_doubt(log, shell, outcome, tmp_path, kept: int) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@0", "old", key=KEY)
    await log.produce("t@1", [Record("new", KEY), Record("x", OTHER)])
    await log.produce("t@0", "later", key=OTHER)
    await log.trim("t@1", 2 - kept)
    await restore(shell, tmp_path / "backups")
    assert (await outcome(), await outcome(OTHER)) == ("doubt", b"later" if kept else "doubt")
    await log.produce("t@0", "newest", key=KEY)
    assert await outcome() == b"newest"


async def test_restore_keeps_the_place_of_a_partitions_first_record(
    log, shell, outcome, tmp_path
) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@0", "first", key="other")
    await log.produce("t@1", [Record("removed", OTHER), Record("kept", OTHER)])
    await log.produce("t@0", "misplaced", key=KEY)
    await log.trim("t@1", 1)
    await restore(shell, tmp_path / "backups")
    assert await outcome() == b"misplaced"


async def test_compaction_is_no_loss(start_node) -> None:
    node = await start_node(compaction_period=100)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("t", {"cleanup.policy": "compact", "segment.ms": 0}, partitions=2)
        await log.produce("t@0", "misplaced", key=KEY)

        async def is_compacted() -> bool:
            await log.produce("t@1", "x", key=OTHER)
            return (await log.stream("t@1")).log_start_offset > 0

        await until(is_compacted)
        async with log.table("t") as table:
            assert table[KEY].value == (await log.get("t", KEY)).value == b"misplaced"


@pytest.mark.real
async def test_history_dispels_the_doubt(log, shell, tmp_path) -> None:
    await log.create_stream("t", {"partitioner": "murmur2"}, partitions=2)
    await log.produce("t@0", [Record("only", KEY), Record("old", OTHER)])
    await log.produce("t@1", "new", key=OTHER)
    assert (await shell(f"history copy t {tmp_path}/history")).code == 0
    await log.trim("t@1", 1)
    assert (await shell("read t --current")).stdout == b""
    read = f"read t --current --history {tmp_path}/history"
    assert (await shell(read)).stdout == b"only\nnew\n"
    assert (await shell(f"{read} --key {KEY.decode()}")).stdout == b"only\n"


@pytest.mark.parametrize("partition", [0, 1])
async def test_get_scans_only_as_deep_as_the_key_lies(log, monkeypatch, partition: int) -> None:
    await log.create_stream("t", partitions=2)
    filler = [Record("", OTHER)] * FIRST_DEPTH
    for name in 8 * ["t@0", "t@1"]:
        await log.produce(name, [Record("old", KEY), *filler])
    await log.produce(f"t@{1 - partition}", "older", key=KEY)
    await log.produce(f"t@{partition}", "new", key=KEY)
    for name in 2 * ["t@0", "t@1"]:
        await log.produce(name, filler)
    last, starts = Searches.last, []

    async def noting_start(self, stream, key, as_of, start):
        starts.append(start)
        return await last(self, stream, key, as_of, start)

    monkeypatch.setattr(Searches, "last", noting_start)
    assert (await log.get("t", KEY)).value == b"new"
    assert min(starts) > 4 * FIRST_DEPTH
    with pytest.raises(UnknownKey):
        await log.get("t", "unknown")
    assert starts.count(0) == 2
