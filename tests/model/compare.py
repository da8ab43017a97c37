"""Compare a node with the model, using every registered reader.

First, one plain read of each partition is checked against what the model allows; its result is the
node's *view*. Every registered reader must then return exactly the view's records. If one does not,
and retention or compaction has changed the view meanwhile, that reader is run again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

from cute_logger.client import AsyncClient, OffsetTrimmed

from .model import Difference, Entry, Partition, expect, require, rows_of
from .run import DEADLINE_S, Run, flattened, listed, operation


@dataclass
class View:
    """The records that one node has at one moment."""

    run: Run
    node: str
    log: AsyncClient
    """A client that reads from this node alone."""
    kept: dict[Partition, list[Entry]]
    starts: dict[Partition, int]

    @property
    def random(self) -> Random:
        return self.run.random

    @property
    def url(self) -> str:
        return self.run.cluster.url(self.node)


READERS: list[Callable[[View], Awaitable[None]]] = []


def reader(read: Callable[[View], Awaitable[None]]) -> Callable:
    """Register `async def read(view)`, which raises Difference if it reads other records."""
    READERS.append(read)
    return read


def client_of(run: Run, node: str) -> AsyncClient:
    """Return a client that is pinned to one node, because other nodes' files may differ."""
    url = run.cluster.url(node)
    client = AsyncClient(url, timeout=DEADLINE_S / 2)
    client._caller._endpoints._add_endpoint = lambda url: None
    client._partial.skips_gaps = True  # `trimmed_ranges` checks the refusals
    return client


async def view_of(run: Run, node: str, log: AsyncClient) -> View:
    view = View(run, node, log, {}, {})
    for partition in run.model.partitions:
        what = f"{partition.name} at {node}"
        pages = await _pages_of(log, partition)
        start = pages[0].log_start_offset
        expect(f"{what}: high watermark", pages[0].high_watermark, partition.end)
        kept = partition.check_kept(what, rows_of(flattened(pages)))
        first = kept[0].row.offset if kept else partition.end
        require(
            partition.start <= start <= first,
            f"{what}: expected a log start offset of {partition.start} to {first}, got {start}",
        )
        missing = set(partition.entries[start:]).difference(kept)
        lost = sorted(entry.row.offset for entry in missing if not entry.may_be_compacted)
        require(not lost, f"{what}: lacks {lost} after its log start offset {start}")
        if len(pages) == 1:  # else a compaction may have run between two of them
            keys = {entry.row.key for entry in kept}
            newest = partition.newest_by_key()
            revived = [key for key in keys if newest[key] in missing]
            require(not revived, f"{what}: the tombstones of {revived} went before their records")
        view.kept[partition], view.starts[partition] = kept, start
        run.counts["compacted records seen"] += len(missing)
    return view


async def _pages_of(log: AsyncClient, partition: Partition) -> list:
    """Read a whole partition, retrying if retention or compaction moved its start meanwhile."""
    start = None
    while True:
        try:
            pages = await listed(log.read_pages(partition.name, consistency="linearizable"))
        except OffsetTrimmed:
            continue
        pages = pages or [await log.read_page(partition.name, consistency="linearizable")]
        before, start = start, pages[0].log_start_offset
        # A read begins at the old start, and reports the new one if a removal commits meanwhile.
        # The node's files still have the records between them. Twice at one start, it is a fault.
        is_overtaken = any(each.offset < start for each in flattened(pages))
        if start == pages[-1].log_start_offset and (start == before or not is_overtaken):
            return pages


async def compare(run: Run, node: str) -> None:
    run.note(f"compare {node}")
    run.renew_deadline()  # a step may compare several nodes, each for a minute on a slow machine
    async with client_of(run, node) as log:
        await log.read_log_page("none", consistency="linearizable")
        view = await view_of(run, node, log)
        for read in READERS:
            while True:
                try:
                    await read(view)
                    break
                except (Difference, OffsetTrimmed) as error:
                    before, view = view, await view_of(run, node, log)
                    if (view.kept, view.starts) == (before.kept, before.starts):
                        error.add_note(f"in the reader {read.__name__}, at {node}")
                        raise
                    run.counts["reads repeated"] += 1


async def compare_all(run: Run) -> None:
    for node in run.cluster.http:
        await compare(run, node)


@operation(weight=3)
async def compare_one(run: Run) -> None:
    await compare(run, run.node())
