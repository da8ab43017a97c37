"""Appending the records of `cute produce` as they arrive, so that a run can be resumed."""

from __future__ import annotations

import asyncio
import os
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from ....client.aio.concurrency import cancel_tasks
from ....client.errors import CuteError
from ....client.internal import stop_at_first_failure
from ....client.transport.routes import Route, is_outdated_route
from ....common.units import count_text
from ...admin.keys import KeyRouter, Records, split_records
from .produce_resume import (
    PartitionPoint,
    ResumedPartition,
    ResumePoint,
    SentPartition,
    WrongResumePoint,
    extend_checksum,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from ....client import AsyncClient, BatchingProducer
    from ..shared.output import Counter
    from .produce_plan import ProducePlan
    from .produce_totals import ProduceTotals
    from .stop_signals import StopSignals

_UNFLUSHED_BYTES_MAX: Final = 16 * 1024 * 1024
"""Bound on the input that the producers of several partitions hold together."""
_UNCHECKED_BYTES_MAX: Final = 2 * _UNFLUSHED_BYTES_MAX
"""Bound on the input that waits while a resumed run checks the stored records of other partitions.

A run's partitions get no further apart than `_UNFLUSHED_BYTES_MAX`, so more means another input.
"""


class Portion(NamedTuple):
    """The records of the lines that were read together."""

    records: Records
    size: int
    """Bytes of those lines."""


class BatchedRun:
    """The appends of one input, through a producer for each partition.

    A producer sends nothing after a failure, so each partition has a prefix of its records. A
    resumed run divides the input as the earlier one did, until it is past all that one has sent.

    If the leader refuses the route, the records after those prefixes are divided by the new one. No
    point describes the stored records until all of them have followed.
    """

    def __init__(
        self,
        client: AsyncClient,
        plan: ProducePlan,
        batch_records: int,
        router: KeyRouter,
        tally: ProduceTotals,
    ) -> None:
        self._client = client
        self._plan = plan
        self._batch_records = batch_records
        self._router = router
        self._tally = tally
        self._start = plan.start
        """The point at which the present route was taken."""
        self.has_read_all = False
        """Whether the input has ended before any signal or failure."""
        self._route: Route | None = None
        self._resumed: dict[str, ResumedPartition] = {}
        self._producers: dict[str, BatchingProducer] = {}
        self._sent: dict[str, SentPartition] = {}
        self._read_count = 0
        self._read_checksum = self._start_checksum = zlib.crc32(os.fsencode(tally.stream))
        self._unflushed_bytes = 0
        self._unsent: list[dict[str, Records]] = []
        """The portions, by partition, that wait until all stored records are checked."""
        self._unsent_bytes = 0
        self._has_failed = asyncio.Event()
        """Set when records of the present producers have failed."""
        self._is_rerouting = False

    async def send(
        self, portions: AsyncIterator[Portion], count_more: Counter, signals: StopSignals
    ) -> None:
        """Send the records until the input ends, a record fails, or a signal arrives."""
        try:
            async with signals.finishing.enforced():
                try:
                    await self._send_portions(portions, count_more, signals)
                except Exception:
                    await self._flush()
                    raise
                await self._flush()
        finally:
            await self._close_producers()

    @property
    def point(self) -> ResumePoint | None:
        """The records that are stored, once `send` has ended; None if failures have left holes."""
        if self._route is None:
            return self._start
        if self._is_caught_up and self._tally.failure is None and self._is_all_sent:
            return ResumePoint(self._read_count, checksum=self._read_checksum)
        if self._is_rerouting or not all(each.prefix.is_tracked for each in self._sent.values()):
            return None
        partitions = tuple(map(self._point_of, self._route.partitions))
        point = ResumePoint(self._start.count, partitions, self._start_checksum)
        if len(partitions) == 1 and not point.unsettled_count:
            return ResumePoint(point.stored_count, checksum=partitions[0].checksum)
        return point

    @property
    def _is_all_sent(self) -> bool:
        """True if the count of stored records is that of the records read."""
        skipped = self._plan.start.stored_count
        return skipped + self._tally.count == self._read_count

    @property
    def _is_caught_up(self) -> bool:
        return all(each.is_caught_up for each in self._resumed.values())

    def _point_of(self, name: str) -> PartitionPoint:
        if name in self._sent:
            return self._sent[name].point()
        if name in self._resumed:
            return self._resumed[name].point
        return PartitionPoint(checksum=self._start_checksum)

    async def _send_portions(
        self, portions: AsyncIterator[Portion], count_more: Counter, signals: StopSignals
    ) -> None:
        await self._check_bare_count()
        while self._tally.failure is None and signals.number is None:
            portion = await self._next_portion(portions, signals)
            if signals.number is not None:  # Ctrl-C may have cut a pipe's last line
                return
            if portion is None:
                self._check_end()
                self.has_read_all = True
                return
            await self._send_portion(portion)
            count_more(len(portion.records), portion.size)

    async def _next_portion(
        self, portions: AsyncIterator[Portion], signals: StopSignals
    ) -> Portion | None:
        """Return the next portion; None at the input's end or a signal.

        Refused records are routed again meanwhile, since a pipe may stay silent for hours.
        """
        if self._route is None or self._route.id is None:
            async with signals.reading.enforced():
                return await anext(portions, None)
            return None  # a signal has ended the read
        reading = asyncio.ensure_future(anext(portions, None))
        try:
            while not reading.done() and signals.number is None:
                failing = asyncio.create_task(self._has_failed.wait())
                try:
                    async with signals.reading.enforced():
                        await asyncio.wait([reading, failing], return_when=asyncio.FIRST_COMPLETED)
                finally:
                    failing.cancel()
                if self._has_failed.is_set():
                    await self._flush()
            return reading.result() if reading.done() else None
        finally:
            await cancel_tasks(reading)

    async def _check_bare_count(self) -> None:
        """Refuse the user's count of stored records where they need not be the input's first."""
        start = self._plan.start
        if not start.count or start.checksum is not None or self._plan.key is not None:
            return
        if len((await self._router.route()).partitions) > 1:
            raise WrongResumePoint(
                f"--resume: a number does not say which records are stored, since each partition of"
                f" {self._tally.stream} gets its share at its own pace. Use the point that the"
                f" earlier run has printed. To skip the first {count_text(start.count, 'record')}"
                " regardless, remove them from the input"
            )

    def _check_end(self) -> None:
        start = self._plan.start
        if self._read_count < start.stored_count + start.unsettled_count or not self._is_caught_up:
            raise WrongResumePoint(
                f"--resume: the input ends after {count_text(self._read_count, 'record')}, before"
                " all that the earlier run has sent. Use that run's whole input"
            )

    async def _send_portion(self, portion: Portion) -> None:
        records = self._skip_stored(portion.records)
        if not records:
            return
        route = await self._current_route()
        if self._tally.failure is not None:
            return
        self._count_read(records)
        shares = split_records(route, records)
        for name, resumed in self._resumed.items():
            shares[name] = resumed.skip_stored(shares.get(name, []))
        if any(shares.values()):
            self._unsent.append(shares)
            self._unsent_bytes += portion.size
        unchecked = [name for name, each in self._resumed.items() if not each.is_checked]
        if not unchecked:
            await self._send_unsent(route)
        elif self._unsent_bytes > _UNCHECKED_BYTES_MAX:
            raise WrongResumePoint(
                f"--resume: the input's first {self._read_count} records lack some that the earlier"
                f" run has stored in {unchecked[0]}. Use that run's stream, input and options"
            )

    async def _send_unsent(self, route: Route) -> None:
        unsent, self._unsent = self._unsent, []
        for shares in unsent:
            for name, own in shares.items():
                await self._send_records(name, own)
        self._unflushed_bytes += self._unsent_bytes
        self._unsent_bytes = 0
        self._tally.collect()
        is_full = len(route.partitions) > 1 and self._unflushed_bytes > _UNFLUSHED_BYTES_MAX
        if is_full or (route.id is not None and self._tally.failure is not None):
            await self._flush()

    def _skip_stored(self, records: Records) -> Records:
        """Return the records after the leading ones that are stored, and check those."""
        start = self._start
        if self._read_count >= start.count:
            return records
        skipped = records[: start.count - self._read_count]
        self._count_read(skipped)
        self._start_checksum = self._read_checksum
        if self._read_count == start.count and start.checksum not in (None, self._start_checksum):
            raise WrongResumePoint(
                f"--resume: the input's first {start.count} records differ from those that the"
                " earlier run has stored. Use that run's stream, input and options"
            )
        return records[len(skipped) :]

    def _count_read(self, records: Records) -> None:
        self._read_count += len(records)
        self._read_checksum = extend_checksum(self._read_checksum, records)

    async def _send_records(self, name: str, records: Records) -> None:
        if (resumed := self._resumed.get(name)) is not None:
            compression = self._plan.compression
            records = await resumed.catch_up(self._client, records, compression, self._tally.add)
        if records:
            producer = self._producer(name)
            self._sent[name].add(records)
            future = await producer.send_many(records)
            future.add_done_callback(self._note_failure)
            self._tally.wait_for(name, len(records), future)

    def _note_failure(self, future: asyncio.Future[list[int]]) -> None:
        if not future.cancelled() and future.exception() is not None:
            self._has_failed.set()

    async def _current_route(self) -> Route:
        """Return the route for the next records. Keys that move must not overtake their records."""
        if self._route is None:
            self._route = self._first_route(await self._router.route())
        elif self._is_caught_up and (route := await self._router.route()) != self._route:
            await self._flush()
            if self._tally.failure is None:
                await self._close_producers()
                self._begin_route(route)
        return self._route

    def _begin_route(self, route: Route) -> None:
        """Use `route` after the records that were read. No producer may be open."""
        self._route, self._start = route, ResumePoint(self._read_count)
        self._start_checksum = self._read_checksum
        self._resumed, self._sent = {}, {}

    def _first_route(self, current: Route) -> Route:
        """Return the route of the run that is resumed, if it matters; otherwise `current`."""
        points = self._start.partitions
        if not points:
            return current
        if len(points) > len(current.partitions):
            raise WrongResumePoint(
                f"--resume: the earlier run has written to {len(points)} partitions, and this one"
                f" would write to {len(current.partitions)}. Use that run's stream and options"
            )
        names = current.partitions[: len(points)]
        self._resumed = {
            name: ResumedPartition(name, point, self._start_checksum)
            for name, point in zip(names, points, strict=True)
        }
        return (
            current if len(names) == len(current.partitions) else Route(current.partitioner, names)
        )

    def _producer(self, name: str) -> BatchingProducer:
        if name not in self._producers:
            self._producers[name] = self._client.producer(
                name,
                batch_records=self._batch_records,
                compression=self._plan.compression,
                create=self._plan.create,
            )
            assert self._route is not None
            checked = None if self._route.id is None else self._route
            prefix = stop_at_first_failure(self._producers[name], checked)
            self._sent[name] = SentPartition(self._point_of(name), prefix)
        return self._producers[name]

    async def _flush(self) -> None:
        """Wait for the outcomes of all records; route those again whose route was outdated."""
        await self._flush_producers()
        while self._is_route_refused:
            self._router.discard()
            await self._reroute(await self._router.route())

    @property
    def _is_route_refused(self) -> bool:
        """True if records have failed, all because of their route, and may be divided anew."""
        if self._route is None or self._route.id is None or not self._is_caught_up:
            return False
        refusals = [each.prefix.refusal for each in self._sent.values() if each.prefix.refusal]
        return bool(refusals) and all(map(is_outdated_route, refusals))

    async def _reroute(self, route: Route) -> None:
        """Store the refused records by `route`. Each key's are in one share, and in their order."""
        refused = [record for each in self._sent.values() for record in each.unstored()]
        await self._close_producers()
        self._tally.forget_refusals()
        self._is_rerouting = True
        self._begin_route(route)
        for name, own in split_records(route, refused).items():
            await self._send_records(name, own)
        await self._flush_producers()
        if self._tally.failure is None:
            await self._close_producers()
            self._begin_route(route)
            self._is_rerouting = False

    async def _flush_producers(self) -> None:
        for producer in self._producers.values():
            with suppress(CuteError):  # the totals get it from its future
                await producer.flush()
        self._unflushed_bytes = 0
        self._has_failed.clear()
        self._tally.collect()

    async def _close_producers(self) -> None:
        """Close the producers at once; batches in flight get an unknown outcome."""
        for producer in self._producers.values():
            await producer.abort()
        self._tally.collect()
        self._tally.mark_unsent(
            sum(self._sent[name].prefix.unsent_count for name in self._producers)
        )
        self._producers = {}
