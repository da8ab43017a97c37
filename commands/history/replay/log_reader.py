"""One reader's pages of the global order, with the trimmed records.

The nodes are asked first. The gaps of their page name the streams whose copies are merged with it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from time import monotonic

from cute_logger.client.api.read_options import to_epoch_ms
from cute_logger.client.errors import Gap, UnknownStream
from cute_logger.client.global_order.options import LogOptions, time_text
from cute_logger.client.global_order.source import ReadLogPage
from cute_logger.client.internal import all_gaps
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.log import LogGap, LogPage, stream_number
from cute_logger.client.parameters.arguments import checked_patterns
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitions import stored_name, topic_of

from ...admin.state_streams import is_compacted
from ...record_filters import Predicate, field_names_of, predicate
from ..cluster import Cluster
from .copies import FRESH_S, Copies, Copy, first_since, in_parallel, run
from .inherited import Inherited
from .merge import Merge, Trimmed, ambiguous_trims
from .partition import Partition, time_range
from .restored import Restores

_SINGLE_REQUESTS_MAX = 64
"""Number of streams above which one listing of all streams replaces a request for each."""


class LogReader:
    def __init__(
        self,
        cluster: Cluster,
        copies: Copies,
        report: Callable[[str, Gap], None],
        topic: StreamInfo | None = None,
    ) -> None:
        """`report` is as in `PartialResults`. With `topic`, omit earlier streams of its name."""
        self._topic = topic
        self._cluster, self._copies, self._report = cluster, copies, report
        self._restores = Restores(cluster, copies)
        self._inherited = Inherited()
        self._checked_predecessors: set[str | None] = set()
        """The names whose earlier streams were looked for at the location."""
        self._compacted: dict[str, StreamInfo] = {}
        """The trimmed streams that have compaction, or are known to have had it, by name."""
        self._listed_index, self._listed_at = 0, 0.0
        """The Raft index and the monotonic time of that list. Beyond it, the reader is live."""

    async def pages(self, options: LogOptions, timeout: float | None) -> AsyncGenerator[LogPage]:
        """Yield consecutive pages, until the caller stops."""
        self._copies.drop_incomplete()
        read = self._cluster.log_page_reader(options, timeout)
        probe = _probe(options)
        self._inherited = await Inherited.find(self._cluster, self._copies, probe, options.after)
        while True:
            self._copies.drop_idle()
            page, merge = await self._next_page(options.for_request(), read)
            options = options.next_options(page)
            if merge is None:
                yield page
            else:
                pages = merge.pages()
                while merged := await run(next, pages, None):
                    yield merged
                    del merged
                del pages
            del page, merge  # a wait may follow, or a failure whose traceback would keep them

    async def _next_page(
        self, options: LogOptions, read: ReadLogPage
    ) -> tuple[LogPage, Merge | None]:
        """Return the nodes' page, and the merge that replaces it if the location adds records."""
        # Nodes list no gaps after 0, and none before `from_time`. Entry 1 never has records.
        asked = replace(
            options, after=options.after or 1, timestamp=None, times=(None, options.times[1])
        )
        if options.is_first:
            asked = replace(asked, began=ALL_TIMES.stop)
        since = to_epoch_ms("timestamp", options.timestamp)
        if since:
            asked = replace(asked, after=max(asked.after, await self._index_before(asked, since)))
        if isinstance(options.until, str | datetime):
            until = to_epoch_ms("until", options.until) or 0
            asked = replace(asked, until=await self._end_index(asked, until))
        page = await read(asked)
        await self._inherited.end_at(self._cluster, _probe(options), page.until)
        trims, gaps = await self._fill_gaps(page, asked)
        gaps += [gap for gap in page.gaps if gap.why == "compacted"]
        compacted = await self._compacted_copies(page, asked, trims)
        partitions = [(each.name, each.partition) for each in trims]
        partitions += [(name, copy.partition) for name, copy in compacted.items()]
        gaps += _late_copies(partitions, page, options)
        began = page.index if trims or options.is_first else page.began
        after = page.after if since else options.after
        page = replace(page, gaps=gaps, _earlier_gaps=[], began=began, after=after)
        if not (trims or compacted):
            return page, None
        filters = await self._filters(partitions, options)
        retained_from = ALL_TIMES.stop
        if filters and trims:  # the page hides records, which a later trim adds to their entry
            probe = replace(_probe(options), after=asked.after)
            records = (await self._cluster.log_page(probe)).records
            retained_from = records[0].index if records else retained_from
        asked, warn = replace(asked, times=options.times), self._copies.warn_of_tombstones
        return page, Merge(page, asked, trims, compacted, filters, retained_from, warn)

    async def _fill_gaps(
        self, page: LogPage, options: LogOptions
    ) -> tuple[list[Trimmed], list[LogGap]]:
        """Return the gaps of the nodes' page that the location may fill, and the others."""
        if page.until <= page.after:
            return [], []
        trims, gaps, moved = [], [], [*self._inherited.misplaced]
        await in_parallel(self._warn_of_predecessor, [*filter(self._omits, all_gaps(page))])
        found = [gap for gap in all_gaps(page) if gap.why != "compacted" and not self._omits(gap)]
        restored = self._inherited.restored_topics()
        for gap, trim in zip(found, await in_parallel(self._trimmed, found), strict=True):
            is_new = gap.at > page.began
            if trim is not None:
                former, moved_at = trim.partition.former or await run(
                    trim.partition.former_records, trim.end, gap.at
                )
                if former > gap.through or (is_new and moved_at > page.began):
                    moved.append(gap)
                if former <= gap.through:
                    trims.append(trim)
            elif is_new or gap.why == "trim":
                gaps.append(gap)
            elif topic_of(gap.stream or "") not in restored:
                detail = f"the replay omits deleted streams ({gap.stream or 'names unknown'})"
                error = Gap(page.after + 1, gap.through + 1, facts={"gaps": [gap]}, detail=detail)
                self._report(checked_patterns(options.streams), error)
        trims += self._inherited.missing_from(trims, page.after)
        trims = await self._restores.without_repeats(trims, found, page.until)
        if options.within and trims:
            moved += await run(ambiguous_trims, trims, options, page.began)
        for gap in dict.fromkeys(moved):
            detail = f"the position of the trimmed records of {gap.stream} is unknown"
            gaps.append(replace(gap, _detail=f"{detail}: start over, or read it alone"))
        return trims, gaps

    def _omits(self, gap: LogGap) -> bool:
        """Return whether a gap is that of the topic's predecessor."""
        topic = self._topic
        return topic is not None and stream_number(gap.stream_id) < stream_number(topic.id)

    async def _warn_of_predecessor(self, gap: LogGap) -> None:
        """Warn of an omitted stream that was trimmed, unless its successor continues its copy."""
        if gap.why != "trim" or gap.stream is None or gap.stream in self._checked_predecessors:
            return
        self._checked_predecessors.add(gap.stream)
        with suppress(UnknownStream):  # the topic had more partitions
            if await self._copies.predecessor(await self._cluster.bounds(gap.stream, None)) is None:
                return
        topic = topic_of(gap.stream)
        self._copies.warn(
            f"predecessor of {topic}",
            f"the replay of {topic} omits the history from before it was recreated:"
            " `cute import --generation` reads that",
        )

    async def _trimmed(self, gap: LogGap) -> Trimmed | None:
        is_wanted = gap.why == "trim" and not self._omits(gap)
        copy = await self._copies.of_gap(gap) if is_wanted else None
        return None if copy is None else Trimmed(gap, copy.partition, copy.log_start)

    async def _all_trims(self, probe: LogOptions) -> list[Trimmed]:
        gaps = (await self._cluster.log_page(probe)).gaps
        listed = [*filter(None, await in_parallel(self._trimmed, gaps))]
        return listed + self._inherited.missing_from(listed, 0)

    async def _index_before(self, options: LogOptions, ms: int, *, is_end: bool = False) -> int:
        """Return the Raft index before the first record at or after a time.

        A hole that may have that record is left within the range, which then reports it.
        """
        probe = _probe(options)
        index = (await self._cluster.log_page(replace(probe, until=0, timestamp=ms))).after
        for trim in await self._all_trims(probe):
            step = await first_since(trim.partition, trim.end, ms)
            if step.records:
                index = min(index, step.records[0].index - 1)
            elif step.hole and not is_end:
                index = min(index, await run(trim.partition.index_before, step.rest.start))
        return index

    async def _end_index(self, options: LogOptions, ms: int) -> int:
        """Return the Raft index at which the range of the records before a time ends."""
        probe = _probe(options)
        index = await self._index_before(options, ms, is_end=True)
        for trim in await self._all_trims(probe):
            index = max(index, await run(_last_index_before, trim, ms))
        older = replace(probe, after=index, until=time_text(ms), order="desc")
        while (page := await self._cluster.log_page(older)).more and not page.records:
            older = replace(older.next_options(page), times=(None, ms))
        return max([index, *(each.index or 0 for each in page.records)])

    async def _compacted_copies(
        self, page: LogPage, options: LogOptions, trims: Sequence[Trimmed]
    ) -> dict[str, Copy]:
        """Return the copies that may have tombstones which compaction has dropped from the page."""

        async def copy_of(info: StreamInfo) -> Copy | None:
            since = max(self._listed_at, monotonic() - FRESH_S)
            with suppress(UnknownStream):
                return await self._copies.of_compacted(info.name, info.id, since)
            return None

        if page.until <= page.after:
            return {}
        if not self._listed_index or any(each.gap.at > self._listed_index for each in trims):
            self._listed_index, self._listed_at = page.index, monotonic()
            self._compacted = await self._list_compacted(options)
        if page.after >= self._listed_index and not page.more:
            return {}
        copies = await in_parallel(copy_of, [*self._compacted.values()])
        return {name: copy for name, copy in zip(self._compacted, copies, strict=True) if copy}

    async def _list_compacted(self, options: LogOptions) -> dict[str, StreamInfo]:
        async def info_of(name: str) -> StreamInfo | None:
            with suppress(UnknownStream):
                return await self._cluster.stream(name)
            return None

        def was_compacted(info: StreamInfo) -> bool:
            known = self._copies.known(info.id)
            return known is not None and known.partition.was_compacted

        trimmed = (await self._cluster.log_page(replace(_probe(options), after=0))).trimmed
        names = {stored_name(name): name for name in trimmed}
        if len(names) > _SINGLE_REQUESTS_MAX:
            infos = [each for each in await self._cluster.streams([*names]) if each.name in names]
        else:
            infos = [*filter(None, await in_parallel(info_of, [*trimmed]))]
        return {
            names[each.name]: each for each in infos if is_compacted(each) or was_compacted(each)
        }

    async def _filters(
        self, partitions: Sequence[tuple[str, Partition]], options: LogOptions
    ) -> dict[str, Predicate]:
        """Return the filter of each stream by name; none if the read has no filter."""
        fields, filters, deleted = field_names_of(options.wanted), {}, []
        report = partial(self._cluster.report_mismatches, options.streams)
        for name, partition in partitions:
            indexes = dict(partition.indexes or {})
            try:
                indexes = await self._cluster.indexes(name) if fields else {}
            except UnknownStream:
                deleted.append(partition)
            test = predicate(
                options.wanted, options.key, options.headers, ALL_TIMES, indexes, report
            )
            if test is not None:
                filters[name] = test
        if deleted:
            await self._check_index_names(deleted, options)
        return filters

    async def _check_index_names(self, deleted: Sequence[Partition], options: LogOptions) -> None:
        """Warn if the filter may name an index of a deleted stream that its copy does not list."""
        fields = {n for n in field_names_of(options.wanted) if ":" not in n and "/" not in n}
        usual: dict[str, str] = {}
        if records := (await self._cluster.log_page(replace(_probe(options), after=0))).records:
            with suppress(UnknownStream):
                usual = await self._cluster.indexes(records[0].stream)
        for partition in deleted:
            known = partition.indexes
            if names := fields if known is None else fields & (usual.keys() - known.keys()):
                self._copies.warn(
                    f"indexes of {checked_patterns(options.streams)}",
                    f"the result may be incomplete: in deleted streams such as"
                    f" {partition.catalog.name}, {min(names)} is read as a field of the value. If"
                    " it was an index, filter by its source, such as header:NAME",
                )
                return


def _late_copies(
    partitions: Sequence[tuple[str, Partition]], page: LogPage, options: LogOptions
) -> list[LogGap]:
    """Return a gap for each copy that may lack a tombstone in the range of the nodes' page.

    The tombstone's Raft index is unknown, so that of the last record before it stands in.
    """
    low, high = (page.next, page.until) if options.order == "desc" else (page.after, page.next)
    times, gaps = time_range(*options.times), {}
    for name, partition in partitions:
        for late in partition.late_copies:
            if low <= max(late.index, 1) <= high and late.is_within(times):
                at, detail = late.index + 1, late.describe(name)
                gaps[name, at] = LogGap(name, partition.stream_id, at, at, "compacted", detail)
    return [*gaps.values()]


def _last_index_before(trim: Trimmed, ms: int) -> int:
    """Return the Raft index of the last trimmed record that is older than `ms`, or 0. Blocks."""
    rest = range(trim.end)
    while rest:
        step = trim.partition.read(rest, time_range(None, ms), is_down=True, name=trim.name)
        for record in step.records:
            if (record.timestamp or 0) < ms:
                return record.index or 0
        rest = step.rest
    return 0


def _probe(options: LogOptions) -> LogOptions:
    """Return the options of the smallest unfiltered page of the same streams."""
    return LogOptions(
        options.streams,
        1,
        limit=1,
        max_bytes=1,
        consistency=options.consistency,
        max_lag_ms=options.max_lag_ms,
        min_index=options.min_index,
    )
