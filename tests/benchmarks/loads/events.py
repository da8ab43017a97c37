"""Event sourcing: the cost of a condition on an append, and of loading an aggregate."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from random import Random

from benchmarks.tools.calls import fill
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, Record, Unchanged

STREAM = "events"
INDEXES = {"key": "key", "type": "header:type", "tag": "header:tags[]"}
TYPE = "Happened"
WRITERS = 8
BESIDE_RECORDS, BESIDE_EVERY_S = 20, 0.01
BESIDE = ", beside 2,000 records/s"
EVENTS = 100
QUIET_MS_PER_S, QUIET_WITHIN_S = 20, 600
RATIO_MAX = 1.2
LOAD_MS_MAX = 1.5


def event(name: str) -> Record:
    """Return an event of the aggregate `name`; every event also has the tag `all`."""
    headers = {"type": TYPE, "tags": json.dumps(["all", name])}
    return Record(os.urandom(50).hex().encode(), name.encode(), headers)


def cpu_ms(pids: Iterable[int]) -> float:
    """Return the processes' CPU time, more precisely than the 10 ms steps of `/proc/PID/stat`."""
    tasks = (task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir())
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e6


async def index_all(log: AsyncClient, pids: list[int]) -> None:
    """Create the indexes, and wait until they are ready and the nodes' CPU use is back to idle."""
    for name, on in INDEXES.items():
        await log.create_index(STREAM, name, on)
    async with asyncio.timeout(QUIET_WITHIN_S):
        while True:
            before = cpu_ms(pids)
            await asyncio.sleep(1)
            is_quiet = cpu_ms(pids) - before < QUIET_MS_PER_S * len(pids)
            if is_quiet and all(each.state == "ready" for each in await log.indexes(STREAM)):
                return


async def conditions(
    trial: Trial, records: int = 200_000, rounds: int = 5, seconds: float = 3.0, rate: int = 200
) -> None:
    """Compare the cost of conditional and plain appends on three nodes, with three indexes.

    Eight writers append single events. Each event starts a new aggregate, so its condition covers
    the whole stream. CPU time is per append, summed over all nodes, minus their idle use. The
    writers append either `rate` events a second in total, at random times, or as fast as they can
    ("flat out"), which favours plain appends because eight of them share a Raft entry. Fails if, at
    the fixed rate, a condition that holds raises the CPU time by more than 20 %.
    """
    names = (f"new-{number}" for number in itertools.count())
    kinds: dict[str, Callable[[str], dict[str, object]]] = {
        "plain": lambda name: {},
        "Unchanged": lambda name: {"only_if": Unchanged(name, -1)},
        "a type and a tag": lambda name: {"only_if": NoMatch.any({"type": TYPE, "tag": name})},
        "with a tag that all have": lambda name: {
            "only_if": NoMatch.any([("type", TYPE), ("tag", name), ("tag", "all")])
        },
        "refused: if_offset": lambda name: {"if_offset": 0},
        "refused: a query": lambda name: {"only_if": NoMatch.any({"tag": "all"})},
    }
    holding = [kind for kind in kinds if not kind.startswith("refused")]

    async def write(kind: str, pause_s: float, moments: Random) -> list[float]:
        taken: list[float] = []
        due = time.monotonic()
        end = due + seconds
        while (due := due + pause_s * moments.expovariate(1)) < end and time.monotonic() < end:
            await asyncio.sleep(due - time.monotonic())
            name, began = next(names), time.monotonic()
            with suppress(ConditionFailed):
                await log.produce(STREAM, event(name), **kinds[kind](name))
            taken.append(time.monotonic() - began)
        await asyncio.sleep(end - time.monotonic())
        return taken

    async def append_beside() -> None:
        async with asyncio.TaskGroup() as group:
            for due in itertools.count(time.monotonic(), BESIDE_EVERY_S):
                await asyncio.sleep(due - time.monotonic())
                batch = [event(next(names)) for _ in range(BESIDE_RECORDS)]
                group.create_task(log.produce(STREAM, batch))

    async def one_round(suffix: str, chosen: Iterable[str], pause_s: float) -> None:
        await asyncio.sleep(seconds / 2)  # the indexes commit what came before
        before = cpu_ms(pids)
        await asyncio.sleep(seconds)
        anyway = cpu_ms(pids) - before
        for kind in chosen:
            before = cpu_ms(pids)
            writers = (write(kind, pause_s, Random(number)) for number in range(WRITERS))
            taken = [*itertools.chain(*await asyncio.gather(*writers))]
            cost = {"processor ms": (cpu_ms(pids) - before - anyway) / len(taken)}
            trial.note(kind + suffix, cost | {"p50 ms": 1000 * statistics.median(taken)})
            if kind != "plain":
                trial.compare(kind + suffix, "plain" + suffix)

    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        pids = cluster.pids
        await log.create_stream(STREAM)
        await fill(log, STREAM, range(records), lambda number: event(f"old-{number // 10}"))
        await index_all(log, pids)
        for _ in range(rounds):
            await one_round("", kinds, WRITERS / rate)
            await one_round(", flat out", holding, 0.0)
            beside = asyncio.create_task(append_beside())
            await one_round(BESIDE, holding, WRITERS / rate)
            beside.cancel()
    for kind, suffix in itertools.product(holding, ("", BESIDE)):
        ours, plain = (trial.rounds[each + suffix]["processor ms"] for each in (kind, "plain"))
        ratio = statistics.median(a / b for a, b in zip(ours, plain, strict=True))
        trial.expect(ratio <= RATIO_MAX, f"{kind}{suffix} costs {ratio:.2f} times a plain append")


async def aggregates(
    trial: Trial, records: int = 500_000, batch: int = 100, loads: int = 300, rounds: int = 3
) -> None:
    """Measure the time to load an aggregate of 100 events that are spread evenly over a stream.

    There is one node. The first load of an aggregate extracts each event from its batch, in memory
    or in a file; later loads find the events in the node's record cache.
    """
    count = records // EVENTS
    unread = iter(range(count))
    ways: dict[str, Callable[[str], Awaitable[list[Record]]]] = {
        "by key": lambda name: log.read(STREAM, key=name),
        "by query": lambda name: matches({"tag": name}),
        "by query, with a type": lambda name: matches({"tag": name, "type": TYPE}),
    }

    async def matches(item: dict[str, str]) -> list[Record]:
        return (await log.query(STREAM, item)).records

    async def measure(row: str, way: str, numbers: list[int]) -> None:
        before, began = cpu_ms(pids), time.monotonic()
        for number in numbers:
            assert len(await ways[way](f"a-{number}")) == EVENTS
        spent = {"processor ms": cpu_ms(pids) - before, "ms": 1000 * (time.monotonic() - began)}
        trial.note(row, {column: ms / len(numbers) for column, ms in spent.items()})

    async with cute_cluster(trial.folder, 1) as cluster, AsyncClient(cluster.servers) as log:
        pids = cluster.pids
        await log.create_stream(STREAM)
        for first in range(0, count * EVENTS, batch):
            numbers = range(first, min(first + batch, count * EVENTS))
            await log.produce(STREAM, [event(f"a-{number % count}") for number in numbers])
        await measure("by key, without an index", "by key", [0])
        await index_all(log, pids)
        for _, way in itertools.product(range(rounds), ways):
            some = list(itertools.islice(unread, min(50, count // rounds // len(ways))))
            await measure(f"{way}, the first time", way, some)
            await measure(
                f"{way}, again", way, list(itertools.islice(itertools.cycle(some), loads))
            )
    ms = statistics.median(trial.rounds["by key, again"]["processor ms"])
    trial.expect(ms <= LOAD_MS_MAX, f"a load by key takes {ms:.2f} ms of processor time")
