"""Digests of a stream: SHA-256 over ranges of its records, and their later check.

`docs/reference/digests.md` specifies the bytes. Auditors keep digests for years, so those of format
1 must never change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import pairwise
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, Final, Literal, TypeAlias

import msgspec

from ..common.headers import HeadersView
from ..common.partitions import is_partition, is_partition_of, public_name, stored_name
from .errors import InvalidRequest, OffsetTrimmed, UnknownStream

if TYPE_CHECKING:
    from .async_client import AsyncClient
    from .models.descriptions import StreamInfo
    from .record import Record

RANGES_MAX: Final = 256
"""Maximum number of ranges in a partition's digest."""

Offset: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
State: TypeAlias = Literal["unchanged", "changed", "missing", "removed", "unchecked"]
Progress: TypeAlias = Callable[[int, int], None]
"""A function that gets the number of records and of bytes that were just hashed."""

_UNREADABLE: Final = "cute-unreadable"
"""The header of a placeholder for a Kafka record that cannot be decoded."""
_pack = msgspec.msgpack.Encoder().encode


class RangeDigest(msgspec.Struct, frozen=True):
    """The digest of the records at the offsets [start, end)."""

    start: Offset
    end: Offset
    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    last_append_time: Annotated[int, msgspec.Meta(ge=0, lt=2**47)] | None
    """Append time of the last record, by which a reader can judge a later removal."""


class StreamDigest(msgspec.Struct, frozen=True):
    """The content of a digest file."""

    format: Literal[1]
    stream: str
    immutable: bool
    partitions: Annotated[dict[str, list[RangeDigest]], msgspec.Meta(min_length=1)]

    def __post_init__(self) -> None:
        for name, ranges in self.partitions.items():
            if name != self.stream and not is_partition_of(name, self.stream):
                raise ValueError(f"{name!r:.100} is not a partition of {self.stream!r:.100}")
            if any(each.start >= each.end for each in ranges):
                raise ValueError(f"a range of {name} is empty")
            if any(one.end != other.start for one, other in pairwise(ranges)):
                raise ValueError(f"the ranges of {name} are not consecutive")


class Finding(msgspec.Struct):
    """The result for consecutive ranges of a partition: the offsets [start, end)."""

    partition: str
    start: int
    end: int
    state: State
    """`missing`: the partition ends too early, or is gone. `removed`: before its log start offset.
    `unchecked`: retained, but the start of their range was removed.

    The offsets are empty if a partition without ranges is gone."""
    last_append_time: int | None


@dataclass(slots=True)
class Coverage:
    """The records that a check has read, and those that its digest leaves out."""

    records: int = 0
    placeholders: int = 0
    """Count of the `records` that stand for unreadable Kafka records."""
    other_partitions: list[str] = field(default_factory=list)
    """Partitions of the stream that are not in the digest."""
    earlier_offsets: dict[str, range] = field(default_factory=dict)
    """Retained offsets before the digest's first range, by partition."""

    def count(self, records: Sequence[Record]) -> None:
        self.records += len(records)
        self.placeholders += sum(
            _UNREADABLE in (each.headers or ()) for each in records if each.value is None
        )


async def create_digest(
    log: AsyncClient, stream: str, progress: Progress | None = None
) -> StreamDigest:
    """Return the digest of all retained records that were acknowledged before this call.

    Raises InvalidRequest for a compacted stream, and what reads raise.
    """
    first = await _describe(log, stream)
    partitions = {}
    names = [stream] if is_partition(stream) else first.partitions or [stream]
    for name in map(stored_name, names):
        info = await _describe(log, public_name(name))
        start = info.log_start_offset
        while name not in partitions:
            hashed = _hash_ranges(log, info, split_offsets(start, info.high_watermark), progress)
            try:
                partitions[name] = [each async for each in hashed]
            except OffsetTrimmed as trimmed:  # all that was hashed so far is gone too
                start = trimmed.log_start_offset
    return StreamDigest(1, stored_name(stream), bool(first.config.get("immutable")), partitions)


async def check_digest(
    log: AsyncClient,
    digest: StreamDigest,
    progress: Progress | None = None,
    coverage: Coverage | None = None,
) -> list[Finding]:
    """Compare a stream with its digest; return findings for all digested offsets, in order.

    `coverage` is filled for `warnings_of`. Raises InvalidRequest for a compacted stream, and what
    reads raise.
    """
    findings: list[Finding] = []
    coverage = coverage or Coverage()
    for name in digest.partitions:
        async for found in _check_partition(log, digest, name, progress, coverage):
            last = findings[-1] if findings else None
            if last and (last.partition, last.state) == (name, found.state):
                last.end, last.last_append_time = found.end, found.last_append_time
            else:
                findings.append(found)
    return findings


def failure_of(digest: StreamDigest, findings: Sequence[Finding], *, is_strict: bool) -> str | None:
    """Return the reason why a check has failed; None if it has passed."""
    for each in sorted(findings, key=lambda each: each.start == each.end):  # lost records first
        where = f"offsets {each.start} to {each.end - 1} of {each.partition}"
        if each.state == "changed":
            return f"{where} differ from the digest"
        if each.state == "missing" and each.start == each.end:
            return f"{each.partition} does not exist"
        if each.state == "missing":
            return f"{where} are missing, in whole or in part"
        if each.state == "removed" and digest.immutable:
            return f"{where} were removed, although the stream was immutable"
        if each.state == "removed" and is_strict:
            return f"{where} were removed"
    if findings and not any(each.state == "unchanged" for each in findings):
        return "nothing could be checked: records were removed from every range"
    return None


def warnings_of(findings: Sequence[Finding], coverage: Coverage) -> Iterator[str]:
    """Yield each reason why a check has compared nothing, or only a part; newer records aside."""
    sizes = Counter[State]()
    for each in findings:
        sizes[each.state] += each.end - each.start
    total, compared = sizes.total(), sizes.pop("unchanged", 0) + sizes.pop("changed", 0)
    skipped = ", ".join(f"{size:,} {state}" for state, size in sizes.items() if size)
    if not (compared and coverage.records) and not any(f.state == "changed" for f in findings):
        yield f"nothing was compared: {skipped or 'the digest covers no records'}"
    elif skipped:
        yield f"only {compared:,} of the digest's {total:,} offsets were compared: {skipped}"
    if coverage.placeholders:
        yield (
            "unreadable Kafka records were compared without their content:"
            f" {coverage.placeholders:,} with the header {_UNREADABLE}"
        )
    for name, offsets in coverage.earlier_offsets.items():
        where = f"offsets {offsets.start} to {offsets.stop - 1} of {name}"
        yield f"{where} were not compared: the digest begins after them"
    if coverage.other_partitions:
        names = ", ".join(coverage.other_partitions)
        yield f"partitions that the digest lacks were not compared: {names}"


def split_offsets(start: int, end: int) -> list[range]:
    """Divide [start, end) into at most `RANGES_MAX` ranges, at the multiples of a power of two."""
    if start >= end:
        return []
    size = 1
    while (end - 1) // size - start // size >= RANGES_MAX:
        size *= 2
    bounds = [start, *range(start - start % size + size, end, size), end]
    return [range(*pair) for pair in pairwise(bounds)]


def encode_records(records: Sequence[Record]) -> memoryview:
    """Return the bytes that are hashed: one msgpack array for each record."""
    rows = [
        (
            record.offset,
            record.append_time,
            record.timestamp,
            record.key,
            record.value,
            # The same as `header_list`, which would take longer than all the rest.
            (headers.pairs if type(headers) is HeadersView else [*headers.items()])
            if (headers := record.headers)
            else (),
        )
        for record in records
    ]
    list_header_size = 1 if len(rows) < 16 else 3 if len(rows) < 2**16 else 5
    return memoryview(_pack(rows))[list_header_size:]


async def _describe(log: AsyncClient, name: str) -> StreamInfo:
    """Return a stream's current state; later reads on any node are at least as fresh."""
    await log.read_page(public_name(name), limit=1, until=0, consistency="linearizable")
    info = await log.stream(name)
    if "compact" in str(info.config.get("cleanup.policy")):
        raise InvalidRequest(
            f"stream {name} is compacted, so it cannot have a digest:"
            " compaction removes records anywhere, and changes append times"
        )
    return info


async def _check_partition(
    log: AsyncClient, digest: StreamDigest, name: str, progress: Progress | None, coverage: Coverage
) -> AsyncGenerator[Finding]:
    left = deque(digest.partitions[name])
    try:
        info = await _describe(log, public_name(name))
        is_of_topic = name == digest.stream and info.name != name
        partitions = (await log.stream(name)).partitions if is_of_topic else ()
    except UnknownStream:
        yield _missing(name, left)
        return
    log_start = info.log_start_offset
    coverage.other_partitions += [
        it for it in partitions if stored_name(it) not in digest.partitions
    ]
    if left and (earlier := range(log_start, min(left[0].start, info.high_watermark))):
        coverage.earlier_offsets[name] = earlier
    while left and left[0].end <= info.high_watermark:
        if left[0].start < log_start:
            cut = left.popleft()
            yield Finding(name, cut.start, min(cut.end, log_start), "removed", cut.last_append_time)
            if log_start < cut.end:
                yield Finding(name, log_start, cut.end, "unchecked", cut.last_append_time)
            continue
        present = [range(each.start, each.end) for each in left if each.end <= info.high_watermark]
        try:
            async for found in _hash_ranges(log, info, present, progress, coverage):
                kept = left.popleft()
                state: State = "unchanged" if found.sha256 == kept.sha256 else "changed"
                yield Finding(name, kept.start, kept.end, state, kept.last_append_time)
        except OffsetTrimmed as trimmed:
            log_start = trimmed.log_start_offset
    if left:
        yield _missing(name, left)


def _missing(name: str, ranges: Sequence[RangeDigest]) -> Finding:
    if not ranges:
        return Finding(name, 0, 0, "missing", None)
    return Finding(name, ranges[0].start, ranges[-1].end, "missing", ranges[-1].last_append_time)


async def _hash_ranges(
    log: AsyncClient,
    info: StreamInfo,
    ranges: Sequence[range],
    progress: Progress | None,
    coverage: Coverage | None = None,
) -> AsyncGenerator[RangeDigest]:
    """Yield the digest of each of the consecutive `ranges`. Raises OffsetTrimmed, UnknownStream."""
    if not ranges:
        return
    left, hasher, last_time = deque(ranges), sha256(), None
    pages = log.read_pages(
        public_name(info.name), ranges[0].start, ranges[-1].stop, append_time=True
    )
    async with aclosing(pages):
        async for page in pages:
            if page.stream_id != info.id:
                break
            if coverage is not None:
                coverage.count(page.records)
            first = 0
            while left:
                stop = bisect_left(page.records, left[0].stop, key=attrgetter("offset"))
                if stop > first:
                    hasher.update(data := encode_records(page.records[first:stop]))
                    if progress is not None:
                        progress(stop - first, len(data))
                    first, last_time = stop, page.records[stop - 1].append_time
                if page.next_offset < left[0].stop:
                    break
                done = left.popleft()
                yield RangeDigest(done.start, done.stop, hasher.hexdigest(), last_time)
                hasher, last_time = sha256(), None
    if left:
        raise UnknownStream(f"stream {info.name} was replaced while it was read")
