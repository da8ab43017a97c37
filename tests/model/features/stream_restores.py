"""`cute backup restore-stream`, by the real command."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from support.archives import until_archived
from support.command import cute

from ..model import Content, Partition, expect, require
from ..run import Run, operation
from .backups import location_of
from .streams import delete


async def _restore_from_archive(run: Run, topic: str, until_ms: int) -> bool:
    """Restore a topic from the archive; return False if that moment is in a gap."""
    await until_archived(Path(location_of(run)), run.log)
    words = (location_of(run), topic, f"--until={until_ms}", "--server", ",".join(run.cluster.urls))
    done = await cute("backup", "restore-stream", *words)
    require(done.code == 0 or "is in a gap" in done.stderr, f"restore-stream: {done.stderr}")
    run.counts["streams restored from the archive"] += done.code == 0
    return done.code == 0


@operation(weight=0.3)
async def restore_deleted_stream(run: Run) -> None:
    """Delete a topic and bring it back; offsets, groups and jobs move down by what was trimmed."""

    def is_known_exactly(partition: Partition) -> bool:
        partition.allow_removals()
        removes = (
            partition.compacts or max(map(partition.retention, ("ms", "records", "bytes"))) >= 0
        )
        return not removes and all(map(partition.is_certain, partition.entries[partition.start :]))

    def fits(partition: Partition) -> bool:
        topic = run.model.topic(partition.topic)
        return not partition.is_immutable and all(map(is_known_exactly, topic))

    topic, location = (await run.partition(fits)).topic, run.folder / f"step-{len(run.steps)}"
    old = run.model.topic(topic)
    limit = (await run.log.stream(topic)).config["max.message.bytes"]
    await run.log.alter_stream(topic, {"max.message.bytes": 1})  # refuses the older records
    await run.cute("backup", "create", location)
    until_ms = time.time_ns() // 1_000_000
    await asyncio.sleep(0.002)  # the deletion has a later time
    await delete(run, topic)
    after = await run.applied_index()
    if not (run.random.random() < 0.5 and await _restore_from_archive(run, topic, until_ms)):
        await run.cute("backup", "restore-stream", location, topic)
    expect("the restored limit", (await run.log.stream(topic)).config["max.message.bytes"], 1)
    await run.log.alter_stream(topic, {"max.message.bytes": limit})
    run.model.add_partitions(topic, len(old), dict(old[0].config), after)
    parts = []
    for was, new in zip(old, run.model.topic(topic), strict=True):
        parts += [(new, Content(*entry.row[1:])) for entry in was.entries[was.start :]]
        new.indexes = dict(was.indexes)
        new.offsets = {group: max(0, offset - was.start) for group, offset in was.offsets.items()}
        new.done = {offset - was.start for offset in was.done if offset >= was.start}
    run.model.write(parts)
