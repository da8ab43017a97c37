"""`cute history copy`, killed at random steps; its files are compared with the model."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from support.command import cute_here
from support.parquet import KILLED, rows_in

from ..model import Partition, Row, expect, require
from ..run import Run, observer, operation

GROUP = "history"


def _location(run: Run) -> Path:
    return run.folder / "history"


def _words(run: Run, pattern: str) -> list[str]:
    target = (pattern, str(_location(run)), "--group", GROUP, "--json")
    return ["history", "copy", *target, "--server", ",".join(run.cluster.urls)]


@operation(weight=2)
async def copy_history(run: Run) -> None:
    """Kill two concurrent copies at random steps, then finish the copy and check its files."""
    topic = (await run.partition()).topic
    partitions = run.model.topic(topic)
    for partition in partitions:
        await run.append(partition, run.some(partition))
    steps = [run.random.randrange(20 * len(partitions)) for _ in range(2)]
    run.note(f"kill at steps {steps}")
    flags = ["--new-generation"] * run.model.is_recreated(partitions[0])
    await asyncio.gather(*(_killed(run, step, [*_words(run, topic), *flags]) for step in steps))
    _rows_by_generation(run, topic)
    await _copy(run, topic, partitions, trims=run.random.random() < 0.5)


async def _killed(run: Run, step: int, words: list[str]) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "support.parquet", str(step), *words),
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    told = (await process.communicate())[1].decode()
    is_fine = process.returncode in (0, KILLED) or ("gap: " in told and "Traceback" not in told)
    require(is_fine, f"the copy exited with {process.returncode}: {told[-2000:]}")
    run.counts["history copies killed"] += process.returncode == KILLED


@observer
@asynccontextmanager
async def history_across_clusters(run: Run) -> AsyncIterator[None]:
    """Copy all streams to the history at the end of each cluster's life, always to one location."""
    yield
    await _copy(run, "*", run.model.partitions, trims=False)


async def _copy(run: Run, pattern: str, partitions: list[Partition], *, trims: bool) -> None:
    """Copy the partitions to their end, and compare the history's files with the model.

    Only a recreated stream may need `--new-generation`.
    """
    if not partitions:
        return
    words = _words(run, pattern)
    done = await cute_here(*words)
    require(done.stdout, f"the copy exited with {done.code}: {done.stderr}")
    errors = {each["stream"]: each["errors"] for each in json.loads(done.stdout)["streams"]}
    copied = run.notes.setdefault("history", set())
    for partition in partitions:
        first = run.model.topic(partition.topic)[0]
        may_diverge = run.model.is_recreated(first) and partition not in copied
        for error in errors[partition.stored]:
            is_fine = error.startswith("gap: ") or (may_diverge and "--new-generation" in error)
            require(is_fine, f"the copy of {partition.name}: {error}")
    copied.update(partitions)
    done = await cute_here(*words, "--new-generation", *["--trim-older-than=1ms"] * trims)
    require(done.code == 0, f"the second copy exited with {done.code}: {done.stderr}")
    results = {each["stream"]: each for each in json.loads(done.stdout)["streams"]}
    listed = await cute_here("history", "verify", str(_location(run)), "--json")
    require(listed.code == 0 or "has no history" in listed.stderr, f"verify: {listed.stderr}")
    generations = json.loads(listed.stdout)["generations"] if listed.stdout else []
    for partition in partitions:
        result = results[partition.stored]
        own = (partition.topic, partition.number)
        _check_files(
            run, partition, [g for g in generations if (g["stream"], g["partition"]) == own]
        )
        partition.offsets[GROUP] = partition.end
        if result.get("trimmed"):
            _check_trim(run, partition, (result["kept"] or {"offset": partition.end})["offset"])


def _rows_by_generation(run: Run, topic: str) -> dict[tuple[int, int], list]:
    """Return the history's rows by partition and generation, and check that none is duplicated."""
    rows, found = rows_in(_location(run), topic), {}
    twice = [key for key, count in Counter(row[:3] for row in rows).items() if count > 1]
    require(not twice, f"history of {topic}: duplicates of {twice}")
    for row in rows:
        found.setdefault(row[:2], []).append(row)
    return found


def _check_files(run: Run, partition: Partition, generations: list[dict]) -> None:
    what, found = f"history of {partition.name}", _rows_by_generation(run, partition.topic)
    earlier = run.notes.setdefault("history rows", {})
    for key, rows in found.items():
        before = earlier.get((partition.topic, key), [])
        expect(f"{what}: rows of an earlier copy", rows[: len(before)], before)
        earlier[partition.topic, key] = rows
    rows, gaps = [], []
    for each in generations:  # a generation replaces the earlier ones from its start on
        rows = [row for row in rows if row.offset < each["start"]]
        rows += found.get((partition.number, each["generation"]), [])
        gaps = [range(gap.start, min(gap.stop, each["start"])) for gap in gaps]
        gaps += [range(*gap) for gap in each["gaps"]]
    require(all(row.offset < partition.end for row in rows), f"{what}: offsets beyond the end")
    entries = [partition.entries[row.offset] for row in rows]
    expect(what, [Row(*row[2:7]) for row in rows], [entry.row for entry in entries])
    indexes = [entry.index or row.index for row, entry in zip(rows, entries, strict=True)]
    if not run.model.is_recreated(partition):  # `restore-stream` gives records new ones
        expect(f"{what}: Raft indexes", [row.index for row in rows], indexes)
    partition.allow_removals()
    for entry in set(partition.entries).difference(entries):
        offset = entry.row.offset
        require(not partition.is_certain(entry), f"{what}: lacks offset {offset}")
        is_reported = any(offset in gap for gap in gaps)
        require(is_reported or entry.may_be_compacted, f"{what}: no gap has offset {offset}")
    require(not any(row.offset in gap for row in rows for gap in gaps), f"{what}: false gaps")
    run.counts["history records compared"] += len(rows)
    run.counts["history gaps"] += sum(map(bool, gaps))
    run.counts["history in a later generation"] += len(generations) > 1


def _check_trim(run: Run, partition: Partition, before: int) -> None:
    what = f"the trim of {partition.name} to {before}"
    require(not (partition.compacts or partition.is_immutable), f"{what}: it must keep all")
    require(before <= min(partition.offsets.values()), f"{what}: groups are at {partition.offsets}")
    for name, group in run.model.pattern_groups.items():
        if partition.name.startswith(group.prefix):
            unread = partition.entries[group.ends.get(partition, 0) : before]
            require(not any(map(partition.is_certain, unread)), f"{what}: passes the group {name}")
    partition.trim(before)
    run.counts["history trims"] += 1
