"""`--current` and `--csv` of `cute read` and `cute export`."""

from __future__ import annotations

import base64
import csv
import io
import json
from collections.abc import Mapping

from cute_logger.common.partitioners import PARTITIONERS, partition_of
from support.command import cute_here

from ..compare import View, reader
from ..model import Content, Entry, Partition, expect, require
from ..run import Run, operation
from .reads import row_from
from .streams import delete


async def _printed(url: str, *words: str) -> bytes:
    done = await cute_here(*words, "--skip-gaps", "--server", url)
    require(done.code == 0, f"cute {words}: {done.stderr}")
    return done.stdout


def _table(text: bytes) -> list[dict[str, str]]:
    limit = csv.field_size_limit(max(len(text), csv.field_size_limit()))
    try:
        return [*csv.DictReader(io.StringIO(text.decode(), newline=""))]
    finally:
        csv.field_size_limit(limit)


def _bytes_in(row: dict[str, str], title: str) -> bytes:
    return base64.b64decode(row.get(f"{title}_b64", "")) or row.get(title, "").encode()


def _some_topic(view: View) -> list[Partition]:
    return view.run.model.topic(view.random.choice([*view.kept]).topic)


@operation(weight=0.5)
async def read_current_rows(run: Run) -> None:
    """Move keys between partitions, and read those whose current value passes a filter."""
    topic = f"states-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384}, partitions=3)
    states: dict[str, str | None] = {}
    for partition in run.random.choices(run.model.topic(topic), k=8):
        key, state = f"c{run.random.randrange(4)}", run.random.choice(["on", "on", "off", None])
        value = state and json.dumps({"state": state}).encode()
        await run.append(partition, [Content(key.encode(), value)])
        states.pop(key, None)
        states[key] = state
    words = "read", topic, "state=on", "--current", "--csv", "--raw"
    rows = _table(await _printed(",".join(run.cluster.urls), *words))
    expected = [each for each in states.items() if each[1] == "on"]
    expect("current rows", [(row["key"], row["state"]) for row in rows], expected)
    await delete(run, topic)


@reader
async def current_values(view: View) -> None:
    """Check against the model, not the view: the command may read from another node."""
    if not view.kept:
        return
    partitions = _some_topic(view)
    topic, by_name = partitions[0].topic, {each.stored: each for each in partitions}
    printed: dict[bytes | None, Entry] = {}
    for line in map(
        json.loads, (await _printed(view.url, "export", topic, "--current")).split(b"\n")[:-1]
    ):
        entry = by_name[line.get("stream", topic)].entries[line["offset"]]
        expect(f"current record of {topic}", row_from(line), entry.row)
        require(entry.row.key not in printed, f"{topic}: the key of {line} is printed twice")
        require(None not in (entry.row.key, entry.row.value), f"{topic}: {line} is no value")
        printed[entry.row.key] = entry
    writes = [entry.write for entry in printed.values()]
    expect(f"current values of {topic}: order of writes", writes, sorted(writes))
    check_current(partitions, printed)


def check_current(partitions: list[Partition], found: Mapping[bytes | None, Entry]) -> None:
    """Check the records that a reader takes for the current ones of a topic's keys."""
    placed = [(entry, partition) for partition in partitions for entry in partition.entries]
    placed.sort(key=lambda each: each[0].write)
    for partition in partitions:
        partition.allow_removals()
    newest = {entry.row.key: (entry, partition) for entry, partition in placed}
    last_writes = {(entry.row.key, entry.write, partition) for entry, partition in placed}
    for key, (entry, partition) in newest.items():
        # The model has no order between the partitions of one write.
        is_tied = sum((key, entry.write, each) in last_writes for each in partitions) > 1
        if key is not None and partition.is_certain(entry) and not is_tied:
            expected = None if entry.row.value is None else entry
            if key in found or not may_be_in_doubt(partitions, partition, key):
                expect(f"current value of {key!r} in {partition.topic}", found.get(key), expected)


def may_be_in_doubt(partitions: list[Partition], holder: Partition, key: bytes) -> bool:
    """Return whether the key may belong to another partition, which may have lost records."""
    setting = holder.config.get("partitioner")
    if setting == "none":
        return False
    hashes = [setting] if setting else PARTITIONERS
    owners = (partitions[partition_of(key, len(partitions), each)] for each in hashes)
    return any(each is not holder and max(each.start, each.may_start) for each in owners)


@reader
async def csv_table(view: View) -> None:
    if not view.kept:
        return
    partitions = _some_topic(view)
    topic = partitions[0].topic
    rows = _table(await _printed(view.url, "export", topic, "--csv", "--raw"))
    for partition in partitions:
        own = [row for row in rows if row.get("stream", topic) == partition.name]
        stored = [partition.entries[int(row["offset"])].row for row in own]
        partition.check_kept(f"table of {partition.name}", stored)
        for row, record in zip(own, stored, strict=True):
            what = f"row {record.offset} of {partition.name}"
            expect(f"{what}: key", _bytes_in(row, "key"), record.key or b"")
            expect(f"{what}: tombstone", bool(row.get("tombstone")), record.value is None)
            expect(f"{what}: headers", bool(row.get("headers")), bool(record.pairs))
            if (value := _bytes_in(row, "value")) or not record.value:
                expect(f"{what}: value", value, record.value or b"")
                continue
            for name, field in json.loads(record.value).items():
                cell = row.get(f"value.{name}", row.get(name))
                shown = cell if isinstance(field, str) else json.loads(cell or "null")
                expect(f"{what}: field {name}", shown, field)
