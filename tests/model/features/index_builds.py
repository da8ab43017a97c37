"""A node that builds even small indexes from sorted runs, and has one tree open for writing."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from ..compare import client_of, compare
from ..model import Content, Partition, expect
from ..run import Run, eventually, operation

SMALL_LIMITS = """
from functools import partial
from pathlib import Path

from cute_logger.replication.streams.indexes import files, indexer, tree_content
from cute_logger.storage.indexes.sorted_runs import SortedRuns
from cute_logger.storage.indexes.value_tree import ValueIndex

def mark_calls(owner, name):
    method = getattr(owner, name)

    def marking(*arguments):
        Path(__file__).with_name(f"{name}.called").touch()
        return method(*arguments)

    setattr(owner, name, marking)

indexer.PIECE_BYTES = 4096
tree_content.BUILDING_ENTRIES_MAX = 10
files.OpenTrees = partial(files.OpenTrees, writers_max=1)
mark_calls(SortedRuns, "merge")
mark_calls(ValueIndex, "stop_writing")
"""
"""The real limits would need 300,000 values in a stream, and more than 16 trees."""


@operation(weight=0.3)
async def build_indexes_from_runs(run: Run) -> None:
    """Lower a node's limits, for all later steps too, and check that two new indexes reach them."""
    node = run.node()
    run.note(node)
    folder = await _restart_with_small_limits(run, node)
    topic = f"sorted-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384})
    (partition,) = run.model.topic(topic)
    for _ in range(4):
        keys = run.random.choices(run.contents.keys, k=12)
        await run.append(partition, [Content(key, run.random.randbytes(400)) for key in keys])
    for name, on in (("a", "key"), ("b", "header:h")):
        await run.log.create_index(partition.name, name, on)
        partition.indexes[name] = (on, "btree")
    await eventually(partial(_expect_ready, run, node, partition))
    called = {path.stem for path in folder.glob("*.called")}
    expect(f"{node}: methods called", called, {"merge", "stop_writing"})
    await run.append(partition, run.some(partition))  # a read-only tree defers this commit
    await compare(run, node)


async def _restart_with_small_limits(run: Run, node: str) -> Path:
    """Restart the node, and return the folder in which it marks its calls."""
    cluster = run.cluster
    folder = cluster.folder / f"small-indexes-{len(run.steps)}"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(SMALL_LIMITS)
    await run.read_metrics(node)
    run.kill(node)
    cluster.sites[node] = replace(cluster.sites[node], prefix=("env", f"PYTHONPATH={folder}"))
    cluster.start(node)
    await run.leader()
    return folder


async def _expect_ready(run: Run, node: str, partition: Partition) -> None:
    async with client_of(run, node) as log:
        await log.read_log_page("none", consistency="linearizable")
        states = [index.state for index in await log.indexes(partition.name)]
    expect(f"{node}: states of the indexes", states, ["ready", "ready"])
