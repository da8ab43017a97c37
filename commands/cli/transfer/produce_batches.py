"""Appending the records of `cute produce` as they arrive, so that a run can be resumed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from ....client.internal import stop_at_first_failure
from ....client.transport.routes import Route
from ....common.units import count_text
from ...admin.keys import KeyRouter, Records, split_records
from .produce_resume import PartitionPoint, ResumedPartition, ResumePoint, WrongResumePoint

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from ....client import AsyncClient, BatchingProducer
    from ....client.producer.stored_prefix import StoredPrefix
    from ..shared.output import Counter
    from .produce_plan import ProducePlan
    from .produce_totals import ProduceTotals
    from .stop_signals import StopSignals

_UNFLUSHED_BYTES_MAX: Final = 16 * 1024 * 1024
"""Bound on the input that the producers of several partitions hold together."""


class Portion(NamedTuple):
    """The records of the lines that were read together."""

    records: Records
    size: int
    """Bytes of those lines."""


class BatchedRun:
    """The appends of one input, through a producer for each partition.

    A producer sends nothing after a failure, so each partition has a prefix of its records. A
    resumed run divides the input as the earlier one did, until it is past all that one has sent.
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
        self._route: Route | None = None
        self._resumed: dict[str, ResumedPartition] = {}
        self._producers: dict[str, BatchingProducer] = {}
        self._prefixes: dict[str, StoredPrefix] = {}
        self._read_count = 0
        self._unflushed_bytes = 0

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
            return ResumePoint(self._read_count)
        if not all(prefix.is_tracked for prefix in self._prefixes.values()):
            return None
        point = ResumePoint(self._start.count, (*map(self._point_of, self._route.partitions),))
        if len(point.partitions) == 1 and not point.unsettled_count:
            return ResumePoint(point.stored_count)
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
        earlier = self._resumed[name].point if name in self._resumed else PartitionPoint()
        if (prefix := self._prefixes.get(name)) is None:
            return earlier
        return PartitionPoint(earlier.count + prefix.count, prefix.unsettled)

    async def _send_portions(
        self, portions: AsyncIterator[Portion], count_more: Counter, signals: StopSignals
    ) -> None:
        while self._tally.failure is None and signals.number is None:
            portion = None
            async with signals.reading.enforced():
                portion = await anext(portions, None)
            if signals.number is not None:  # Ctrl-C may have cut a pipe's last line
                return
            if portion is None:
                self._check_end()
                return
            await self._send_portion(portion)
            count_more(len(portion.records), portion.size)

    def _check_end(self) -> None:
        start = self._plan.start
        if self._read_count < start.stored_count + start.unsettled_count or not self._is_caught_up:
            raise WrongResumePoint(
                f"--resume: the input ends after {count_text(self._read_count, 'record')}, before"
                " all that the earlier run has sent. Use that run's whole input"
            )

    async def _send_portion(self, portion: Portion) -> None:
        skipped = min(len(portion.records), max(0, self._start.count - self._read_count))
        self._read_count += skipped
        records = portion.records[skipped:]
        if not records:
            return
        route = await self._current_route()
        if self._tally.failure is not None:
            return
        self._read_count += len(records)
        for name, own in split_records(route, records).items():
            await self._send_records(name, own)
        self._unflushed_bytes += portion.size
        if len(self._producers) > 1 and self._unflushed_bytes > _UNFLUSHED_BYTES_MAX:
            await self._flush()
        self._tally.collect()

    async def _send_records(self, name: str, records: Records) -> None:
        if (resumed := self._resumed.get(name)) is not None:
            compression = self._plan.compression
            records = await resumed.catch_up(self._client, records, compression, self._tally.add)
        if records:
            self._tally.wait_for(name, len(records), await self._producer(name).send_many(records))

    async def _current_route(self) -> Route:
        """Return the route for the next records. Keys that move must not overtake their records."""
        if self._route is None:
            self._route = self._first_route(await self._router.route())
        elif self._is_caught_up and (route := await self._router.route()) != self._route:
            await self._flush()
            if self._tally.failure is None:
                await self._close_producers()
                self._route, self._start = route, ResumePoint(self._read_count)
                self._resumed, self._prefixes = {}, {}
        return self._route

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
            name: ResumedPartition(name, point) for name, point in zip(names, points, strict=True)
        }
        return Route(current.partitioner, names)

    def _producer(self, name: str) -> BatchingProducer:
        if name not in self._producers:
            self._producers[name] = self._client.producer(
                name,
                batch_records=self._batch_records,
                compression=self._plan.compression,
                create=self._plan.create,
            )
            self._prefixes[name] = stop_at_first_failure(self._producers[name])
        return self._producers[name]

    async def _flush(self) -> None:
        for producer in self._producers.values():
            await producer.flush()
        self._unflushed_bytes = 0
        self._tally.collect()

    async def _close_producers(self) -> None:
        """Close the producers at once; batches in flight get an unknown outcome."""
        for producer in self._producers.values():
            await producer.abort()
        self._producers = {}
        self._tally.collect()
