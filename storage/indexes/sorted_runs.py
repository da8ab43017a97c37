"""An external sort of index entries, so that a build writes each page of its tree once.

Compaction sorts its keys with it too.

    RUN-PART    a file with one part of a sorted run: block, block, …
    block       size u32 │ XXH3-64 u64 │ msgpack array of entries

The merge deletes each file once it has read it, so the runs shrink as the tree grows. No file stays
open between calls, and none is synced: runs are useless to the next process.
"""

from __future__ import annotations

import errno
import heapq
import os
import shutil
import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Final, TypeAlias

import msgspec
from xxhash import xxh3_64_intdigest

from ..filesystem import make_folders
from .value_tree import BadIndex, NoRoom

ENTRY_OVERHEAD_BYTES: Final = 48
"""Memory of an entry in a list, beyond its length."""
BLOCK_BYTES: Final = 32 << 10
"""Maximum memory of a decoded block. The merge holds up to two blocks of each run."""
RUNS_MAX: Final = 256
"""Maximum number of runs in one merge, which then holds 16 MiB of blocks."""
_HEADER: Final = struct.Struct("<IQ")

Part: TypeAlias = tuple[list[bytes], bool]
"""Consecutive entries of a sorted sequence, and whether they are its last."""


class SortedRuns:
    """Sorted runs of entries in a temporary folder, which can be merged once. Not thread-safe."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._runs: list[list[int]] = []
        """The sizes of each complete run's files."""
        self._current_run: list[int] = []

    @property
    def is_full(self) -> bool:
        """True if the runs must be merged before another one is begun."""
        return len(self._runs) >= RUNS_MAX

    @property
    def merge_bytes(self) -> int:
        """Memory of the blocks that a merge holds."""
        return 2 * BLOCK_BYTES * len(self._runs)

    def add(self, entries: list[bytes], is_last: bool) -> None:
        """Write the next part of the current run; `is_last` completes the run.

        Raises NoRoom, OSError; the call can then be repeated.
        """
        path = self._path(len(self._runs), len(self._current_run))
        data = b"".join(map(_encode_block, _split_into_blocks(entries)))
        try:
            make_folders(self._folder)
            with open(path, "wb", opener=partial(os.open, mode=0o640)) as file:
                file.write(data)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoRoom(str(error)) from error
            raise
        self._current_run.append(len(data))
        if is_last:
            self._runs.append(self._current_run)
            self._current_run = []

    def merge(self, last_run: Iterable[Part], part_entries: int) -> Iterator[Part]:
        """Yield the entries of all runs in order, at most `part_entries` at a time.

        `last_run` is one more run, which is in memory. Raises BadIndex if a file is unreadable.
        """
        runs = [self._read_run(run) for run in range(len(self._runs))]
        runs.append(chain.from_iterable(_split_into_blocks(entries) for entries, _ in last_run))
        # Ordering whole blocks leaves the work for each entry to `list.sort`, which is in C.
        pool: list[bytes] = []
        sorted_count = 0
        for block in heapq.merge(*runs, key=itemgetter(0)):
            if len(pool) - sorted_count >= part_entries:
                pool.sort()
                # No later block has an entry below this block's first.
                while bisect_left(pool, block[0]) >= part_entries:
                    yield pool[:part_entries], False
                    del pool[:part_entries]
                sorted_count = len(pool)
            pool += block
        self.remove()
        pool.sort()
        while len(pool) > part_entries:
            yield pool[:part_entries], False
            del pool[:part_entries]
        yield pool, True

    def remove(self) -> None:
        """Delete the folder, if it exists."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def _path(self, run: int, part: int) -> str:
        return f"{self._folder}/{run}-{part}"

    def _read_run(self, run: int) -> Iterator[list[bytes]]:
        for part, size in enumerate(self._runs[run]):
            path = self._path(run, part)
            position = 0
            try:
                while position < size:
                    block, position = _read_block(path, position)
                    yield block
                os.unlink(path)
            except (OSError, struct.error) as error:
                raise BadIndex(f"cannot read the sorted run {path}: {error}") from error


def split_entries(runs: Sequence[list[bytes]], part_entries: int) -> Iterator[Part]:
    """Yield the runs' entries in order, in parts of about `part_entries`, with an is-last flag.

    The entries are never sorted as a whole: that would hold the GIL for too long.
    """
    count = sum(map(len, runs))
    step = max(1, part_entries // 256)
    # Each run's sample starts elsewhere: else short runs would give only their small entries.
    sample = sorted(
        entry for number, run in enumerate(runs) for entry in run[number * 29 % step :: step]
    )
    cuts = range(1, -(-count // part_entries) if sample else 1)
    bounds = [sample[cut * len(sample) // (len(cuts) + 1)] for cut in cuts]
    starts = [0] * len(runs)
    for bound in bounds:
        part: list[bytes] = []
        for number, run in enumerate(runs):
            end = bisect_left(run, bound, starts[number])
            part += run[starts[number] : end]
            starts[number] = end
        part.sort()
        yield part, False
    rest = [entry for start, run in zip(starts, runs, strict=True) for entry in run[start:]]
    rest.sort()
    yield rest, True


def _split_into_blocks(entries: list[bytes]) -> Iterator[list[bytes]]:
    longest = max(map(len, entries), default=0)
    count = BLOCK_BYTES // (longest + ENTRY_OVERHEAD_BYTES)
    for start in range(0, len(entries), count):
        yield entries[start : start + count]


def _encode_block(entries: list[bytes]) -> bytes:
    body = msgspec.msgpack.encode(entries)
    return _HEADER.pack(len(body), xxh3_64_intdigest(body)) + body


def _read_block(path: str, position: int) -> tuple[list[bytes], int]:
    """Return the entries of the block at `position`, and the position of the next block."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        data = os.pread(descriptor, BLOCK_BYTES, position)  # a block is smaller when encoded
    finally:
        os.close(descriptor)
    size, checksum = _HEADER.unpack_from(data)
    end = _HEADER.size + size
    body = data[_HEADER.size : end]
    if xxh3_64_intdigest(body) != checksum:
        raise BadIndex(f"checksum mismatch in the sorted run {path} at byte {position}")
    return msgspec.msgpack.decode(body), position + end
