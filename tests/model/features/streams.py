"""Streams and their settings: creation, deletion, trims, retention and compaction."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import suppress
from random import Random
from typing import Any

from cute_logger.client import Forbidden, UnknownStream

from ..compare import View, client_of, reader, view_of
from ..model import Difference, Partition, expect, require
from ..run import Run, eventually, operation

TOPICS = ["orders", "stock", "a.b_c-d", "Vault"]
LAG_MS = 200


def _settings(random: Random) -> dict[str, Any]:
    compact = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    prompt = {"cleanup.policy": "compact", "max.compaction.lag.ms": LAG_MS}
    return random.choice(
        [
            {"cleanup.policy": "delete", "retention.ms": -1},
            {"cleanup.policy": "delete", "retention.ms": -1, "retention.records": -1},
            {"compression.type": random.choice(["zstd", "lz4", "none"])},
            {"segment.ms": 50},
            {"retention.records": random.choice([1, 20])},
            {"retention.bytes": 40_000},
            {"retention.ms": random.choice([LAG_MS, 3_000])},
            compact,
            prompt,
            prompt | {"delete.retention.ms": 0},
            prompt | {"cleanup.policy": "compact,delete", "retention.records": 30},
        ]
    )


def _is_mutable(partition: Partition) -> bool:
    return not partition.is_immutable


@operation()
async def create_stream(run: Run) -> None:
    if free := [name for name in TOPICS if not run.model.topic(name)]:
        config = {"segment.bytes": 16_384} | _settings(run.random) | _settings(run.random)
        await run.create(run.random.choice(free), config, run.random.choice([1, 1, 1, 3]))


@operation(is_retried=True)
async def create_existing_stream(run: Run) -> None:
    """With `exist_ok`, any settings and number of partitions return the stream unchanged."""
    topic, config = (await run.partition(_is_mutable)).topic, _settings(run.random)
    count = run.random.choice([None, 1, 2, 5])
    run.note(f"{topic} {config} in {count}")
    before = await run.log.stream(topic, after=await run.applied_index())
    found = await run.log.create_stream(topic, config, partitions=count, exist_ok=True)
    expect("the existing stream", (found.id, found.config), (before.id, before.config))
    expect("its partitions", len(found.partitions or [topic]), len(run.model.topic(topic)))


@operation()
async def delete_stream(run: Run) -> None:
    """Delete a topic, and usually recreate it immediately."""
    topic = (await run.partition(_is_mutable)).topic
    await delete(run, topic)
    if run.random.random() < 0.8:
        await run.create(topic, {"segment.bytes": 16_384} | _settings(run.random))


async def delete(run: Run, topic: str) -> None:
    with suppress(UnknownStream):  # a retry of a deletion that succeeded
        await run.log.delete_stream(topic)
    for partition in run.model.topic(topic):
        partition.allow_removals()
        partition.is_deleted = True


@operation(weight=2, is_retried=True)
async def alter_stream(run: Run) -> None:
    partition, changes = await run.partition(_is_mutable), _settings(run.random)
    if partition.in_topic and "compact" in changes.get("cleanup.policy", ""):
        changes["partitioner"] = "none"  # it may have routed, but other operations place keys
    run.note(str(changes))
    await run.log.alter_stream(partition.topic, changes)
    for each in run.model.topic(partition.topic):
        each.allow_removals()
    partition.config.update(changes)


@operation(weight=2, is_retried=True)
async def trim(run: Run) -> None:
    partition = await run.partition(_is_mutable)
    before = min(partition.end, run.random.randint(0, partition.end * 5 // 4))
    run.note(f"before {before}")
    start = await run.log.trim(partition.name, before)
    partition.trim(before)
    partition.allow_removals()
    passed = filter(partition.is_certain, partition.entries[:start])
    require(start >= partition.start and not any(passed), f"a trim returned {start}")


@operation()
async def delete_when_idle(run: Run) -> None:
    """Race an append against `delete.idle.ms`: its records must be kept, or the append refused.

    Also checks that a group's commit restarts the idle timer.
    """
    topic = f"brief-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384}, run.random.choice([1, 2]))
    partition, set_at = run.random.choice(run.model.topic(topic)), time.monotonic()
    await run.log.alter_stream(topic, {"delete.idle.ms": 200})
    kept_until = 0.0
    await asyncio.sleep(0.1)
    with suppress(UnknownStream):
        asked_at = time.monotonic()
        await run.log.commit_offset("billing", partition.name, 0)
        if time.monotonic() < set_at + 0.15:  # the commit preceded any decision to delete
            kept_until = asked_at + 0.15
    await asyncio.sleep(run.random.random() * 0.35)
    with suppress(UnknownStream):
        await run.append(partition, run.some(partition))
    require(
        bool(partition.end) or time.monotonic() >= kept_until, f"{topic} went right after a use"
    )
    if partition.end:
        await asyncio.sleep(0.4)
        await run.log.commit_offset("billing", partition.name, partition.end)  # or it would keep it
        expect("trim", await run.log.trim(partition.name, partition.end), partition.end)
        partition.trim(partition.end)

    async def is_gone() -> None:
        await run.applied_index()
        require(not await run.log.streams(topic), f"{topic} remains")

    await eventually(is_gone)
    await delete(run, topic)


@operation(weight=0.2)
async def trim_immutable(run: Run) -> None:
    if not run.model.topic("ledger"):
        await run.create("ledger", {"segment.bytes": 16_384, "immutable": True})
    ledger = run.model.topic("ledger")[0]
    await run.append(ledger, run.some(ledger))
    with suppress(Forbidden):
        await run.log.trim("ledger", 1)
        raise Difference("an immutable stream was trimmed")


@operation(weight=2)
async def idle(run: Run) -> None:
    """Pause writes until every node has removed its overdue records."""
    await asyncio.sleep(run.random.choice([0.1, 0.5]))
    for node in run.cluster.http:
        async with client_of(run, node) as log:

            async def check(node: str = node, log: Any = log) -> None:
                _check_removals(await view_of(run, node, log))

            await eventually(check)


def _check_removals(view: View) -> None:
    for partition, kept in view.kept.items():
        what = f"{partition.name} at {view.node}"
        if partition.retention("ms") == LAG_MS:
            expect(f"{what}: log start after retention", view.starts[partition], partition.end)
        if partition.compacts and "max.compaction.lag.ms" in partition.config:
            keys = [entry.row.key for entry in kept if entry.row.key is not None]
            expect(f"{what}: records with keys after compaction", len(keys), len(set(keys)))


@reader
async def stream_list(view: View) -> None:
    found = {each.name: each for each in await view.log.streams() if each.name[0] != "_"}
    expect("streams", sorted(found), sorted(partition.name for partition in view.kept))
    matching = [name for name in found if name.partition("@")[0] == "stock" or name[0] == "o"]
    listed = await view.log.streams("o*,stock")
    expect("streams by pattern", [each.name for each in listed], matching)
    for partition, start in view.starts.items():
        info = found[partition.name]
        got = (info.log_start_offset, info.high_watermark)
        expect(f"bounds of {partition.name}", got, (start, partition.end))
        got = {name: str(info.config[name]) for name in partition.config}
        expect(
            f"settings of {partition.name}", got, {k: str(v) for k, v in partition.config.items()}
        )


@reader
async def descriptions(view: View) -> None:
    records = Counter[str]()
    for partition, start in view.starts.items():
        records[partition.topic] += partition.end - start
        if partition.number == 0:
            info = await view.log.stream(f"{partition.topic}@0")
            expect("the first partition's name", info.name, partition.name)
    for topic, count in records.items():
        expect(f"records of {topic}", (await view.log.stream(topic)).records, count)


@reader
async def topic_totals(view: View) -> None:
    ends = defaultdict[str, list[int]](list)
    for partition in view.kept:
        ends[partition.name.partition("@")[0]].append(partition.end)
    query = {"totals": 1, "streams": "*"}
    async with view.run.http.get(f"{view.url}/v1/streams", params=query) as response:
        listed = await response.json()
    expect("status of the topics' listing", response.status, 200)
    expect("topics", [each["name"] for each in listed["streams"]], sorted(ends))
    found = {topic: totals["appended"] for topic, totals in listed["totals"].items()}
    expected = {topic: sum(own) for topic, own in ends.items() if len(own) > 1}
    expect("records appended to topics", sorted(found.items()), sorted(expected.items()))
