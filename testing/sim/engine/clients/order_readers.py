"""A client that reads many streams in the global order, each page from another node.

- A page has the model's records of its range, in the model's order and at its Raft indexes.
- A missing record was removed by compaction, or is reported in a gap.
- A gap is reported only to a reader that has missed something.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random

from cute_logger.replication.errors import NotReady, OffsetTrimmed, Unreadable
from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.global_order.order import LogGap, RecordsRemoved
from cute_logger.replication.streams.global_order.positions import GlobalPosition

from ..checks.order_model import OrderedRecord
from ..cluster import Cluster
from ..world.node import SimNode
from ..world.process import Process

PATTERNS = ("*", "*", "k,x,y,rem*", "a,b,c,y")
READ_EVERY_S = 0.2
RECORDS_MAX = 60


class OrderReader:
    def __init__(self, world: Cluster, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._patterns = Patterns(rng.choice(PATTERNS))
        self._after = 0
        """The Raft index up to which the reader has tailed the log; other reads start at random."""

    def begin(self) -> None:
        if self._world.is_healing:
            return
        self._world.scheduler.after(self._rng.expovariate(1 / READ_EVERY_S), self.begin)
        node = self._world.nodes[self._rng.choice(self._world.node_ids)]
        node.enter(partial(self._start, node))

    def _start(self, node: SimNode) -> None:
        node.run(self._read(node))

    async def _read(self, node: SimNode) -> None:
        process, rng = node.process, self._rng
        assert process is not None
        if not process.core.synced:
            return
        applied = process.reads.order.applied_index
        follows, is_down = rng.choice(((True, False), (True, False), (False, False), (False, True)))
        after = min(self._after, applied) if follows else rng.randint(0, applied)
        until = applied if follows else rng.randint(after, applied)
        with suppress(NotReady, RecordsRemoved, Unreadable):
            found, after, until = await self._read_page(process, after, until, is_down=is_down)
            gaps = await process.reads.order.gaps(self._patterns, after, until)
            self._check_gaps(node, process, after, gaps)
            await self._check_page(node, process, found, gaps, after, until)
            if follows:
                self._after = until

    async def _read_page(
        self, process: Process, after: int, until: int, *, is_down: bool
    ) -> tuple[list[OrderedRecord], int, int]:
        """Read whole entries from one end of `(after, until]`; return their records and range."""
        order, limit = process.reads.order, self._rng.randint(1, RECORDS_MAX)
        position, last = (
            (GlobalPosition(until + 1), after + 1)
            if is_down
            else (GlobalPosition(after + 1), until)
        )
        size = self._rng.choice((1, 2_000, 50_000))
        streams = order.select(self._patterns)
        merge = await order.merge(streams, position, last, bytes_max=size, is_down=is_down)
        found: list[OrderedRecord] = []
        while (part := await merge.take()) is not None:
            if len(found) >= limit and part.index != found[-1].entry:
                last = found[-1].entry
                break
            offsets = [each for each in part.batch.rows()[0] if part.start <= each < part.end]
            found += [
                OrderedRecord(part.index, part.stream.id, offset, part.stream.name)
                for offset in (offsets[::-1] if is_down else offsets)
            ]
        if after < until:
            order.remember(merge, last, is_down=is_down)
        return (found[::-1], last - 1, until) if is_down else (found, after, last)

    async def _check_page(
        self,
        node: SimNode,
        process: Process,
        found: list[OrderedRecord],
        gaps: list[LogGap],
        after: int,
        until: int,
    ) -> None:
        checks = self._world.checks
        wanted, given = [*checks.order.between(self._patterns, after, until)], set(found)
        if found != [each for each in wanted if each in given]:
            checks.violate("out of order", f"{node.id}, ({after}, {until}]: {found} of {wanted}")
        told = {_number_of(gap): gap.through for gap in gaps}
        streams = {each.id: each for each in process.recovered.machine.streams.values()}
        for each in wanted:
            if each in given or each.entry <= told.get(each.stream_id, 0):
                continue
            if not checks.keyed.knows(each.stream_id) or await _is_present(process, streams, each):
                checks.violate("a record is skipped", f"{node.id}, ({after}, {until}]: {each}")
                return

    def _check_gaps(self, node: SimNode, process: Process, after: int, gaps: list[LogGap]) -> None:
        checks = self._world.checks
        streams = {each.id: each for each in process.recovered.machine.streams.values()}
        for gap in gaps:
            number = _number_of(gap)
            if checks.keyed.knows(number):
                continue
            last = checks.order.between(self._patterns, max(after, gap.through - 1), gap.through)
            if not any(each.stream_id == number and _is_removed(streams, each) for each in last):
                checks.violate("a gap where there is none", f"{node.id}, after {after}: {gap}")


def _number_of(gap: LogGap) -> int:
    return int((gap.id or "0").rpartition("-")[2])


def _is_removed(streams: dict[int, Stream], record: OrderedRecord) -> bool:
    stream = streams.get(record.stream_id)
    return stream is None or record.offset < stream.log_start_offset


async def _is_present(process: Process, streams: dict[int, Stream], record: OrderedRecord) -> bool:
    """Return whether a read of its stream finds the record, so that compaction has kept it."""
    if _is_removed(streams, record):
        return False
    with suppress(OffsetTrimmed):
        batches = await process.reads.batches(streams[record.stream_id], record.offset, 1)
        return any(record.offset in batch.rows()[0] for batch in batches)
    return False
