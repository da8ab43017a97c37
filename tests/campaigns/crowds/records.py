"""The records that readers must get, and a check that finds them in any protocol's bytes."""

from __future__ import annotations

import random
from typing import NamedTuple

from cute_logger import AsyncClient, Record

VALUE_BYTES = 100_000
BATCH_RECORDS = 40
INDEX = "key"
_MARK = b"~value~"
_HEAD_BYTES = len(_MARK) + 8
_FILLER = random.Random(0).randbytes(VALUE_BYTES).hex().encode()[: VALUE_BYTES - _HEAD_BYTES]


class WrongResult(AssertionError):
    """A client has received something that no overload excuses."""


class Source(NamedTuple):
    """A stream of batches of 4 MB."""

    name: str
    number: int
    """The number by which a backup asks for it."""
    count: int


def value_of(number: int, offset: int) -> bytes:
    return b"%b%04d%04d%b" % (_MARK, number, offset, _FILLER)


async def create_source(log: AsyncClient, name: str, batches: int) -> Source:
    await log.create_stream(name)
    await log.create_index(name, INDEX, "key")
    number = int((await log.stream(name)).id.rpartition("-")[2])
    count = batches * BATCH_RECORDS
    for first in range(0, count, BATCH_RECORDS):
        offsets = range(first, first + BATCH_RECORDS)
        await log.produce(name, [Record(value_of(number, n), key=f"key-{n:04}") for n in offsets])
    return Source(name, number, count)


class Tally:
    """The records of a source that one reader has received intact.

    No protocol changes the bytes of these values, so the check needs no decoder.
    """

    def __init__(self, source: Source) -> None:
        self.offsets: list[int] = []
        """The offsets in the order of arrival, with any repetitions."""
        self.next_offset = 0
        """The lowest offset that is missing."""
        self.received_bytes = 0
        self._source = source
        self._seen: set[int] = set()
        self._rest = bytearray()

    @property
    def is_complete(self) -> bool:
        return self.next_offset == self._source.count

    def feed(self, piece: bytes) -> None:
        """Take the next bytes of a response. Raises WrongResult."""
        self.received_bytes += len(piece)
        rest = self._rest
        rest += piece
        while (start := rest.find(_MARK)) >= 0 and len(rest) >= start + VALUE_BYTES:
            head = rest[start + len(_MARK) : start + _HEAD_BYTES]
            is_intact = head.isdigit() and rest.startswith(_FILLER, start + _HEAD_BYTES)
            if not is_intact or int(head[:4]) != self._source.number:
                raise WrongResult(f"a record of {self._source.name} is damaged or foreign")
            self._add(int(head[4:]))
            del rest[: start + VALUE_BYTES]
        if start < 0:
            del rest[: -len(_MARK)]

    def drop_partial_record(self) -> None:
        self._rest.clear()

    def _add(self, offset: int) -> None:
        self.offsets.append(offset)
        self._seen.add(offset)
        while self.next_offset in self._seen:
            self.next_offset += 1
