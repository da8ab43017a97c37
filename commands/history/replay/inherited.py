"""The trimmed records that a restored stream has inherited from its original.

`restore-stream` keeps the offsets, and so the copy. The copied records have their Raft indexes from
before the restore, where the nodes report no gap of the restored stream. So a reader of the global
order has to look for them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from cute_logger.client.errors import UnknownStream
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.models.log import LogGap
from cute_logger.client.parameters.arguments import checked_patterns
from cute_logger.common.partitions import public_name, topic_of

from ..cluster import Cluster
from .copies import Copies, in_parallel, run
from .merge import Trimmed


@dataclass
class Inherited:
    """The inherited records of one reader's streams."""

    trims: list[Trimmed] = field(default_factory=list)
    misplaced: list[LogGap] = field(default_factory=list)
    """The gaps whose copies have another cluster's Raft indexes, which do not precede the restore.
    """
    later: set[str] = field(default_factory=set)
    """The names of the streams that were restored after the end of the reader's range."""
    _has_end: bool = False

    @classmethod
    async def find(
        cls, cluster: Cluster, copies: Copies, probe: LogOptions, after: int
    ) -> Inherited:
        """Look at the streams of the read `probe` that began after the Raft index `after`.

        The others need no look at the location: their inherited records precede the reader.
        """
        if probe.consistency != "local" or probe.min_index:
            await cluster.log_page(replace(probe, until=0))  # the listing follows only the session
        ids = {
            public_name(info.name) if info.partitions else info.name: info.id
            for info in await cluster.streams(checked_patterns(probe.streams).split(","))
            if info.log_start_offset
        }
        if ids and after > 1:
            begun = await _begun_by(cluster, probe, after)
            ids = {name: stream_id for name, stream_id in ids.items() if name not in begun}
        found = cls()
        if ids:
            reported = {gap.stream_id for gap in (await cluster.log_page(probe)).gaps}
            add = partial(found._add, cluster, copies, probe, reported)
            await in_parallel(add, [*ids.items()])
        return found

    async def _add(
        self,
        cluster: Cluster,
        copies: Copies,
        probe: LogOptions,
        reported: set[str | None],
        stream: tuple[str, str | None],
    ) -> None:
        """Add a stream, given by name and id, if it has inherited records."""
        name, stream_id = stream
        with suppress(UnknownStream):  # the read reports the deletion
            bounds = await cluster.bounds(name, stream_id)
            if not bounds.log_start_offset:  # only compaction has moved it
                return
            partition = (await copies.join(bounds)).partition
            end = min(bounds.log_start_offset, partition.end)
            if stream_id in reported:  # it was trimmed itself, and so need not be a restore
                end = min(end, await run(partition.first_own_offset))
                if not end:
                    return
            last = await run(partition.index_before, end)
            through = max(last, 1) + 1  # a hole may follow
            gap = LogGap(name, stream_id, through, through, "trim")
            alone = replace(probe, streams=public_name(name))
            if last > bounds.index or (last and await _begun_by(cluster, alone, last)):
                self.misplaced.append(gap)
            else:
                self.trims.append(Trimmed(gap, partition, bounds.log_start_offset))

    async def end_at(self, cluster: Cluster, probe: LogOptions, until: int) -> None:
        """Take the Raft index at which a page's range ends. Only the first page counts."""
        if self.trims and not self._has_end:
            self._has_end = True
            page = await cluster.log_page(replace(probe, after=0))
            self.later = page.trimmed.keys() - await _begun_by(cluster, probe, until)

    def missing_from(self, listed: Sequence[Trimmed], after: int) -> list[Trimmed]:
        """Return the trims after a Raft index, except for those that the nodes have `listed`.

        A range that ends before a restore has the original's records instead, if that is listed.
        """
        ids = {each.gap.stream_id for each in listed}
        originals = self.later & {each.gap.stream for each in listed}
        return [
            trim
            for trim in self.trims
            if trim.gap.through > after
            and trim.gap.stream_id not in ids
            and trim.gap.stream not in originals
        ]

    def restored_topics(self) -> set[str]:
        """Return the streams and topics that were restored by the end of the reader's range."""
        return {topic_of(each.name) for each in self.trims if each.name not in self.later}


async def _begun_by(cluster: Cluster, probe: LogOptions, index: int) -> set[str]:
    """Return the streams that start above offset 0, and had records by a Raft index."""
    return {*(await cluster.log_page(replace(probe, after=0, until=index))).trimmed}
