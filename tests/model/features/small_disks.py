"""A node that lacks room for its snapshot, and gives up what the cluster has removed."""

from __future__ import annotations

from dataclasses import replace

from ..model import Content
from ..run import Run, operation
from .appends import fill_segments
from .streams import delete, trim

LACK_OF_ROOM = """
from cute_logger.replication.streams.snapshots.catchup import Catchup
Catchup._remaining_bytes = lambda self: 1 << 60
"""
"""Makes every snapshot seem too large for the disk: a small disk would need root."""


@operation(weight=0.3)
async def return_to_a_small_disk(run: Run) -> None:
    """Let a node miss removals, and more log than a cluster with `wal_retain_bytes=0` keeps."""
    cluster, node = run.cluster, run.node()
    run.note(node)
    topic = f"missed-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384})
    (partition,) = run.model.topic(topic)
    await run.append(partition, run.some(partition))
    await _take_checkpoint(run, node)
    await run.read_metrics(node)
    run.kill(node)
    await trim(run)
    await fill_segments(run)
    for _ in range(5):
        await run.append(partition, [Content(None, run.random.randbytes(500_000))])
    await delete(run, topic)
    for other in sorted(cluster.http.keys() - {node}):
        await _take_checkpoint(run, other)
    _start_without_room(run, node)
    await run.leader()


async def _take_checkpoint(run: Run, node: str) -> None:
    url = f"{run.cluster.url(node)}/v1/backup/checkpoint"
    async with run.http.get(url, params={"consistency": "linearizable"}) as response:
        await response.read()


def _start_without_room(run: Run, node: str) -> None:
    cluster = run.cluster
    folder = cluster.folder / "small-disk"
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(LACK_OF_ROOM)
    site = cluster.sites[node]
    cluster.sites[node] = replace(site, prefix=(*site.prefix, "env", f"PYTHONPATH={folder}"))
    cluster.start(node)
    cluster.sites[node] = site
