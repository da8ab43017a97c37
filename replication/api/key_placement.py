"""Checks of the partitions in which a topic's keys are stored, against the partitioners' hashes.

All read a step at a time, and keep few keys: memory does not depend on the topic's size.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from math import log
from typing import Final, NamedTuple, TypeAlias

from ...common.partitioners import (
    DEFAULT_PARTITIONER,
    HASHES,
    PARTITIONERS,
    Partitioner,
    hash_keys,
)
from ...storage.batches.batch import Batch
from ..errors import OffsetTrimmed, unknown_stream
from ..state.stream import Stream
from .decoder import batch_weight
from .reads import Reads

SAMPLED_PARTITIONS: Final = 16
SAMPLED_RECORDS: Final = 100
"""Number of each sampled partition's newest offsets whose keys are compared with the hashes."""
CERTAIN_ODDS: Final = 1_000_000
"""Odds against chance from which the newest keys show a hash, even if older ones do not fit it."""
LIKELY_ODDS: Final = 20
"""Odds against chance from which keys show a hash that all of them fit."""
HABITUAL_RECORDS: Final = 20
"""Number of records from which even a single key does: a program has placed it."""
TELLING_KEYS: Final = 20
"""Number of keys from which a lack of any fit shows that a program has placed them."""
_STRONG_ODDS: Final = 1000
"""Odds against chance that the first partition needs, and any hash beside the topic's setting."""
_WEIGHED_KEYS: Final = 200
STRAY_BYTES_MAX: Final = 8 << 20
"""Memory for the misplaced tombstones that are compared with their keys' partitions at a time."""
_STRAY_BYTES: Final = 200
"""Memory of one such tombstone, beside its key."""
_READ_BYTES: Final = 256 << 10
_HASH_WEIGHT: Final = 8
"""Factor on a batch's weight for hashing its keys, which is done in Python."""


class _SampledKey(NamedTuple):
    entry: int
    """Raft index of the key's batch."""
    offset: int
    partition: int
    hashes: tuple[int, ...]
    """The key's hash by each of `PARTITIONERS`."""


_Places: TypeAlias = list[tuple[tuple[int, ...], int]]
"""The hashes of each key and the partition of its newest record, from the newest on."""


async def fitting_partitioner(reads: Reads, partitions: Sequence[Stream]) -> Partitioner:
    """Return the partitioner that the newest keys outside the first partition fit best.

    That is the default one, unless another fits more of them.
    """
    keys = await _newest_keys(reads, partitions, _used_after_first(partitions))
    return _fit_of_newest(keys, partitions) or DEFAULT_PARTITIONER


async def evident_partitioners(
    reads: Reads, partitions: Sequence[Stream], setting: Partitioner | None
) -> list[Partitioner]:
    """Return the partitioners that may have placed the keys, also before growth or side by side.

    Without the topic's `setting`, these are all if the keys are too few to tell, and none if they
    show that no hash has. Beside it, the keys may show another: Kafka's clients ignore it.
    """
    count = len(partitions)

    async def weigh(places: _Places, odds: int) -> list[Partitioner]:
        weight = _HASH_WEIGHT * len(PARTITIONERS) * count * len(places)
        return await reads.decoder.run(weight, partial(_fits_beyond_chance, places, count, odds))

    keys = await _newest_keys(reads, partitions, _used_after_first(partitions))
    if setting is not None:
        shown, at = {setting}, PARTITIONERS.index(setting)
        for sample in keys, await _newest_keys(reads, partitions, [0]):
            places = _newest_places(sample)[:_WEIGHED_KEYS]
            for part in places, places[:TELLING_KEYS]:
                if any(hashes[at] % count != partition for hashes, partition in part):
                    shown.update(await weigh(part, _STRONG_ODDS))
        return sorted(shown)
    if newest := _fit_of_newest(keys, partitions):
        return [newest]
    places = _newest_places(keys)[:_WEIGHED_KEYS]
    if found := await weigh(places, LIKELY_ODDS):
        return found
    if len(places) >= TELLING_KEYS and not all(_fits_any(*each, count) for each in places):
        return []
    # The first partition refutes no hash: it may have been the only one, until its newest keys.
    first = _newest_places(await _newest_keys(reads, partitions, [0]))
    for places in first, first[:TELLING_KEYS]:
        if found := await weigh(places, _STRONG_ODDS):
            return found
    return [*PARTITIONERS]


def _used_after_first(partitions: Sequence[Stream]) -> list[int]:
    return [number for number, stream in enumerate(partitions) if number and stream.next_offset]


async def _newest_keys(
    reads: Reads, partitions: Sequence[Stream], numbers: Sequence[int]
) -> list[_SampledKey]:
    newest = sorted(numbers, key=lambda number: -partitions[number].segments.last_index)
    keys: list[_SampledKey] = []
    for number in newest[:SAMPLED_PARTITIONS]:
        stream = partitions[number]
        offsets = range(max(0, stream.next_offset - SAMPLED_RECORDS), stream.next_offset)
        async for batch, start in _batches(reads, stream, offsets):
            sample = partial(_sample_keys, batch, start, number)
            keys += await reads.decoder.run(_HASH_WEIGHT * batch_weight(batch), sample)
    return keys


def _newest_places(keys: Sequence[_SampledKey]) -> _Places:
    distinct: dict[tuple[int, ...], int] = {}
    for key in sorted(keys, reverse=True):
        distinct.setdefault(key.hashes, key.partition)
    return [*distinct.items()]


def _fit_of_newest(keys: Sequence[_SampledKey], partitions: Sequence[Stream]) -> Partitioner | None:
    """Return the partitioner that fits the most keys without exception, from the newest on."""
    distinct, used = _newest_places(keys), _used_after_first(partitions)

    def fitting_keys(partitioner: Partitioner, count: int) -> int:
        at = PARTITIONERS.index(partitioner)
        fitting = takewhile(lambda key: key[0][at] % count == key[1], distinct)
        run = len(list(fitting))
        fits_all = run == len(distinct) and count == len(partitions)
        is_likely = count**run >= LIKELY_ODDS or len(keys) >= HABITUAL_RECORDS
        return run if (fits_all and is_likely) or count**run >= CERTAIN_ODDS else 0

    def score(partitioner: Partitioner) -> int:
        # The last partitions may have been added after the last append.
        counts = len(partitions), max(used, default=0) + 1
        return max(fitting_keys(partitioner, count) for count in counts)

    best = max([DEFAULT_PARTITIONER, *PARTITIONERS], key=score)
    return best if score(best) else None


def _fits_beyond_chance(places: _Places, count_max: int, odds: int) -> list[Partitioner]:
    """Return the partitioners that fit with some number of partitions, at `odds` against chance."""
    least, found = log(odds * len(PARTITIONERS) * (count_max - 1)), set()
    for count in range(2, count_max + 1):
        possible = [each for each in places if each[1] < count]
        for at, partitioner in enumerate(PARTITIONERS):
            hits = sum([hashes[at] % count == partition for hashes, partition in possible])
            if _log_odds(hits, len(possible), 1 / count) > least:
                found.add(partitioner)
    return sorted(found)


def _log_odds(hits: int, tries: int, chance: float) -> float:
    """Return the logarithm of the odds against so many hits, by Chernoff's bound."""
    if hits <= tries * chance:
        return 0.0
    outcomes = (hits, chance), (tries - hits, 1 - chance)
    return sum(seen * log(seen / (tries * share)) for seen, share in outcomes if seen)


def _fits_any(hashes: tuple[int, ...], partition: int, count_max: int) -> bool:
    counts = range(partition + 1, count_max + 1)
    return any(each % count == partition for count in counts for each in hashes)


def _sample_keys(batch: Batch, start: int, partition: int) -> list[_SampledKey]:
    return [
        _SampledKey(batch.index, offset, partition, tuple(each(key) for each in HASHES.values()))
        for offset, (key, _, _, _) in zip(*batch.rows(), strict=True)
        if offset >= start and key  # librdkafka sends an empty key anywhere
    ]


class MisplacedRecord(NamedTuple):
    """A record whose key belongs to another partition."""

    partition: int
    offset: int


class KeyScan:
    """The check that all keys of a topic are in their hash's partition, and how far it has come.

    A cancelled or repeated `find_misplaced` continues where the last one ended.
    """

    def __init__(self, partitioner: Partitioner, count: int) -> None:
        self.partitioner = partitioner
        self.checked_to = [0] * count
        """The offset in each partition below which no key is misplaced."""
        self._lock = asyncio.Lock()

    async def find_misplaced(
        self, reads: Reads, partitions: Sequence[Stream]
    ) -> MisplacedRecord | None:
        """Return the first retained record that is misplaced, if there is one."""
        ends = [stream.next_offset for stream in partitions]
        async with self._lock:
            for number, stream in enumerate(partitions):
                offsets = range(self.checked_to[number], ends[number])
                async for batch, start in _batches(reads, stream, offsets):
                    find = partial(self._first_misplaced, batch, start, number)
                    found = await reads.decoder.run(_HASH_WEIGHT * batch_weight(batch), find)
                    if found is not None:
                        return MisplacedRecord(number, found)
                    self.checked_to[number] = batch.next_offset
        return None

    async def find_split(
        self, reads: Reads, partitions: Sequence[Stream]
    ) -> MisplacedRecord | None:
        """Return a misplaced value, or a misplaced tombstone that hides a value, if there is one.

        This reads from where `find_misplaced` has stopped, and remembers no progress.
        """
        strays: dict[bytes, _Stray] = {}
        size = 0
        for number, stream in enumerate(partitions):
            offsets = range(self.checked_to[number], stream.next_offset)
            async for batch, start in _batches(reads, stream, offsets):
                find = partial(self._misplaced_rows, batch, start, number)
                weight = _HASH_WEIGHT * batch_weight(batch)
                for offset, key, own, has_value in await reads.decoder.run(weight, find):
                    if has_value:
                        return MisplacedRecord(number, offset)
                    stray = _Stray(batch.index, own, MisplacedRecord(number, offset))
                    strays[key] = max(stray, strays.get(key, stray))
                    size += len(key) + _STRAY_BYTES
                if size > STRAY_BYTES_MAX:
                    if hiding := await _find_hiding(reads, partitions, strays):
                        return hiding
                    strays, size = {}, 0
        return await _find_hiding(reads, partitions, strays)

    def _first_misplaced(self, batch: Batch, start: int, partition: int) -> int | None:
        return next((row[0] for row in self._misplaced_rows(batch, start, partition)), None)

    def _misplaced_rows(
        self, batch: Batch, start: int, partition: int
    ) -> list[tuple[int, bytes, int, bool]]:
        """Return each misplaced record's offset, key and partition, and whether it has a value."""
        offsets, rows = batch.rows()
        hashes, count = hash_keys([row[0] for row in rows], self.partitioner), len(self.checked_to)
        return [
            (offset, key, key_hash % count, value is not None)
            for offset, (key, value, _, _), key_hash in zip(offsets, rows, hashes, strict=True)
            if key_hash % count != partition and key is not None and offset >= start
        ]


class _Stray(NamedTuple):
    """A key's last tombstone outside its partition."""

    entry: int
    """Raft index of its batch."""
    key_partition: int
    record: MisplacedRecord


async def _find_hiding(
    reads: Reads, partitions: Sequence[Stream], strays: Mapping[bytes, _Stray]
) -> MisplacedRecord | None:
    """Return a tombstone whose key's last record in its own partition is an earlier value."""
    for number in sorted({stray.key_partition for stray in strays.values()}):
        stream, is_hidden = partitions[number], dict[bytes, bool]()
        async for batch, start in _batches(reads, stream, range(stream.next_offset)):
            find = partial(_hidden_keys, batch, start, strays)
            is_hidden |= await reads.decoder.run(_HASH_WEIGHT * batch_weight(batch), find)
        for key in filter(is_hidden.__getitem__, is_hidden):
            if strays[key].key_partition == number:
                return strays[key].record
    return None


def _hidden_keys(batch: Batch, start: int, strays: Mapping[bytes, _Stray]) -> dict[bytes, bool]:
    """Return for the batch's keys in `strays` whether their last record is an earlier value.

    Within one Raft entry, the tombstone counts as the later record.
    """
    return {
        key: value is not None and batch.index <= strays[key].entry
        for offset, (key, value, _, _) in zip(*batch.rows(), strict=True)
        if key is not None and key in strays and offset >= start
    }


async def _batches(
    reads: Reads, stream: Stream, offsets: range
) -> AsyncIterator[tuple[Batch, int]]:
    """Yield the retained batches of `offsets`, each with the first of its offsets that counts."""
    at = offsets.start
    while (at := max(at, stream.log_start_offset)) < offsets.stop:
        with suppress(OffsetTrimmed):
            batches = await reads.batches(stream, at, _READ_BYTES)
            if not batches:
                raise unknown_stream(stream.name)
            for batch in batches:
                if at < offsets.stop:
                    yield batch, at
                    at = batch.next_offset
