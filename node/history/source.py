"""One partition in the cluster, and its comparison with the files at a location."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import msgspec
import xxhash

from cute_logger.client import AsyncClient, LeaseLost, OffsetTrimmed, Page, Record

from .catalog import Catalog, Commit, LastRecord, MissingFile
from .parquet import read_published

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
    difference: str | None


@dataclass(frozen=True)
class Source:
    client: AsyncClient
    catalog: Catalog
    group: str
    generations: dict[str, int | None]
    """The newest generation of the partitions that this run has copied, by stream; None if one has
    diverged. All sources of a run share it.
    """

    @property
    def name(self) -> str:
        return self.catalog.name

    @property
    def pattern(self) -> str:
        """The pattern that selects this partition alone."""
        return f"{self.catalog.stream}@{self.catalog.partition}"

    @property
    def is_system(self) -> bool:
        """True for a stream such as `_audit`, on which no group can commit."""
        return self.name.startswith("_")

    async def bounds(self) -> Page:
        """Return the stream's current id and offsets; no later read is older than these."""
        return await self.client.read_page(self.name, -1, limit=1, consistency="linearizable")

    async def pages(self, after: int, start: int) -> AsyncIterator[list[Record]]:
        """Yield the records after a Raft index and from an offset on, with their Raft indexes."""
        within = None
        while True:
            page = await self.client.read_log_page(self.pattern, after, within=within, **PAGE)
            if records := [each for each in page.records if each.offset >= start]:
                yield records
            if not page.more:
                return
            after, within = page.next, page.within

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
                lease = await self.client.lease(self.group, self.name, ttl_ms=1)
                is_ours = lease.metadata.startswith(f"{lease.offset} ")  # else the group was moved
                _, word, *noted = (lease.metadata if is_ours else "0 0").split()
                if not 0 < (number := int(word)) <= head_number:
                    await asyncio.to_thread(self.catalog.check_head, number, self.group)
                tokens = [*dict.fromkeys([*(each.token for each in commits if each), *noted])]
                offset = max(offset, lease.offset or 0)
                text = " ".join([str(offset), str(max(number, head_number)), *tokens[:_TOKENS_MAX]])
                if (text, stream_id) != (lease.metadata, lease.stream_id):
                    await self.client.commit_offset(
                        *(self.group, self.name, offset),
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

        Raises HistoryError for a damaged file; MissingFile, unless `skips_missing`.
        """
        equal_until, start = None, bounds.log_start_offset
        if (first := commits[0].start if commits else end) > start and not skips_missing:
            raise MissingFile(f"the commit before offset {first} is missing")
        for commit in commits:
            first = max(start, commit.start)
            copies = _copied_records(self.catalog, commit, first)
            try:
                async for records in self._read_by_offset(bounds, first, min(end, commit.end)):
                    count = await asyncio.to_thread(_count_leading_matches, records, copies)
                    equal_until = records[count - 1].offset + 1 if count else equal_until
                    if count < len(records):
                        difference = f"the record at offset {records[count].offset} differs"
                        return Comparison(equal_until, f"{difference} from its copy")
            except MissingFile:
                if not skips_missing:
                    raise
        return Comparison(equal_until, None)

    async def _read_by_offset(
        self, bounds: Page, start: int, end: int
    ) -> AsyncIterator[list[Record]]:
        while start < min(end, bounds.high_watermark):
            try:
                page = await self.client.read_page(
                    self.name, start, until=end, stream_id=bounds.stream_id, **PAGE
                )
            except OffsetTrimmed as trimmed:
                start = trimmed.log_start_offset
                continue
            yield page.records
            start = page.next_offset


def _copied_records(catalog: Catalog, commit: Commit, start: int) -> Iterator[Record]:
    return chain.from_iterable(read_published(catalog, commit.files, start))


def _count_leading_matches(records: Sequence[Record], copies: Iterator[Record]) -> int:
    """Return how many leading records are among `copies`, which may have more: compaction."""
    for count, record in enumerate(records):
        copy = next(copies, None)
        while copy is not None and copy.offset < record.offset:
            copy = next(copies, None)
        if copy is None or content_of(copy) != content_of(record):
            return count
    return len(records)
