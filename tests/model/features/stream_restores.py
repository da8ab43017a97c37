"""`cute backup restore-stream` with each option, by the real command.

If the command exits with 0 and prints no warning, the result must equal the model, even after
retention has run. Otherwise each restored partition must be a contiguous part of its source, at
the same offsets.
"""

from __future__ import annotations

import asyncio
import copy
import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from cute_logger.client import StreamExists
from cute_logger.common.partitions import topic_of
from support.archives import until_archived
from support.command import cute

from ..model import Content, Partition, Row, expect, require, rows_of
from ..run import Run, eventually, listed, operation
from .backups import backup, location_of
from .replay import check_whole_replay
from .streams import LAG_MS, delete

REFUSAL = re.compile(r"is in a gap|no backup|is damaged|is missing|are missing|cannot be read")
"""Valid reasons for a restore to fail: some clusters keep almost no log, and files get damaged."""
REPEATED = "--even-if-repeated"


async def _moment() -> str:
    """Return an `--until` option for a time after all changes so far, and before all later ones."""
    await asyncio.sleep(0.002)
    until_ms = time.time_ns() // 1_000_000
    await asyncio.sleep(0.002)
    return f"--until={until_ms}"


def _saved(partition: Partition, start: int, end: int) -> Partition:
    """Return the partition that a restore of the offsets `[start, end)` gives."""
    saved = copy.copy(partition)
    saved.start, saved.entries = start, partition.entries[:end]
    saved.config, saved.indexes = dict(partition.config), dict(partition.indexes)
    saved.offsets, saved.done = dict(partition.offsets), set(partition.done)
    if partition.marks is not None:
        saved.marks = {at: state for at, state in partition.marks.items() if start <= at < end}
    return saved


def _saved_topic(run: Run, topic: str) -> list[Partition]:
    return [_saved(each, each.start, each.end) for each in run.model.topic(topic)]


async def _offsets_and_rows(run: Run, name: str) -> tuple[range, list[Row]]:
    """Return a partition's range from its log start to its high watermark, and its records."""
    page = await run.log.read_page(name, -1, limit=1, consistency="linearizable")
    rows = rows_of(await listed(run.log.read_iter(name, consistency="linearizable")))
    return range(page.log_start_offset, page.high_watermark), rows


async def _restore(
    run: Run, words: list[str], expected: Mapping[str, list[Partition]], location: str = ""
) -> bool:
    """Run `restore-stream`, check the topics in `expected`, and add them to the model.

    Return whether it succeeded without a warning. If not, the topics that it created are checked
    and then deleted.
    """
    run.note(" ".join(words))
    if not location:
        await until_archived(Path(location := location_of(run)), run.log)
    after = await run.applied_index()
    command = ["backup", "restore-stream", location, *words, "--server", _servers(run)]
    done = await cute(*command)
    if done.code == 1 and REPEATED in done.stderr:
        require("(@" in done.stderr, f"the refusal names no group: {done.stderr}")
        run.counts["stream restores that a group on a pattern gets again"] += 1
        done = await cute(*command, REPEATED)
    is_refused = done.code == 1 and REFUSAL.search(done.stderr) and "Traceback" not in done.stderr
    require(done.code == 0 or is_refused, f"restore-stream exited with {done.code}: {done.stderr}")
    warnings = re.findall(r"^warning: (?!group |open dead letters ).*", done.stderr, re.MULTILINE)
    is_exact = done.code == 0 and not warnings
    run.counts["exact stream restores" if is_exact else "stream restores that warn or fail"] += 1
    run.note(done.stderr[:200] * (not is_exact))
    await asyncio.sleep(2 * LAG_MS / 1000)  # retention has run by then
    await run.applied_index()
    there = {topic_of(each.name) for each in await run.log.streams()}
    for topic, sources in sorted(expected.items()):
        require(topic in there or not is_exact, f"{topic} was not restored")
        if topic not in there:
            continue
        count = len((await run.log.stream(topic)).partitions or [topic])
        require(count == len(sources) or not is_exact, f"{topic} has {count} partitions")
        run.model.add_partitions(topic, count, sources[0].config, after)
        parts = []
        for source, new in zip(sources, run.model.topic(topic), strict=False):
            offsets, got = await _offsets_and_rows(run, new.name)
            if is_exact:
                expect(f"offsets of {new.name}", offsets, range(source.start, source.end))
                wanted = [entry.row for entry in source.entries[source.start :]]
                expect(f"the restored {new.name}", got, wanted)
            rows = _original_rows(run, source.stored, new.name, offsets, got)
            parts += [(new, Content(*row[1:])) for row in rows]
            new.first = offsets.start
            new.trim(offsets.start)
            new.indexes, new.offsets, new.done = source.indexes, source.offsets, source.done
            new.marks = source.marks
        run.model.write(parts)
        if is_exact:
            await check_key_order(run, topic, sources)
        else:
            await delete(run, topic)
    return is_exact


async def check_key_order(run: Run, copy: str, sources: Sequence[Partition]) -> None:
    """Check that each key of a copy, whose offsets index `sources`, is in the order of writes."""
    writes = defaultdict[bytes, list[int]](list)
    for record in await run.log.read_log(copy, consistency="linearizable"):
        if record.key is not None:
            source = sources[int(record.stream.partition("@")[2] or 0)]
            writes[record.key].append(source.entries[record.offset].write)
    for key, found in writes.items():
        expect(f"order of the key {key[:20]!r} in {copy}", found, sorted(found))


def _original_rows(run: Run, source: str, name: str, offsets: range, got: list[Row]) -> list[Row]:
    """Return all rows up to the end of a restored partition, of a source that it is a part of."""
    namesakes = (each for each in reversed(run.model.history) if each.stored == source)
    wholes = ([entry.row for entry in each.entries[: offsets.stop]] for each in namesakes)
    fitting = [
        rows for rows in wholes if len(rows) == offsets.stop and rows[offsets.start :] == got
    ]
    require(fitting, f"the restored {name} is not a part of {source}")
    return fitting[0]


def _servers(run: Run) -> str:
    return ",".join(run.cluster.urls)


async def _known_topic(run: Run) -> str:
    """Choose a topic whose records the model knows exactly."""

    def is_known_exactly(partition: Partition) -> bool:
        partition.allow_removals()
        removes = (
            partition.compacts or max(map(partition.retention, ("ms", "records", "bytes"))) >= 0
        )
        return not removes and all(map(partition.is_certain, partition.entries[partition.start :]))

    def fits(partition: Partition) -> bool:
        topic = run.model.topic(partition.topic)
        return not partition.is_immutable and all(map(is_known_exactly, topic))

    return (await run.partition(fits)).topic


async def _append_to_some(run: Run, topic: str) -> None:
    partitions = run.model.topic(topic)
    for partition in run.random.sample(partitions, run.random.randint(1, len(partitions))):
        await run.append(partition, run.some(partition))


async def _trim(run: Run, partition: Partition) -> None:
    before = run.random.randint(partition.start, partition.end)
    expect("trim", await run.log.trim(partition.name, before), before)
    partition.trim(before)


@operation(weight=0.3)
async def restore_deleted_stream(run: Run) -> None:
    """Delete a topic and restore it with its offsets, idempotency keys, groups and jobs."""
    topic, location = await _known_topic(run), str(run.folder / f"step-{len(run.steps)}")
    partition, key = run.random.choice(run.model.topic(topic)), f"restored-{len(run.steps)}"
    receipt = await run.append(partition, contents := run.some(partition), idempotency_key=key)
    expected = {topic: _saved_topic(run, topic)}
    config = (await run.log.stream(topic)).config
    limit = config["max.message.bytes"]
    await run.log.alter_stream(topic, {"max.message.bytes": 1})  # refuses the older records
    was_accepted = await _is_accepted(run, topic, config)
    await run.cute("backup", "create", location)
    until = await _moment()
    await delete(run, topic)
    if run.random.random() < 0.5:
        require(await _restore(run, [topic], expected, location), "a new backup was not enough")
    elif not await _restore(run, [topic, until], expected):
        return
    expect("the restored limit", (await run.log.stream(topic)).config["max.message.bytes"], 1)
    expect("the first limit is accepted", await _is_accepted(run, topic, config), was_accepted)
    await run.log.alter_stream(topic, {"max.message.bytes": limit})
    records = [content.record() for content in contents]
    again = await run.log.produce(partition.name, records, idempotency_key=key)
    expect("the retry", (again.duplicate, again.first_offset), (True, receipt.first_offset))


@operation(weight=0.3)
async def replay_restored_topic(run: Run) -> None:
    """Copy a topic to history, trim, delete and restore it, and replay all that it ever had."""
    topic = f"replayed-{len(run.model.history)}-topic"
    await run.create(topic, {"segment.bytes": 16_384}, run.random.choice([2, 3]))
    history, group = run.folder / f"history-of-{topic}", f"copy-of-{topic}"
    for number in range(run.random.randint(1, 2)):
        partitions = run.model.topic(topic)
        first = run.random.choice(partitions)
        await run.append(first, run.some(first))
        await _append_to_some(run, topic)
        await run.cute("history", "copy", topic, history, "--group", group)
        for partition in partitions:
            await _trim(run, partition)
        await run.log.trim(first.name, before := run.random.randint(first.start or 1, first.end))
        first.trim(before)
        rows = [(each.name, entry.row) for each in partitions for entry in each.entries]
        expected, location = {topic: _saved_topic(run, topic)}, run.folder / f"{topic}-{number}"
        await run.cute("backup", "create", location)
        await delete(run, topic)
        require(await _restore(run, [topic], expected, str(location)), "a backup was not enough")
        await check_whole_replay(run, history, topic, rows)
    await run.log.delete_group(group)
    await delete(run, topic)


async def _is_accepted(run: Run, topic: str, config: Mapping[str, int | str | bool]) -> bool:
    try:
        await run.log.create_stream(topic, config)
    except StreamExists:
        return False
    return True


@operation(weight=0.3)
async def restore_earlier_state(run: Run) -> None:
    """Restore an earlier state of an existing topic under a new name."""
    topic, target = await _known_topic(run), f"earlier-{len(run.model.history)}"
    options = run.random.choice([[], [], ["--no-archive"]])
    if options:
        await backup(run)
    if run.random.random() < 0.5:
        await _append_to_some(run, topic)
    expected, until = {target: _saved_topic(run, topic)}, await _moment()
    await _append_to_some(run, topic)
    await _trim(run, run.random.choice(run.model.topic(topic)))
    await _restore(run, [topic, until, f"--as={target}", *options], expected)


@operation(weight=0.3)
async def restore_trimmed_records(run: Run) -> None:
    """Restore records that trims, and sometimes retention, have removed into a new topic."""
    topic = f"trimmed-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384}, run.random.choice([1, 3]))
    partitions, backup_at = run.model.topic(topic), run.random.randrange(4)
    options = run.random.choice([[], [], ["--no-archive"]])
    for number in range(3):
        await _append_to_some(run, topic)
        if number == backup_at:
            await backup(run)
        await _trim(run, run.random.choice(partitions))
    if run.random.random() < 0.5:
        await _empty_by_retention(run, topic)
    expected = {f"{topic}.back": [_saved(each, 0, each.start) for each in partitions]}
    await _restore(run, [topic, f"--as={topic}.back", *options], expected)
    await delete(run, topic)


async def _empty_by_retention(run: Run, topic: str) -> None:
    await run.log.alter_stream(topic, {"retention.ms": LAG_MS})

    async def is_empty() -> None:
        for each in run.model.topic(topic):
            expect("start", (await run.log.stream(each.name)).log_start_offset, each.end)

    await eventually(is_empty)
    await run.log.alter_stream(topic, {"retention.ms": -1})
    for each in run.model.topic(topic):
        each.trim(each.end)


@operation(weight=0.3)
async def restore_by_pattern(run: Run) -> None:
    """Delete several topics, and restore them all with one pattern."""
    prefix = f"many-{len(run.model.history)}"
    topics, pattern = [f"{prefix}-{number}" for number in range(2)], f"{prefix}-*"
    options = run.random.choice([[], [], ["--no-archive"]])
    for topic in topics:
        await run.create(topic, {"segment.bytes": 16_384}, run.random.choice([1, 2]))
        await _append_to_some(run, topic)
    if options:
        await backup(run)
    if run.random.random() < 0.5:
        await _append_to_some(run, topics[0])
    name = run.random.choice(["*", "*.back"])
    expected = {name.replace("*", topic): _saved_topic(run, topic) for topic in topics}
    if run.random.random() < 0.3:
        options.append(await _moment())
        await _append_to_some(run, topics[1])
    for topic in topics:
        await delete(run, topic)
    await _restore(run, [pattern, f"--as={name}", *options], expected)
