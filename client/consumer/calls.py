"""The calls that read for a group, from its committed position on."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import replace
from functools import partial
from typing import Any, Literal, get_args

from ...common.moments import END_MS
from ...common.partitions import order_name
from ..api.jobs import JobCalls
from ..global_order.calls import POLL_MS, tail_options
from ..global_order.cuts import offsets_at_time
from ..global_order.options import Headers, LogOptions, Streams
from ..global_order.pages import LogPages
from ..global_order.tails import TailCalls
from ..models.groups import Lease
from ..models.log import LogPage
from ..parameters.arguments import (
    checked_choice,
    checked_group,
    checked_min_index,
    checked_patterns,
    checked_position,
    checked_stream,
)
from ..tail.tail import OnGap, Tail
from .consumer import Consumer, Progress
from .log_consumer import LogConsumer, progress_at_time
from .partition_consumer import PartitionConsumer
from .starts import Start, start_time_ms
from .topic_consumer import TopicConsumer


class ConsumerCalls(JobCalls, TailCalls):
    """The part of `AsyncClient` that creates consumers."""

    def consume(
        self,
        stream: str,
        *,
        group: str,
        member: str | None = None,
        on_gap: OnGap = "raise",
        start: Start = "earliest",
        until_empty: bool = False,
        after: int | None = None,
        partition: Literal["all"] | None = None,
    ) -> Consumer:
        """Return a consumer of `stream` that starts at `group`'s committed offset; see `Consumer`.

        Use it in a `with` block. `member` names one process: a new consumer of the same name
        replaces the older one at once. A consumer without a name, or with another name, waits until
        the active one ends. The default name is `HOST:PID:RANDOM`. `on_gap` is as in `tail`.

        `start` applies to a group without an offset. With "latest" it skips the existing records.
        With a time (a datetime, ms since the epoch, or text such as "-7d") it gets the first record
        at or after that time, and all later ones; entering the block raises Gap if a trim has
        removed some. The start is committed before the first record, also on an empty stream.
        With `until_empty` the loop ends at the end of the stream, instead of waiting there.
        `after` is as in `read_page`.

        On a topic, the consumer takes the records of all partitions, also added ones, in the order
        of their commits, and each has its `stream`. It commits the group's offsets atomically. Once
        the group has an offset in the topic, its other partitions start at their beginning, despite
        `start`. A name such as `orders@0` means that partition alone.

        Entering the block raises PartitionRequired if the group has an offset only in the first
        partition although others have records, or if another member holds only some partitions.
        With `partition="all"` the consumer reads those records, and waits for that member.
        """
        name = checked_stream(stream)
        min_index = checked_min_index(after)
        since = start_time_ms(start)

        def open_tail(lease: Lease, **options: Any) -> Tail:
            return self._new_tail(
                lease.stream,
                None,
                on_gap,
                lease.stream_id,
                lease.offset,
                min_index=min_index,
                **options,
            )

        async def find_start(lease: Lease) -> Progress:
            assert since is not None
            seen = max(min_index, lease.index)
            offset = await self.offset_at(lease.stream, since, consistency="local", after=seen)
            if since != END_MS:  # a tail's first page reports the removed records of that time
                at = replace(lease, offset=offset)
                await open_tail(at, waits=False, since=since, page_records=1).confirm_start()
            return Progress(offset)

        checked_choice("on_gap", on_gap, get_args(OnGap))
        topic = self._topic_for(name, group, partition, min_index)
        find = None if since is None else find_start
        if topic is None:
            group = checked_group(group)
            return PartitionConsumer(
                self, open_tail, group, name, member, start=find, until_empty=until_empty
            )._with_on_gap(on_gap)
        cut = None if since is None else partial(self._topic_start, name, since, on_gap)
        return TopicConsumer(
            self, topic, open_tail, member, start=find, cut=cut, until_empty=until_empty
        )._with_on_gap(on_gap)

    async def _topic_start(self, topic: str, since: int, on_gap: OnGap) -> dict[str, int]:
        """Return the offsets of a new group that starts at a time, or at the end."""
        if since == END_MS:
            return await offsets_at_time(self, topic, since)
        followed = partial(self._followed_pages, on_gap=on_gap)

        def read(options: LogOptions) -> AsyncGenerator[LogPage]:
            name = checked_patterns(options.streams)
            # Removed records are reported once, and not again for each partition.
            source = followed if name == topic else self._source.log_pages
            return self._new_topic_pages(name, source, None).read(options)

        return await offsets_at_time(self, topic, since, read, on_gap)

    def consume_log(
        self,
        streams: Streams,
        *,
        group: str,
        member: str | None = None,
        key: bytes | str | None = None,
        headers: Headers | None = None,
        on_gap: OnGap = "raise",
        start: Start = "earliest",
        until_empty: bool = False,
        after: int | None = None,
    ) -> Consumer:
        """Return a consumer of many streams in the order of their commits; see `Consumer`.

        The group has one position for them all, named `@` and the sorted patterns; with other
        patterns it starts over. `member`, `start`, `until_empty` and `after` are as in `consume`,
        the rest as in `read_log_pages`.
        """
        patterns = checked_patterns(streams)
        since = start_time_ms(start)
        position = checked_position(order_name(patterns))
        options = tail_options(patterns, 0, key, headers, None)
        options = replace(options, min_index=checked_min_index(after), splits_entries=True)
        latest = LogPages(self._followed_pages, options, on_gap)  # also checks the arguments

        def new_reader(lease: Lease, began: int, within: str | None, waits: bool) -> LogPages:
            nonlocal latest
            first = replace(options, after=lease.offset or 0, within=within, cluster=lease.cluster)
            first = replace(first, began=began, wait_ms=POLL_MS if waits else 0)
            latest = LogPages(self._followed_pages, replace(first, ids=latest.ids), on_gap)
            return latest

        async def find_start(lease: Lease) -> Progress:
            assert since is not None
            if since == END_MS:
                return Progress(lease.index)
            first = LogOptions(patterns, limit=1, max_bytes=1, timestamp=since, splits_entries=True)
            first = replace(first, min_index=max(options.min_index, lease.index))
            return await progress_at_time(self._followed_pages(first, on_gap), since)

        return LogConsumer(
            self,
            new_reader,
            self._leave_node,
            checked_group(group),
            position,
            member,
            start=None if since is None else find_start,
            until_empty=until_empty,
        )._with_on_gap(on_gap)
