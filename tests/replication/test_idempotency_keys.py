"""The packed table of idempotency keys: its results, its checkpoints and its size."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable
from random import Random

import pytest

from cute_logger.replication.state import packed_keys, sections
from cute_logger.replication.state.commands import CreateStream
from cute_logger.replication.state.idempotency_keys import AppendRecord, KeyTable
from support.group_feed import GroupFeed, log_states_of, saved
from support.seeds import seeds

pytestmark = pytest.mark.slow

NOW = 1_800_000_000_000


def appended(number: int, at: int = NOW) -> AppendRecord:
    return AppendRecord(10**6 + number, 1, at, 3, 10**7 + number, number.to_bytes(16), at)


def filled(count: int, entries_max: int = 100_000) -> KeyTable:
    table = KeyTable(10**6, entries_max)
    for number in range(count):
        table.remember(f"{number:036}", appended(number, NOW + number), NOW + number)
    return table


def retained_bytes(make: Callable[[], object]) -> int:
    """Count only the state's and this file's allocations: other threads are traced too."""
    sources = [tracemalloc.Filter(True, path) for path in ("*/replication/state/*", __file__)]
    make()  # once a test has used a profiler, each function's first call allocates memory for that
    tracemalloc.start()
    try:
        _kept = make()
        gc.collect()  # empties the interpreter's free lists, whose size depends on earlier tests
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    return sum(trace.size for trace in snapshot.filter_traces(sources).traces)


@pytest.mark.parametrize("seed", seeds(6))
@pytest.mark.parametrize("bits", [30, 9])
def test_table_agrees_with_a_dict(seed: int, bits: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With few bits, hashes collide and positions wrap around."""
    monkeypatch.setattr(packed_keys, "_MASK", 2**bits - 1)
    random, now, forgotten = Random(seed), NOW, 0
    table, model = KeyTable(1_000, 200), dict[str, AppendRecord]()
    for number in range(4_000):
        now += random.choice((0, 1, 2))
        if number > 1_500 and random.random() < 0.02:
            now += random.choice((0, 20, 300))
            table.window_ms = random.choice((3, 30, 1_000))
            table.entries_max = random.choice((0, 1, 2, 5, 40, 200))
        key = f"ü{random.randrange(3 * table.entries_max + 1)}"
        horizon = now - table.window_ms
        if key in model and model[key].log_time >= horizon:
            assert table.find(key, now) == model[key]
            continue
        assert table.find(key, now) is None
        model.pop(key, None)
        model[key] = appended(number, now)
        table.remember(key, model[key], now)
        while len(model) > table.entries_max:
            forgotten = model.pop(next(iter(model))).log_time
        model = {key: each for key, each in model.items() if each.log_time >= horizon}
        assert (len(table), table.forgotten_until) == (len(model), forgotten)
        if number % 50 == 0:
            assert table.dump() == list(model.items())


@pytest.mark.parametrize("section_rows", [1, 32, 45, 1_000])
def test_loaded_table_finds_its_keys_and_counts_their_size(section_rows: int) -> None:
    original = filled(2_000)
    rows = original.dump()
    table = KeyTable(10**6, 100_000)
    table.count_in(total := packed_keys.SizeTotal())
    for start in range(0, len(rows), section_rows):
        table.load(rows[start : start + section_rows])
    assert table.encoded() == original.encoded()
    assert total.size_bytes == original.size_bytes
    assert all(table.find(key, NOW) == record for key, record in rows)

    table.drop_oldest(1_900)  # this rebuilds the hash table
    assert [key for key, _ in rows if table.find(key, NOW)] == [key for key, _ in rows[1_900:]]
    assert total.size_bytes < original.size_bytes / 15
    table.drop_oldest(100)
    assert total.size_bytes == 0


def test_merge_replaces_unexpired_keys() -> None:
    table = filled(3)
    first, second, third = table.dump()
    newer = {second[0]: appended(7, NOW + 7), "new": appended(8, NOW + 8)}
    table.merge(newer, NOW + 8)
    assert table.dump() == [first, third, *newer.items()]


def test_snapshot_is_independent_of_blocks_and_later_appends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sections, "ROWS_PER_SECTION", 70)
    feed = GroupFeed()
    feed(CreateStream("keyed", {"dedupe.max.entries": 150}, feed.now))
    snapshots = []
    for number in range(300):
        feed.append(b"x", stream="keyed", key=str(number))
        if number % 7 == 0:
            copy = feed.copy().machine
            assert copy.streams["keyed"].keys.dump() == feed.machine.streams["keyed"].keys.dump()
            snapshots.append((sections.Snapshot(feed.machine), copy))
    for snapshot, copy in snapshots:
        assert list(snapshot.sections(log_states_of(copy))) == saved(copy)


@pytest.mark.real
@pytest.mark.parametrize(("count", "kept"), [(100, 100), (2_800, 2_800), (6_000, 2_100)])
def test_key_of_36_characters_takes_under_140_bytes(count: int, kept: int) -> None:
    assert 36 * kept < retained_bytes(lambda: filled(count, kept)) < 140 * kept


@pytest.mark.real
@pytest.mark.parametrize(("left", "bytes_max"), [(0, 250), (1, 750), (3, 1_000)])
def test_expiry_releases_the_memory(left: int, bytes_max: int) -> None:
    def shrunk() -> KeyTable:
        table = filled(200)
        table.expire(NOW + 200 - left + table.window_ms)
        assert len(table) == left
        return table

    assert retained_bytes(lambda: [shrunk() for _ in range(20)]) < 20 * bytes_max


@pytest.mark.real
def test_checkpoint_does_not_copy_the_keys() -> None:
    feed = GroupFeed()
    feed(CreateStream("keyed", {}, feed.now))
    machine = feed.machine
    machine.streams["keyed"].keys = filled(10_000)
    logs = log_states_of(machine)
    size = retained_bytes(lambda: list(sections.Snapshot(machine).sections_in_pieces(logs)))
    assert size < 5 * 10_000
