"""The commands that move a whole group, trim by time, alter streams, and produce by key."""

from __future__ import annotations

import json
from contextlib import suppress
from time import time_ns
from typing import Any

from cute_logger.client import InvalidRequest, PartitionRequired
from cute_logger.common.moments import END_MS
from support.command import cute_here

from ..model import Content, Difference, Partition, expect, require
from ..run import Run, eventually, operation


async def _cute(run: Run, *words: str, code: int = 0) -> Any:
    """Run a command, and return its JSON."""
    done = await cute_here(*words, "--json", "--server", ",".join(run.cluster.urls))
    require(done.code == code, f"cute {words} exited with {done.code}: {done.stderr[-2000:]}")
    return json.loads(done.stdout)


async def _mutable_topic(run: Run) -> list[Partition]:
    return run.model.topic((await run.partition(lambda each: not each.is_immutable)).topic)


def _choose_time(run: Run, partitions: list[Partition]) -> tuple[str, int]:
    """Return the time of a record, or either end: as an argument, and in ms."""
    seconds = [entry.row.timestamp // 1000 for each in partitions for entry in each.entries[-5:]]
    times = [(f"@{second}", second * 1000) for second in seconds if 10**9 < second < 10**10]
    chosen = run.random.choice([("earliest", 0), ("latest", END_MS), *times])
    run.note(chosen[0])
    return chosen


def _check_offset(partition: Partition, offset: int, timestamp: int) -> None:
    """Require `offset` to be that of the first retained record at or after a time."""
    partition.allow_removals()
    passed = filter(partition.is_certain, partition.entries[:offset])
    what = f"offset {offset} of {partition.name} for {timestamp}"
    require(all(entry.row.timestamp < timestamp for entry in passed), f"{what} is too high")
    is_reached = offset == partition.end or partition.entries[offset].row.timestamp >= timestamp
    require(is_reached, f"{what} is too low")


@operation(is_retried=True)
async def move_group(run: Run) -> None:
    partitions = run.model.topic((await run.partition()).topic)
    time, timestamp = _choose_time(run, partitions)
    words = "group", "commit", "replayer", partitions[0].topic, time, "--all"
    preview = await cute_here(*words, "--dry-run", "--server", ",".join(run.cluster.urls))
    infos = [await run.log.stream(each.name) for each in partitions]
    if timestamp and "removed by a trim" in preview.stderr:
        trimmed = [each for each in infos if each.log_start_offset]
        is_cut = any(timestamp < (each.trimmed_until or END_MS) for each in trimmed)
        require(preview.code == 1 and is_cut, f"cute {words} was refused: {preview.stderr}")
        return
    require(preview.code == 0, f"cute {words} exited with {preview.code}: {preview.stderr}")
    is_cut = any(0 < timestamp < (each.trimmed_until or 0) for each in infos)
    require(not is_cut, f"cute {words} accepted a trimmed time")
    moves = (await _cute(run, *words))["positions"]
    for partition, move in zip(partitions, moves, strict=True):
        expect("old offset", move["old_offset"], partition.offsets.get("replayer"))
        _check_offset(partition, move["offset"], timestamp)
        old = partition.offsets.get("replayer", 0)
        passed = partition.entries[old : move["offset"]]
        skipped = [entry.row.offset for entry in passed if partition.is_certain(entry)]
        require(len(skipped) <= move["skipped"] <= len(passed), f"{move} skips {skipped}")
        require(all(move["return_offset"] <= each for each in skipped), f"{move} has no way back")
        partition.offsets["replayer"] = move["offset"]


@operation(is_retried=True)
async def add_partitions(run: Run) -> None:
    """Raise a topic's total with the command or the client; a repetition adds nothing."""
    partition = await run.partition(
        lambda each: len(run.model.topic(each.topic)) < 4 and not each.compacts
    )
    topic, after = partition.topic, await run.applied_index()
    total = min(4, len(run.model.topic(topic)) + run.random.randint(1, 2))
    run.note(f"{topic} to {total}")

    async def with_command() -> list[str]:
        words = "stream", "alter", topic, "--partitions", str(total), "--yes"
        return (await _cute(run, *words))["partitions"]

    async def with_client() -> list[str]:
        return [*(await run.log.alter_stream(topic, partitions=total)).partitions]

    first, second = run.random.sample([with_command, with_client], 2)
    reported = await first()
    await run.note_added_partitions(topic, total, after)
    names = [each.name for each in run.model.topic(topic)]
    expect("partitions", reported, names)
    expect("partitions after a repetition", await second(), names)
    with suppress(InvalidRequest):
        await run.log.alter_stream(topic, partitions=total - 1)
        raise Difference(f"{topic} accepted fewer partitions")


@operation(weight=0.5)
async def retry_across_added_partitions(run: Run) -> None:
    """Retry an append in a new partition, and copy another one there. Compaction is refused."""
    topic = f"grown-{len(run.steps)}"
    await run.create(topic, {"segment.bytes": 16_384})
    (first,) = run.model.topic(topic)
    contents = [Content(b"key", b"before")]
    await run.append(first, contents, idempotency_key="before")
    after = await run.applied_index()
    await run.log.alter_stream(topic, partitions=2)
    await run.note_added_partitions(topic, 2, after)
    second = run.model.topic(topic)[1]
    retried = await run.log.produce(second.name, contents[0].record(), idempotency_key="before")
    expect(
        "retry", (retried.stream, retried.first_offset, retried.duplicate), (first.name, 0, True)
    )
    for partition in (first, second):
        await run.append(partition, [Content(b"key", b"copied")], idempotency_key="after")
    with suppress(InvalidRequest):
        await run.log.alter_stream(topic, {"cleanup.policy": "compact"}, partitions=3)
        raise Difference(f"{topic} got compaction and partitions")


@operation(is_retried=True)
async def trim_by_time(run: Run) -> None:
    partitions = await _mutable_topic(run)
    time, timestamp = _choose_time(run, partitions)
    topic, compacts = partitions[0].topic, partitions[0].compacts
    if time_ns() // 10**6 < timestamp < END_MS:  # a record's timestamp may be in the future
        time, timestamp = "latest", END_MS
    option = run.random.choice(["--include-state", "--skip-state"])
    words = "stream", "trim", topic, "--before", time, option
    preview = await _cute(run, *words, "--dry-run")
    done = await _cute(run, *words, "--yes")
    skipped = {topic: "compacted"} if option == "--skip-state" and compacts else {}
    expect("skipped streams", (preview["skipped"], done["skipped"]), (skipped, skipped))
    if skipped:
        return
    losses = [each["streams"][0]["loss"] for each in (preview, done)]
    for loss in losses:
        expect("lost state", loss["state"], "compacted" if compacts and loss["records"] else None)
    checked = [loss for loss in losses if "unread records" not in str(loss["unchecked"])]
    for partition in partitions:
        before = done["before"][partition.name]
        _check_offset(partition, before, timestamp)
        for group, offset in partition.offsets.items():
            if any(map(partition.is_certain, partition.entries[offset:before])):
                is_named = all(group in loss["unread"] for loss in checked)
                require(is_named, f"the loss of {group} in {partition.name} was not named")
        partition.trim(before)
        partition.allow_removals()


@operation(is_retried=True)
async def alter_and_declare(run: Run) -> None:
    """Alter two streams at once, and let a declaration detect and undo that in one."""
    first, second = (await _mutable_topic(run))[0], (await _mutable_topic(run))[0]
    alter = "stream", "alter", f"{first.topic},{second.topic}", "--config"
    await _cute(run, *alter, "retention.ms=1s", "--dry-run")
    await _cute(run, *alter, "compression.type=lz4", "--yes")
    second.config["compression.type"] = "lz4"
    declare = "stream", "create", first.topic, "--update", "--config", "compression.type=default"
    await _cute(run, *declare, "--dry-run", code=1)
    await _cute(run, *declare)
    await _cute(run, *declare, "--dry-run")
    first.config["compression.type"] = "none"


@operation(weight=0.3)
async def preview_settings(run: Run) -> None:
    """Preview a limit of one record, which must remove nothing yet."""
    name = f"previewed-{len(run.model.history)}"
    await run.create(name, {}, partitions=2)
    partitions = run.model.topic(name)
    await run.append(partitions[1], [Content(b"key", b"value")] * 3)
    url = f"{run.cluster.url(run.node())}/v1/streams/{name}/preview"
    previews = []

    async def send() -> None:
        async with run.http.post(url, json={"config": {"retention.records": 1}}) as response:
            previews.append(await response.json(content_type=None))
        require(not previews[-1].get("retryable"), f"the preview of {name}: {previews[-1]}")

    await eventually(send)
    require("removals" in previews[-1], f"the preview of {name}: {previews[-1]}")
    expect("the previewed offsets", [each["before"] for each in previews[-1]["removals"]], [0, 2])


@operation(is_retried=True)
async def produce_and_delete_by_key(run: Run) -> None:
    def may_route(each: Partition) -> bool:
        """A compacted topic would then refuse the keys that other operations place."""
        is_placed = each.compacts or each.config.get("partitioner") == "none"
        return each.retention("ms") < 0 and not (each.in_topic and is_placed)

    topic = (await run.partition(may_route)).topic
    key = f"shell-{run.random.randrange(4)}"
    try:
        name = await run.log.partition(topic, key, after=await run.applied_index())
    except PartitionRequired:  # other operations choose partitions whatever the key
        keys = [entry.row.key for each in run.model.topic(topic) for entry in each.entries]
        require(any(key is not None for key in keys), f"{topic} has no keys, but routes none")
        return
    partition = next(each for each in run.model.topic(topic) if each.name == name)
    words = "produce", topic, "--key", key, "--by-key", "--header=via=a", "--header=via=b"
    for option, value in ("--value=on", b"on"), ("--tombstone", None):
        done = await _cute(run, *words, option)
        expect("receipt", (done["stream"], done["first_offset"]), (name, partition.end))
        info = await run.log.stream(name, after=await run.applied_index())
        content = Content(key.encode(), value, (("via", "a"), ("via", "b")))
        run.model.write([(partition, content)], timestamp=info.last_timestamp)
