"""Backups, the archive, restores and forced recovery, by the real commands."""

from __future__ import annotations

import asyncio
import copy
import json
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from cute_logger.client import AsyncClient, SessionLost
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following, until_archived
from support.command import cute

from ..compare import compare, compare_all
from ..model import Content, Model, Partition, expect, require
from ..run import DEADLINE_S, SETTINGS, Run, observer, operation
from .appends import fill_segments
from .streams import delete, trim


def _location(run: Run) -> str:
    return f"{run.cluster.folder}/backups"


def _as_member(cluster: ProcessCluster, node: str) -> tuple[str, ...]:
    members = ",".join(f"{each}=127.0.0.1:{port}" for each, port in cluster.raft.items())
    return "--id", node, "--cluster", members


@operation(weight=0.5)
async def backup(run: Run) -> None:
    """Take a backup, so that the next one is incremental."""
    await run.cute("backup", "create", _location(run))


@operation(weight=0.1)
async def restore(run: Run) -> None:
    """Replace the cluster by one that is restored from a new backup, and compare all its nodes."""
    location = _location(run)
    await run.end_observers()
    cursor = await _cursor_at_end(run)
    await backup(run)
    await run.cute("backup", "verify", location)
    await run.leave()
    cluster, node = run.new_cluster(), run.node()
    data = ("--data", cluster.data_of(node))
    await run.cute("backup", "restore", location, *data, *_as_member(cluster, node))
    await run.enter(cluster)
    await compare_all(run)
    await _check_resumes(run, cursor)


async def _cursor_at_end(run: Run) -> str:
    index = await run.applied_index()
    return (await run.log.read_log_page("*", index, until=index)).cursor


async def _check_resumes(run: Run, cursor: str) -> None:
    """Check that the previous cluster's cursor is accepted, and that nothing is read again."""
    expect("records after a shared cursor", await run.log.read_log("*", cursor, on_gap="skip"), [])


@observer
@asynccontextmanager
async def archiver(run: Run) -> AsyncIterator[None]:
    """Archive through every fault. `restore` then has `verify` compare that with the backups."""
    location, variables = Path(_location(run)), {"CUTE_SERVER": ",".join(run.cluster.urls)}
    with following(location, run.cluster.folder / "follow.txt", variables, "--every=100ms"):
        await until_archived(location, run.log)
        yield
        await until_archived(location, run.log)


class Moment(NamedTuple):
    location: str
    options: tuple[str, str]
    """Two ways to name it: by time and by Raft index."""
    model: Model


@operation(weight=3)
async def remember_moment(run: Run) -> None:
    """Keep a copy of the model for `restore_to_moment`."""
    index = await run.applied_index()
    until_ms = time.time_ns() // 1_000_000
    await asyncio.sleep(0.002)  # the next change has a later time
    shared = (run.model.documents, run.model._writes)
    model = copy.deepcopy(run.model, {id(each): each for each in shared})
    moment = Moment(_location(run), (f"--until={until_ms}", f"--until-index={index}"), model)
    run.notes.setdefault("moments", []).append(moment)


@operation()
async def restore_to_moment(run: Run) -> None:
    """Restore a moment, also of an earlier cluster, to a spare node; compare with its model."""
    await remember_moment(run)
    await fill_segments(run)
    await trim(run)
    await until_archived(Path(_location(run)), run.log)
    moments = run.notes["moments"]
    moment = moments.pop(run.random.randrange(len(moments)))
    option, folder = run.random.choice(moment.options), run.folder / f"step-{len(run.steps)}"
    run.note(option)
    folder.mkdir()
    past = copy.copy(run)
    past.model, past.cluster = moment.model, ProcessCluster(folder, 1, SETTINGS)
    target = ("--data", str(past.cluster.data_of("n1")), *_as_member(past.cluster, "n1"))
    done = await cute("backup", "restore", moment.location, *target, option, "--json")
    if "is in a gap" in done.stderr:  # some clusters keep almost no log
        said = (Path(moment.location).parent / "follow.txt").read_text()
        require("gap in the archive" in said, f"the archiver reported no gap: {done.stderr}")
        run.counts["moments in a gap"] += 1
        return
    require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
    later = await _cursor_at_end(run)
    require("archive" in json.loads(done.stdout), "the restore did not use the archive")
    past.cluster.start()
    try:
        await past.leader()
        async with AsyncClient(past.cluster.urls, timeout=DEADLINE_S / 2) as past.log:
            await compare(past, "n1")
            with suppress(SessionLost):
                await past.log.read_log_page("*", later)
                require(False, f"the restored moment accepted the later cursor {later}")
    finally:
        past.cluster.kill()
    run.counts["moments restored"] += 1


@operation(weight=0.1)
async def force_recovery(run: Run) -> None:
    """Replace the cluster by one that is made of the folder of a node that has everything."""
    old, node = run.cluster, run.node()
    await run.end_observers()
    cluster_id = (await run.log.cluster()).cluster_id
    cursor = await _cursor_at_end(run)
    caught_up = {"after": await run.applied_index()}
    async with run.http.get(f"{old.url(node)}/v1/streams", params=caught_up) as response:
        response.raise_for_status()
    await run.leave()
    cluster = run.new_cluster()
    data = shutil.move(old.data_of(node), cluster.data_of(node))
    await run.cute("recover", "force", data, "--confirm", cluster_id, *_as_member(cluster, node))
    await run.enter(cluster)
    await _check_resumes(run, cursor)


async def _restore_from_archive(run: Run, topic: str, until_ms: int) -> bool:
    """Restore a topic from the archive; return False if that moment is in a gap."""
    await until_archived(Path(_location(run)), run.log)
    words = (_location(run), topic, f"--until={until_ms}", "--server", ",".join(run.cluster.urls))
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
