"""Restoring one stream from a backup into a running cluster, with its groups' offsets.

Records get new offsets if the old ones did not start at 0, or compaction left gaps. Each group
resumes at its next record, at that record's new offset. Leases keep consumers out meanwhile: one
that found the stream half restored would start from the beginning.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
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
from cute_logger.common.headers import from_stored
from cute_logger.replication.model.partitions import whole_of
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search.parts import size_of
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX
from cute_logger.storage.batches.record import StoredRecord, row_size
from cute_logger.storage.errors import StorageError

from ..stream_settings import whole_stream_config
from .catalog import digest
from .stream_source import Source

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


class Occupied(RestoreError):
    """The stream to fill has records that are not the backup's."""


class GroupProgress(NamedTuple):
    """A group's progress: all below `offset` is done, except the records at `open`."""

    group: str
    offset: int
    open: Sequence[int]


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

    def passes(self, old: float, new: int) -> None:
        while self._left and self._left[0] <= old:
            self._found[self._left.popleft()] = new

    def of(self, progress: GroupProgress) -> GroupProgress:
        offset = self._found[progress.offset]
        opened = sorted({self._found[each] for each in progress.open} - {offset})
        return GroupProgress(progress.group, offset, opened)


class StreamRestorer:
    """Restores one stream's records and group offsets through the client.

    Holds the groups' leases until their offsets are committed. Every batch is appended
    conditionally on its offset, with a deterministic idempotency key, so a rerun adds no duplicates
    and a concurrent writer is detected.

    `below` maps each partition name to the first offset that still exists; only earlier records are
    restored.
    """

    def __init__(
        self,
        client: AsyncClient,
        source: Source,
        *,
        below: Mapping[str, int],
    ) -> None:
        self._client = client
        self._source = source
        self._machine = source.machine
        self._below = below
        self._renewing = asyncio.Lock()
        """The lock for renewing or ending a lease: one that was ended must not come back."""
        self._relaxed: dict[str, int | str] = {}
        """The settings that the records seen so far need, where the backup's would refuse them."""

    async def restore(self, partitions: Mapping[str, str]) -> list[RestoredPartition]:
        """Fill streams that have passed `check_free`: empty ones, or those an earlier run began.

        `partitions`: the streams to fill, by their names in the backup. Raises RestoreError,
        BadBackup, and what the client raises: LeaseLost if a consumer is already active.
        """
        groups = _progress(self._machine)
        counts = {old: await self._count_if_filled(old, new) for old, new in partitions.items()}
        left = {name: groups[name] for name in partitions}
        for name, target in partitions.items():
            if counts[name] is not None:
                # These groups may be consuming again, or rewound on purpose: leave them alone.
                left[name] = [
                    each
                    for each in groups[name]
                    if await self._client.committed_offset(each.group, target) is None
                ]
        wanted = [(each.group, new) for old, new in partitions.items() for each in left[old]]
        async with self._held(wanted) as leases, self._resetting(*next(iter(partitions.items()))):
            found = []
            for name, target in partitions.items():
                count, moved = counts[name], list[GroupProgress]()
                if count is None or left[name]:
                    count, moved = await self._copy(name, target, left[name])
                for progress in moved:
                    async with self._renewing:
                        await self._set(leases.pop((progress.group, target)), progress)
                kept = [each.group for each in groups[name] if each not in left[name]]
                found.append(
                    RestoredPartition(target, count, moved, kept, counts[name] is not None)
                )
        return found

    async def check_free(self, partitions: Mapping[str, str]) -> None:
        """Raise Occupied if a stream to fill has records that no run of this restore appended."""
        for name, target in partitions.items():
            there = await self._client.stream(target)
            if there.high_watermark and not await self._has_batch(name, target, 0):
                raise Occupied(f"{target} already exists with other records")

    async def _count_if_filled(self, name: str, target: str) -> int | None:
        """Return the count of records if `target` has them all, else None."""
        stream = self._machine.streams[name]
        if not (await self._client.stream(target)).high_watermark:
            end = min(stream.next_offset, self._below.get(name, stream.next_offset))
            return 0 if end <= stream.log_start_offset else None

        def size_of_noted(batch: Sequence[StoredRecord]) -> int:
            self._note_needs(stream, batch)  # an interrupted run may have left settings relaxed
            return len(batch)

        sizes = await asyncio.to_thread(list, map(size_of_noted, batches(self._records(stream))))
        return sum(sizes) if await self._has_batch(name, target, sum(sizes[:-1])) else None

    def _note_needs(self, stream: Stream, batch: Sequence[StoredRecord]) -> bool:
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
        lacks_key = policy.compacts(stream.config) and any(each.key is None for each in batch)
        if lacks_key:
            self._relaxed |= _UNCOMPACTED
        return is_large or lacks_key

    @asynccontextmanager
    async def _resetting(self, name: str, target: str) -> AsyncIterator[None]:
        """Set the relaxed settings back to the backup's after the block, unless it fails."""
        yield
        if self._relaxed:
            there = (await self._client.stream(target)).config
            if all(there.get(key) == value for key, value in self._relaxed.items()):
                config = whole_stream_config(self._machine.streams[name].config)
                await self._client.alter_stream(target, {key: config[key] for key in self._relaxed})

    async def _has_batch(self, name: str, target: str, offset: int) -> bool:
        try:
            await self._client.idempotency_receipt(target, self._key(name, offset))
        except UnknownIdempotencyKey:
            return False
        return True

    def _key(self, name: str, offset: int) -> str:
        """Return the key under which the records from a new offset on are appended."""
        said = f"{self._source.backup.label} {name} {self._below.get(name)} {offset}"
        return f"returned-{digest(said.encode())}"

    @asynccontextmanager
    async def _held(
        self, wanted: Iterable[tuple[str, str]]
    ) -> AsyncIterator[dict[tuple[str, str], Lease]]:
        """Hold the leases of these (group, stream) pairs; the caller releases any that it pops."""
        leases: dict[tuple[str, str], Lease] = {}

        async def take(group: str, stream: str) -> Lease:
            ttl_ms = int(LEASE_S * 1000)
            return await self._client.lease(group, stream, member=HOLDER, ttl_ms=ttl_ms)

        async def renew() -> None:
            while True:
                await asyncio.sleep(LEASE_S / 3)
                for names in [*leases]:
                    async with self._renewing:
                        if names in leases:
                            with suppress(CuteError):  # there is time for more attempts
                                await take(*names)

        renewing = asyncio.create_task(renew())
        try:
            for names in wanted:
                leases[names] = await take(*names)
            yield leases
        finally:
            renewing.cancel()
            for lease in leases.values():
                with suppress(Exception):  # it expires
                    await self._client.release_lease(lease)

    async def _copy(
        self, name: str, target: str, groups: Sequence[GroupProgress]
    ) -> tuple[int, list[GroupProgress]]:
        """Append the records; return how many, and where the groups are among them."""
        offsets = _NewOffsets(offset for each in groups for offset in (each.offset, *each.open))
        stream = self._machine.streams[name]
        at, left = 0, batches(self._records(stream))
        applied: dict[str, int | str] = {}
        while batch := await asyncio.to_thread(next, left, None):
            for number, record in enumerate(batch, at):
                offsets.passes(record.offset, number)
            if self._note_needs(stream, batch) and applied != self._relaxed:
                applied = dict(self._relaxed)
                await self._client.alter_stream(whole_of(target), applied)
            try:
                await self._client.produce(
                    target,
                    [_sent(record) for record in batch],
                    if_offset=at,
                    idempotency_key=self._key(name, at),
                )
            except ConditionFailed as error:
                reason = (
                    f"another client is appending to {target}: stop it, delete the stream, retry"
                )
                raise RestoreError(reason) from error
            at += len(batch)
        offsets.passes(float("inf"), at)
        return at, [offsets.of(each) for each in groups]

    def _records(self, stream: Stream) -> Iterator[StoredRecord]:
        """Yield the stream's wanted records, in order. Blocks; raises BadBackup."""
        end = self._below.get(stream.name, stream.next_offset)
        for batch in self._source.batches(stream):
            if batch.base_offset < end:
                for record in batch.records():
                    if stream.log_start_offset <= record.offset < end:
                        yield record

    async def _set(self, lease: Lease, progress: GroupProgress) -> None:
        """Commit the group's progress, unless it has advanced since, and release the lease."""
        with suppress(ConditionFailed):
            if progress.open:
                await BackupCalls(self._client).reopen(lease, progress.offset, progress.open)
            else:
                await self._client.commit_offset(
                    progress.group, lease.stream, progress.offset, lease=lease
                )
        await self._client.release_lease(lease)


def _progress(machine: StateMachine) -> Mapping[str, list[GroupProgress]]:
    """Return the groups' progress in the backup, by stream."""
    groups = machine.groups
    jobs = {(group, stream): (end, [*opened]) for group, stream, end, opened in groups.jobs.dump()}
    found = defaultdict[str, list[GroupProgress]](list)
    for group, stream, position in groups.position_table.rows():
        if position.offset is not None:
            found[stream].append(
                GroupProgress(group, *jobs.get((group, stream), (position.offset, [])))
            )
    return found


def batches(records: Iterable[StoredRecord]) -> Iterator[list[StoredRecord]]:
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


def _sent(record: StoredRecord) -> Record:
    headers = from_stored(record.headers)
    return Record(record.value, record.key, headers, record.timestamp, record.offset)
