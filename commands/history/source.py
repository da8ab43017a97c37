"""One partition in the cluster, and its comparison with the files at a location."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import msgspec
import xxhash
from msgspec.structs import replace

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import LeaseLost, OffsetTrimmed
from cute_logger.client.internal import caller_of, default_timeout_s
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.streams import Page
from cute_logger.client.record import Record
from cute_logger.client.transport.calls.transfer_size import TransferSize
from cute_logger.common.partitions import public_name

from .catalog import Catalog, Commit, DataFile, LastRecord, MissingFile
from .cluster import Cluster
from .continuity import Continuity, Note, group_name
from .parquet import read_records

PAGE: dict[str, Any] = {"limit": 10_000, "max_bytes": 4 << 20}
_LEASE_ATTEMPTS = 50
_TOKENS_MAX = 12
"""Number of tokens that fit into a group's metadata."""


def content_of(record: Record) -> tuple[object, ...]:
    return record.offset, record.timestamp, record.key, record.value, *record.header_list


def last_record(record: Record) -> LastRecord:
    digest = xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode(content_of(record)))
    return LastRecord(record.offset, record.index, digest)


class Comparison(NamedTuple):
    equal_until: int | None
    """The offset after the last record that equals its copy; None if no record does."""
    differs_at: int | None
    skipped: int = 0
    """Number of records that have no copy to compare; only set if no record differs."""

    @property
    def difference(self) -> str | None:
        at = self.differs_at
        return None if at is None else f"the record at offset {at} differs from its copy"


@dataclass(frozen=True)
class Source:
    client: AsyncClient
    catalog: Catalog
    group: str
    generations: dict[str, int | None]
    """The newest generation of the partitions that this run has copied, by stream; None if one has
    diverged. All sources of a run share it.
    """
    continuity: Continuity
    began: int
    """Raft index at which the run began."""
    info: StreamInfo
    """The partition when the run began."""

    @property
    def cluster(self) -> Cluster:
        return Cluster(caller_of(self.client), default_timeout_s(self.client))

    @property
    def name(self) -> str:
        """The stored name, which for a first partition is also that of its topic."""
        return self.catalog.name

    @property
    def partition(self) -> str:
        """The name, and the pattern, by which calls address this partition alone."""
        return public_name(self.name)

    @property
    def is_system(self) -> bool:
        """True for a stream such as `_audit`, on which no group can commit."""
        return self.name.startswith("_")

    async def bounds(self) -> Page:
        """Return the stream's current id and offsets; no later read is older than these."""
        return await self.client.read_page(self.partition, -1, limit=1, consistency="linearizable")

    async def pages(self, after: int, start: int) -> AsyncIterator[list[Record]]:
        """Yield the records after a Raft index and from an offset on, with their Raft indexes."""
        within = None
        size = TransferSize(PAGE["max_bytes"], default_timeout_s(self.client))
        while True:
            with size.measuring():
                page = await self.client.read_log_page(
                    self.partition, after, within=within, limit=PAGE["limit"], max_bytes=size.bytes
                )
            if records := [each for each in page.records if each.offset >= start]:
                yield records
            if not page.more:
                return
            after, within = page.next, page.within
            if within is not None and page.records and not records:
                after, within = page.records[-1].index, None
                async for records in self._rest_of_entry(after, start):
                    yield records

    async def _rest_of_entry(self, index: int, start: int) -> AsyncIterator[list[Record]]:
        """Yield one entry's records from an offset on. That of a restore has a whole stream."""
        page = await self.client.read_log_page(self.partition, 0, index, limit=1, order="desc")
        end = page.records[0].offset + 1 if page.records else 0
        async for records in self._read_by_offset(await self.bounds(), start, end):
            if records:
                yield [
                    replace(each, stream=page.records[0].stream, index=index) for each in records
                ]

    async def record_progress(
        self, stream_id: str | None, offset: int, head_number: int, *commits: Commit | None
    ) -> list[str]:
        """Advance the group to `offset`, add the commits' tokens to its metadata, and return all.

        A token there proves that the cluster descends from the state that its commit was copied
        from: a deletion, restore or rollback that loses those records loses the later note too.
        Conversely, the head's number there reveals a location that has lost commits.

        Raises HistoryError for such a location; UnknownStream if the stream has been recreated.
        """
        attempts_left = _LEASE_ATTEMPTS
        while not self.is_system:
            try:
                # The lease only makes the update atomic; it holds until another run takes it.
                lease = await self.client.lease(self.group, self.partition, ttl_ms=1, on_gap="skip")
                number, noted = Note.of(lease)
                if not 0 < number <= head_number:
                    await asyncio.to_thread(self.catalog.check_head, number, self.group)
                new = (each.token for each in commits if each)
                tokens = [*dict.fromkeys([group_name(self.catalog.location), *new, *noted])]
                offset = max(offset, lease.offset or 0)
                text = " ".join([str(offset), str(max(number, head_number)), *tokens[:_TOKENS_MAX]])
                if (text, stream_id) != (lease.metadata, lease.stream_id):
                    await self.client.commit_offset(
                        *(self.group, self.partition, offset),
                        lease=lease,
                        stream_id=stream_id,
                        metadata=text,
                    )
                await self.client.release_lease(lease)
                return tokens
            except LeaseLost:
                if not (attempts_left := attempts_left - 1):
                    raise
                await asyncio.sleep(random.uniform(0, 0.2))
        return []

    async def compare(
        self, commits: Sequence[Commit], bounds: Page, end: int, *, skips_missing: bool = False
    ) -> Comparison:
        """Compare the stream's records below `end` with the files, up to the first difference.

        Records whose copies have expired are skipped; with `skips_missing`, all without a copy.
        Raises HistoryError for a damaged file; MissingFile, unless `skips_missing`.
        """
        equal_until, start = None, bounds.log_start_offset
        reached, skipped = start, 0
        for first, stop in [*((each.start, each.end) for each in commits), (end, end)]:
            if reached < min(first, end) and not skips_missing:
                raise MissingFile(f"the commit before offset {first} is missing")
            reached = stop
        for commit in commits:
            first = max(start, commit.start)
            copies = _Copies(self.catalog, commit, first, skips_missing=skips_missing)
            async for records in self._read_by_offset(bounds, first, min(end, commit.end)):
                found = await asyncio.to_thread(copies.compare, records)
                equal_until = found.equal_until or equal_until
                if found.differs_at is not None:
                    return Comparison(equal_until, found.differs_at)
                skipped += found.skipped
        return Comparison(equal_until, None, skipped)

    async def _read_by_offset(
        self, bounds: Page, start: int, end: int
    ) -> AsyncIterator[list[Record]]:
        while start < min(end, bounds.high_watermark):
            try:
                page = await self.client.read_page(
                    self.partition, start, until=end, stream_id=bounds.stream_id, **PAGE
                )
            except OffsetTrimmed as trimmed:
                start = trimmed.log_start_offset
                continue
            yield page.records
            start = page.next_offset


class _Copies:
    """The records from offset `start` on in those files of a commit that are still there."""

    def __init__(
        self, catalog: Catalog, commit: Commit, start: int, *, skips_missing: bool
    ) -> None:
        self._gaps = commit.gaps if skips_missing else ()
        self._skips_missing = skips_missing
        self._missing: dict[DataFile, bool] = {}
        """The missing files, and whether each has expired."""
        self._records = chain.from_iterable(_read_present(catalog, commit, start, self._missing))
        self._current: Record | None = None

    def compare(self, records: Sequence[Record]) -> Comparison:
        """Compare the stream's next records. The files may have more, after compaction. Blocks."""
        equal_until, copy = None, self._current or next(self._records, None)
        skipped = 0
        for record in records:
            while copy is not None and copy.offset < record.offset:
                copy = next(self._records, None)
            if copy is not None and content_of(copy) == content_of(record):
                equal_until = record.offset + 1
            elif (copy is not None and copy.offset == record.offset) or not self._may_lack(record):
                return Comparison(equal_until, record.offset)
            else:
                skipped += 1
        self._current = copy
        return Comparison(equal_until, None, skipped)

    def _may_lack(self, record: Record) -> bool:
        files = [f for f in self._missing if f.min_timestamp <= record.timestamp <= f.max_timestamp]
        if files and not (self._skips_missing or any(self._missing[file] for file in files)):
            raise MissingFile(
                f"{files[0].name} is missing: restore it, or if it was deleted for its age, record"
                " that with `cute history expire`"
            )
        return bool(files) or any(start <= record.offset < end for start, end in self._gaps)


def _read_present(
    catalog: Catalog, commit: Commit, start: int, missing: dict[DataFile, bool]
) -> Iterator[list[Record]]:
    with ExitStack() as stack:
        contents = []
        for file in commit.files:
            try:
                contents.append(stack.enter_context(catalog.download(file)))
            except MissingFile:
                missing[file] = catalog.is_expired(commit, file)
        yield from read_records(contents, start)
