"""Backups, restores and forced recovery, by the real commands."""

from __future__ import annotations

import shutil

from cute_logger.testing.cluster import ProcessCluster

from ..compare import compare_all
from ..model import Content, Partition
from ..run import Run, operation
from .streams import delete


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
    await backup(run)
    await run.cute("backup", "verify", location)
    await run.leave()
    cluster, node = run.new_cluster(), run.node()
    data = ("--data", cluster.data_of(node))
    await run.cute("backup", "restore", location, *data, *_as_member(cluster, node))
    await run.enter(cluster)
    await compare_all(run)


@operation(weight=0.1)
async def force_recovery(run: Run) -> None:
    """Replace the cluster by one that is made of the folder of a node that has everything."""
    old, node = run.cluster, run.node()
    await run.end_observers()
    cluster_id = (await run.log.cluster()).cluster_id
    caught_up = {"after": await run.applied_index()}
    async with run.http.get(f"{old.url(node)}/v1/streams", params=caught_up) as response:
        response.raise_for_status()
    await run.leave()
    cluster = run.new_cluster()
    data = shutil.move(old.data_of(node), cluster.data_of(node))
    await run.cute("recover", "force", data, "--confirm", cluster_id, *_as_member(cluster, node))
    await run.enter(cluster)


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
    await run.cute("backup", "create", location)
    await delete(run, topic)
    after = await run.applied_index()
    await run.cute("backup", "restore-stream", location, topic)
    run.model.add_partitions(topic, len(old), dict(old[0].config), after)
    parts = []
    for was, new in zip(old, run.model.topic(topic), strict=True):
        parts += [(new, Content(*entry.row[1:])) for entry in was.entries[was.start :]]
        new.indexes = dict(was.indexes)
        new.offsets = {group: max(0, offset - was.start) for group, offset in was.offsets.items()}
        new.done = {offset - was.start for offset in was.done if offset >= was.start}
    run.model.write(parts)
