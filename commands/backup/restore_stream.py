"""Restoring one stream from a backup into a running cluster, with its groups' offsets.

Records get new offsets if the old ones did not start at 0, or compaction left gaps. Each group
resumes at its next record, at that record's new offset. Leases keep consumers out meanwhile: one
that found the stream half restored would start from the beginning.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    CuteError,
    Lease,
    Record,
    UnknownIdempotencyKey,
)
from cute_logger.client.api.backups import BackupCalls
from cute_logger.client.internal import mark_dead_letters
from cute_logger.common.dead_letters import ORIGIN
from cute_logger.common.headers import from_stored
from cute_logger.node.stream_settings import whole_stream_config
from cute_logger.replication.model.partitions import partition_name
from cute_logger.replication.model.types import StreamConfig
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search.parts import size_of
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX
from cute_logger.storage.batches.record import StoredRecord, row_size
from cute_logger.storage.errors import StorageError

from .catalog import digest
from .stream_source import GroupProgress, SavedStream

BATCH_RECORDS = 1_000
BATCH_BYTES = 1 << 20
HOLDER = "cute backup restore-stream"
"""The leases' member name, constant so that a repeated command takes over the old leases."""
LEASE_S = 300.0
_UNCOMPACTED: dict[str, int | str] = {
    policy.POLICY: "delete",
    **dict.fromkeys(policy.RETENTION, 2**53 - 1),
}
"""Settings that accept records without a key, and remove nothing. Unlike -1, these limits show a
repeated command that the settings are not an operator's."""
_HEADER_FRAMING_BYTES = 10


class RestoreError(StorageError):
    """The stream cannot be restored; the message says why."""


class StreamOccupied(RestoreError):
    """The stream to fill has records that are not the backup's."""


class RestoredPartition(NamedTuple):
    """One restored stream or partition."""

    name: str
    records: int
    groups: list[GroupProgress]
    """The groups whose offsets this run has set."""
    kept: list[str]
    """The backup's other groups: they have an offset in the restored stream already."""
    was_there: bool
    """True if no record was missing."""


class _NewOffsets:
    """A map of old offsets to new ones, filled while the records pass.

    An old offset maps to the first record at or after it.
    """

    def __init__(self, wanted: Iterable[int]) -> None:
        self._left = deque(sorted(set(wanted)))
        self._found: dict[int, int] = {}

    def record_mapping(self, old: float, new: int) -> None:
        while self._left and self._left[0] <= old:
            self._found[self._left.popleft()] = new

    def map_progress(self, progress: GroupProgress) -> GroupProgress:
        offset = self._found[progress.offset]
        opened = sorted({self._found[each] for each in progress.open} - {offset})
        return GroupProgress(progress.group, offset, opened)


class StreamRestorer:
    """Restores one stream's records and group offsets through the client.

    Holds the groups' leases until their offsets are committed. Every batch is appended
    conditionally on its offset, with a deterministic idempotency key, so a rerun adds no duplicates
    and a concurrent writer is detected.
    """

    def __init__(
        self, client: AsyncClient, saved: SavedStream, target: str, config: StreamConfig
    ) -> None:
        """`config` has the settings of the stream `target`, which exists."""
        self._client = client
        self._label = saved.label
        self._target = target
        self._config = config
        self._partitions = {
            partition_name(target, number): each for number, each in enumerate(saved.partitions)
        }
        """The source of each partition to fill, by the latter's name."""
        self._renewing = asyncio.Lock()
        """The lock for renewing or ending a lease: one that was ended must not come back."""
        self._relaxed: dict[str, int | str] = {}
        """The settings that the records seen so far need, where the backup's would refuse them."""

    async def prepare(self) -> list[str]:
        """Create the stream's indexes, unless an earlier run did; return its partitions.

        Raises StreamOccupied if it has records that no run of this restore appended.
        """
        for target in self._partitions:  # first: another stream gets no index
            there = await self._client.stream(target)
            if there.high_watermark and not await self._has_batch(target, 0):
                raise StreamOccupied(f"{target} already exists with other records")
        for target, saved in self._partitions.items():
            for name, index in saved.stream.indexes.items():
                await self._client.create_index(target, name, index.on, kind=index.kind)
        return [*self._partitions]

    async def restore(self) -> list[RestoredPartition]:
        """Fill the stream, after `prepare`.

        Raises StorageError, and what the client raises: LeaseLost if a consumer is already active.
        """
        counts = {target: await self._count_if_filled(target) for target in self._partitions}
        left = {target: saved.groups for target, saved in self._partitions.items()}
        for target, count in counts.items():
            if count is not None:
                # These groups may be consuming again, or rewound on purpose: leave them alone.
                left[target] = [
                    each
                    for each in left[target]
                    if await self._client.committed_offset(each.group, target) is None
                ]
        wanted = [(each.group, target) for target, groups in left.items() for each in groups]
        async with self._hold_leases(wanted) as leases, self._restoring_settings():
            found = []
            for target, saved in self._partitions.items():
                count, moved = counts[target], list[GroupProgress]()
                if count is None or left[target]:
                    count, moved = await self._copy_records(target, left[target])
                for progress in moved:
                    async with self._renewing:
                        await self._commit_progress(leases.pop((progress.group, target)), progress)
                kept = [each.group for each in saved.groups if each not in left[target]]
                was_there = counts[target] is not None
                found.append(RestoredPartition(target, count, moved, kept, was_there))
        return found

    async def restore_marks(self) -> int:
        """Mark dead letters at their new offsets, after `restore`; return how many stay open."""
        open_count = 0
        for target, saved in self._partitions.items():
            if saved.marks is None:
                continue
            await mark_dead_letters(self._client, target, [])  # the nodes then count its letters
            at, left = 0, split_into_batches(saved.records())
            while batch := await asyncio.to_thread(next, left, None):
                by_state = defaultdict[str, list[int]](list)
                for offset, record in enumerate(batch, at):
                    if ORIGIN in record.headers:
                        by_state[saved.marks.state_of(record.offset)].append(offset)
                open_count += len(by_state.pop("open", ()))
                for state, offsets in by_state.items():
                    is_resent = state == "resent"
                    await mark_dead_letters(self._client, target, offsets, as_resent=is_resent)
                at += len(batch)
        return open_count

    async def _count_if_filled(self, target: str) -> int | None:
        """Return the count of records if `target` has them all, else None."""
        saved = self._partitions[target]
        if not (await self._client.stream(target)).high_watermark:
            return 0 if saved.end <= saved.start else None

        def size_of_noted(batch: Sequence[StoredRecord]) -> int:
            self._track_needed_settings(
                saved.stream, batch
            )  # an interrupted run may have left settings relaxed
            return len(batch)

        sizes = await asyncio.to_thread(
            list, map(size_of_noted, split_into_batches(saved.records()))
        )
        return sum(sizes) if await self._has_batch(target, sum(sizes[:-1])) else None

    def _track_needed_settings(self, stream: Stream, batch: Sequence[StoredRecord]) -> bool:
        """Note the settings that `batch` needs; return whether the backup's would refuse it.

        The settings may have changed since it was appended, and a limit on the size of a compressed
        Kafka batch says nothing about its records.
        """
        sizes = [row_size((each.key, each.value, each.headers, None)) for each in batch]
        is_large = max(sizes) > stream.record_bytes_max
        if is_large:
            # The limit on a request's body follows this setting, and includes the framing.
            framing = 1024 + _HEADER_FRAMING_BYTES * max(len(each.headers) for each in batch)
            needed = max(max(sizes) + framing, int(self._relaxed.get("max.message.bytes", 0)))
            self._relaxed["max.message.bytes"] = min(needed, BATCH_BYTES_MAX)
        lacks_key = policy.has_compact_policy(stream.config) and any(
            each.key is None for each in batch
        )
        if lacks_key:
            self._relaxed |= _UNCOMPACTED
        return is_large or lacks_key

    @asynccontextmanager
    async def _restoring_settings(self) -> AsyncIterator[None]:
        """Set the relaxed settings back after the block, unless it fails."""
        yield
        if self._relaxed:
            there = (await self._client.stream(self._target)).config
            if all(there.get(key) == value for key, value in self._relaxed.items()):
                config = whole_stream_config(self._config)
                await self._client.alter_stream(
                    self._target, {key: config[key] for key in self._relaxed}
                )

    async def _has_batch(self, target: str, offset: int) -> bool:
        try:
            await self._client.idempotency_receipt(target, self._idempotency_key(target, offset))
        except UnknownIdempotencyKey:
            return False
        return True

    def _idempotency_key(self, target: str, offset: int) -> str:
        """Return the key under which the records from a new offset on are appended."""
        saved = self._partitions[target]
        said = f"{self._label} {saved.stream.name} {saved.below} {offset}"
        return f"returned-{digest(said.encode())}"

    @asynccontextmanager
    async def _hold_leases(
        self, wanted: Iterable[tuple[str, str]]
    ) -> AsyncIterator[dict[tuple[str, str], Lease]]:
        """Hold the leases of these (group, stream) pairs; the caller releases any that it pops."""
        leases: dict[tuple[str, str], Lease] = {}

        async def acquire(group: str, stream: str) -> Lease:
            ttl_ms = int(LEASE_S * 1000)
            return await self._client.lease(group, stream, member=HOLDER, ttl_ms=ttl_ms)

        async def renew() -> None:
            while True:
                await asyncio.sleep(LEASE_S / 3)
                for names in [*leases]:
                    async with self._renewing:
                        if names in leases:
                            with suppress(CuteError):  # there is time for more attempts
                                await acquire(*names)

        renewing = asyncio.create_task(renew())
        try:
            for names in wanted:
                leases[names] = await acquire(*names)
            yield leases
        finally:
            renewing.cancel()
            for lease in leases.values():
                with suppress(Exception):  # it expires
                    await self._client.release_lease(lease)

    async def _copy_records(
        self, target: str, groups: Sequence[GroupProgress]
    ) -> tuple[int, list[GroupProgress]]:
        """Append the records; return how many, and where the groups are among them."""
        offsets = _NewOffsets(offset for each in groups for offset in (each.offset, *each.open))
        saved = self._partitions[target]
        at, left = 0, split_into_batches(saved.records())
        applied: dict[str, int | str] = {}
        while batch := await asyncio.to_thread(next, left, None):
            for number, record in enumerate(batch, at):
                offsets.record_mapping(record.offset, number)
            if self._track_needed_settings(saved.stream, batch) and applied != self._relaxed:
                applied = dict(self._relaxed)
                await self._client.alter_stream(self._target, applied)
            try:
                await self._client.produce(
                    target,
                    [_to_client_record(record) for record in batch],
                    if_offset=at,
                    idempotency_key=self._idempotency_key(target, at),
                )
            except ConditionFailed as error:
                reason = (
                    f"another client is appending to {target}: stop it, delete the stream, retry"
                )
                raise RestoreError(reason) from error
            at += len(batch)
        offsets.record_mapping(float("inf"), at)
        return at, [offsets.map_progress(each) for each in groups]

    async def _commit_progress(self, lease: Lease, progress: GroupProgress) -> None:
        """Commit the group's progress, unless it has advanced since, and release the lease."""
        with suppress(ConditionFailed):
            if progress.open:
                await BackupCalls(self._client).reopen(lease, progress.offset, progress.open)
            else:
                await self._client.commit_offset(
                    progress.group, lease.stream, progress.offset, lease=lease
                )
        await self._client.release_lease(lease)


def split_into_batches(records: Iterable[StoredRecord]) -> Iterator[list[StoredRecord]]:
    """Yield the records in batches, the same ones in every run. An oversized record comes alone."""
    batch, size = list[StoredRecord](), 0
    for record in records:
        size += size_of(record)
        if batch and (len(batch) == BATCH_RECORDS or size > BATCH_BYTES):
            yield batch
            batch, size = [], size_of(record)
        batch.append(record)
    if batch:
        yield batch


def _to_client_record(record: StoredRecord) -> Record:
    headers = from_stored(record.headers)
    return Record(record.value, record.key, headers, record.timestamp, record.offset)
