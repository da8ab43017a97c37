"""The external sort of index entries: its order, its bounds, and damaged files."""

from __future__ import annotations

import os
import tracemalloc
from pathlib import Path
from random import Random

import pytest

from cute_logger.storage.indexes import sorted_runs
from cute_logger.storage.indexes.sorted_runs import SortedRuns
from cute_logger.storage.indexes.value_tree import BadIndex
from support.seeds import seeds


def write_run(runs: SortedRuns, entries: list[bytes], part_entries: int) -> None:
    entries = sorted(entries)
    for start in range(0, len(entries), part_entries):
        runs.add(entries[start : start + part_entries], False)
    runs.add([], True)


def folder_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("*"))


@pytest.mark.parametrize("seed", seeds(12))
def test_merge_yields_all_entries_in_order(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorted_runs, "BLOCK_BYTES", 600)
    random = Random(seed)

    def random_run() -> list[bytes]:
        prefix = random.choice([b"", b"", b"a", b"z" * 500])
        return [prefix + random.randbytes(11) for _ in range(random.choice([0, 1, 20, 150]))]

    in_memory, *on_disk = [random_run() for _ in range(random.randrange(1, 12))]
    runs = SortedRuns(f"{tmp_path}/runs")
    for run in on_disk:
        write_run(runs, run, 40)
    parts = list(runs.merge([(sorted(in_memory), True)], 20))
    expected = sorted(entry for run in (in_memory, *on_disk) for entry in run)
    assert [entry for entries, _ in parts for entry in entries] == expected
    assert [is_last for _, is_last in parts] == [False] * (len(parts) - 1) + [True]
    assert max(len(entries) for entries, _ in parts) <= 20
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(("length", "count"), [(12, 8_000), (511, 1_000)])
def test_merge_holds_few_blocks_and_frees_the_disk_as_it_goes(
    tmp_path: Path, length: int, count: int
) -> None:
    random = Random(0)
    folder = tmp_path / "runs"
    runs = SortedRuns(str(folder))
    for _ in range(6):
        write_run(runs, [random.randbytes(length) for _ in range(count)], count // 10)
    total_bytes = folder_bytes(folder)
    tracemalloc.start()
    try:
        for number, _ in enumerate(runs.merge([], count // 20)):
            if number == 60:
                half_bytes = folder_bytes(folder)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * runs.merge_bytes
    assert half_bytes <= 0.6 * total_bytes


@pytest.mark.parametrize("damage", ["flipped", "truncated", "emptied", "removed"])
def test_damaged_run_is_detected(tmp_path: Path, damage: str) -> None:
    runs = SortedRuns(str(tmp_path))
    runs.add([b"ann", b"bob"], True)
    (path,) = tmp_path.iterdir()
    data = path.read_bytes()
    path.unlink()
    contents = {"flipped": data.replace(b"bob", b"bub"), "truncated": data[:-1], "emptied": b""}
    if damage in contents:
        path.write_bytes(contents[damage])
    with pytest.raises(BadIndex, match="sorted run"):
        list(runs.merge([], 10))
