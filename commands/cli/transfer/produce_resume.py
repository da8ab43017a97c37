"""The point at which a run of `cute produce` has stopped, and how `--resume` continues there."""

from __future__ import annotations

import re
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import TYPE_CHECKING, Annotated, Any

import click
import msgspec

from ....client.errors import IdempotencyConflict
from ....client.internal import resend_batch
from ....client.producer.producer_pool import PRODUCER_LOST
from ....client.producer.stored_prefix import StoredPrefix, UnsettledBatches
from ....client.record import Record
from ....common.units import count_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from ....client import AsyncClient
    from ...admin.keys import Records

_Count = Annotated[int, msgspec.Meta(ge=0)]
_SHORT_POINT = re.compile("([0-9]+)(?:-([0-9a-f]{8}))?")


def extend_checksum(checksum: int, records: Records) -> int:
    """Add the records' keys and values to a CRC. Their times and headers may vary between runs."""
    lines: list[Any] = [_line_of(each) if isinstance(each, Record) else each for each in records]
    return zlib.crc32(b"\n".join([*lines, b""]), checksum)


def _line_of(record: Record) -> bytes:
    value = record.value or b""
    return value if record.key is None else b"%b\0%b" % (record.key, value)


class PartitionPoint(msgspec.Struct, array_like=True, frozen=True):
    """The progress of the input's records that belong to one partition."""

    count: _Count = 0
    """Number of leading records that are stored."""
    unsettled: UnsettledBatches | None = None
    """The batches after those, which may be stored."""
    checksum: int = 0
    """The checksum of the `ResumePoint`, extended by the stored records."""


class ResumePoint(msgspec.Struct, array_like=True, frozen=True):
    """The records of an input that are stored."""

    count: _Count = 0
    """Number of leading records that are stored."""
    partitions: tuple[PartitionPoint, ...] = ()
    """The progress of the later records, with an item for each partition that the stream had.
    Empty if none of them is stored.
    """
    checksum: int | None = None
    """The checksum of the stream's name and the leading records; None if the user counted them."""

    @property
    def stored_count(self) -> int:
        return self.count + sum(each.count for each in self.partitions)

    @property
    def unsettled_count(self) -> int:
        return sum(sum(each.unsettled.counts) for each in self.partitions if each.unsettled)

    @property
    def text(self) -> str:
        """The argument of `--resume`: the count and the checksum, if they say everything."""
        if not self.partitions:
            return str(self.count) if self.checksum is None else f"{self.count}-{self.checksum:08x}"
        packed = zlib.compress(msgspec.msgpack.encode(self))  # its checksum reveals a bad copy
        return urlsafe_b64encode(packed).decode().rstrip("=")

    def advice(self, unit: str) -> str:
        """Return what is stored and how to go on. `unit` is the input's word for a record."""
        which = "from the start of the input"
        if len(self.partitions) > 1:
            which = "in total, from the start of each partition's share"
        others = "no others"
        if self.unsettled_count:
            others = f"perhaps some of the next {self.unsettled_count}"
        return (
            f"stored {count_text(self.stored_count, unit)} {which}, and {others}."
            " To store the rest without duplicates, run the same command on the same input with"
            f" --resume {self.text}"
        )

    def without_unsettled(self) -> ResumePoint:
        """Return the point from which the records with an unknown outcome count as missing."""
        settled = (PartitionPoint(one.count, None, one.checksum) for one in self.partitions)
        return ResumePoint(self.count, tuple(settled), self.checksum)


def parse_resume_point(text: str) -> ResumePoint:
    """Return the point whose `text` this is. Raises ValueError."""
    if found := _SHORT_POINT.fullmatch(text):
        return ResumePoint(int(found[1]), checksum=int(found[2], 16) if found[2] else None)
    try:
        packed = zlib.decompress(urlsafe_b64decode(f"{text}=="))
        return msgspec.msgpack.decode(packed, type=ResumePoint)
    except (ValueError, zlib.error) as error:
        raise ValueError(
            f"expected a number, or the point that `cute produce` has printed, got {text!r}"
        ) from error


class ResumedPartition:
    """A partition's share of an input, of which an earlier run has sent the beginning."""

    def __init__(self, name: str, point: PartitionPoint, checksum: int) -> None:
        """`checksum` is that of the records before the shares."""
        self.point = point
        """The stored records, including the batches that this run has settled."""
        self._name = name
        self._skip_count = point.count
        self._checksum = checksum
        self._held: Records = []
        """The beginning of the first unsettled batch."""

    @property
    def is_checked(self) -> bool:
        """True once the input has matched all stored records."""
        return not self._skip_count

    @property
    def is_caught_up(self) -> bool:
        """True once all records that the earlier run has sent are accounted for."""
        return self.is_checked and self.point.unsettled is None

    def skip_stored(self, records: Records) -> Records:
        """Return the records after the stored ones. Raises WrongResumePoint if those differ."""
        if not self._skip_count:
            return records
        skipped = records[: self._skip_count]
        self._checksum = extend_checksum(self._checksum, skipped)
        if len(skipped) == self._skip_count and self._checksum != self.point.checksum:
            raise WrongResumePoint(
                f"--resume: the records for {self._name} differ from those that the earlier run has"
                " stored. Use that run's stream, input and options. If you have changed the key of"
                " a refused record, move it to the end of the input"
            )
        self._skip_count -= len(skipped)
        return records[len(skipped) :]

    async def catch_up(
        self,
        client: AsyncClient,
        records: Records,
        compression: str | None,
        on_stored: Callable[[str, range], None],
    ) -> Records:
        """Resend the unsettled records among those of `skip_stored`; return those never sent.

        `on_stored` gets the partition and the offsets of each batch that is settled.
        """
        self._held += records
        while (unsettled := self.point.unsettled) is not None:
            count = unsettled.counts[0]
            if len(self._held) < count:
                return []
            try:
                receipt = await resend_batch(
                    client, self._name, self._held[:count], unsettled, compression
                )
            except IdempotencyConflict as conflict:
                raise WrongResumePoint(
                    f"--resume: the earlier run has sent other records to {self._name}. Use that"
                    " run's input and options"
                ) from conflict
            except PRODUCER_LOST as refusal:
                raise RunForgotten(str(refusal)) from refusal
            on_stored(self._name, range(receipt.first_offset, receipt.last_offset + 1))
            self.point = PartitionPoint(
                self.point.count + count,
                unsettled.without_first(),
                extend_checksum(self.point.checksum, self._held[:count]),
            )
            del self._held[:count]
        unsent, self._held = self._held, []
        return unsent


class SentPartition:
    """The records of a partition's share that this run has given to a producer."""

    def __init__(self, start: PartitionPoint, prefix: StoredPrefix) -> None:
        """`start` has the records before them, and `prefix` is the producer's."""
        self.prefix = prefix
        self._start = start
        self._checksum = start.checksum
        self._summed_count = 0
        self._unsummed: Records = []

    def add(self, records: Records) -> None:
        """Keep the records until they are stored, and so belong to the checksum."""
        self._sum_stored()
        if self.prefix.is_tracked:
            self._unsummed += records

    def point(self) -> PartitionPoint:
        self._sum_stored()
        count = self._start.count + self.prefix.count
        return PartitionPoint(count, self.prefix.unsettled, self._checksum)

    def unstored(self) -> Records:
        """Return the records after the stored ones."""
        self._sum_stored()
        return self._unsummed

    def _sum_stored(self) -> None:
        if count := self.prefix.count - self._summed_count:
            self._checksum = extend_checksum(self._checksum, self._unsummed[:count])
            self._summed_count += count
            del self._unsummed[:count]


class WrongResumePoint(click.ClickException):
    """The argument of `--resume` does not fit the input or the stream."""


class RunForgotten(Exception):
    """The cluster no longer knows the producer of an earlier run's unsettled batches."""

    def error_at(self, point: ResumePoint) -> click.ClickException:
        """Return the error of a run that has stopped at `point`."""
        return click.ClickException(
            "--resume: the cluster can no longer tell whether it has stored the"
            f" {count_text(point.unsettled_count, 'record')} with an unknown outcome ({self}). To"
            " send them with the rest, even if that repeats some, use --resume"
            f" {point.without_unsettled().text}"
        )
