"""Recovery of the write-ahead log at startup: read the segments, and truncate a torn end.

- The newest segment may end in a torn write: what a crash left of the last flush. That is
  truncated. Damage raises `Damaged`, and nothing is truncated. `replay.py` tells one from the
  other.
- A log that ends before its end mark raises `LogTooShort`, and nothing is truncated either.
- Reading begins in the newest segment whose predecessors hold only entries that the checkpoint
  covers; older files are not touched until their entries are read.
"""

from __future__ import annotations

import logging
from contextlib import closing
from itertools import pairwise

from ..errors import LogTooShort
from ..filesystem import FileSystem, rewrite_file
from .end_mark import LogEnd
from .entry_cache import EntryCache
from .frame import Entry, FrameKind
from .image import Image
from .locations import Locations
from .replay import Replay, WalSegment, open_segment
from .segment import WalWriter, drop_segments, list_segments, remove_temporary_files

_logger = logging.getLogger(__name__)


class Recovery:
    """One pass over a folder of segments, oldest frame first."""

    def __init__(
        self,
        files: FileSystem,
        folder: str,
        locations: Locations,
        cache: EntryCache,
        cache_bytes_max: int,
        known_end: LogEnd | None,
    ) -> None:
        self._files = files
        self._folder = folder
        self._locations = locations
        self._cache = cache
        self._cache_bytes_max = cache_bytes_max
        self._known_end = known_end or LogEnd()

    def run(self, after: int) -> tuple[Image, WalWriter] | None:
        """Return the image of the files and a writer for the newest; None if there is no file.

        Fills the cache with the newest entries. On return all that was found is durable.
        """
        remove_temporary_files(self._files, self._folder)
        leftovers, sequences = _split_at_gap(list_segments(self._files, self._folder))
        if not sequences:
            self._check_end(LogEnd())
            return None
        segments = self._segments_to_read(sequences, after)
        image = Image(segments[0].header, self._locations)
        self._cache.reset(image.last_index + 1)
        for segment, following in pairwise(segments):
            self._read_sealed(segment, following, image)
        writer = self._read_newest(segments[-1], image)
        image.forget_before(sequences[0])
        if image.base_index <= after:
            # Files below a gap are left by an interrupted `drop_before`. But if entries after the
            # checkpoint are missing, they may be all there is to repair with.
            drop_segments(self._files, self._folder, leftovers)
        self._cache.evict(self._cache_bytes_max, self._cache.end)
        return image, writer

    def _segments_to_read(self, sequences: list[int], after: int) -> list[WalSegment]:
        segments: list[WalSegment] = []
        for sequence in reversed(sequences):
            segments.append(open_segment(self._files, self._folder, sequence))
            if segments[-1].header.last_index <= after:
                break
        return segments[::-1]

    def _read_sealed(self, segment: WalSegment, following: WalSegment, image: Image) -> None:
        with closing(self._files.open(segment.path)) as file:
            self._replay_segment(Replay(file, segment, image, following))
        following.check_follows(image)

    def _read_newest(self, segment: WalSegment, image: Image) -> WalWriter:
        file = self._files.open(segment.path)
        try:
            replay = Replay(file, segment, image, None)
            torn_bytes, position = self._replay_segment(replay), image.position
            self._check_end(LogEnd(segment.header.sequence, position))
            if torn_bytes:
                file.truncate(position)
                facts = {"path": segment.path, "position": position, "cut_bytes": torn_bytes}
                _logger.info("truncated the end of the write-ahead log", extra=facts)
            # No frame marks these bytes as durable, and their fsync may have failed in the last
            # process.
            rewrite_file(file, replay.known_durable, position)
            file.sync()
            self._files.sync_folder(self._folder)
        except BaseException:
            file.close()
            raise
        sequence = segment.header.sequence
        return WalWriter(self._files, self._folder, file, sequence, segment.seed, position)

    def _check_end(self, found: LogEnd) -> None:
        if (loss := self._known_end.describe_loss(found)) is not None:
            raise LogTooShort(loss)

    def _replay_segment(self, replay: Replay) -> int:
        """Replay a segment into the entry cache; return the size of its torn tail in bytes."""
        for taken in replay.frames():
            if isinstance(taken, list):
                self._cache_entries(taken)
            elif taken.kind == FrameKind.TRUNCATE:
                self._cache.truncate(taken.index)
            elif taken.kind == FrameKind.RESET:
                self._cache.reset(taken.index + 1)
        return replay.torn_bytes()

    def _cache_entries(self, entries: list[Entry]) -> None:
        self._cache.extend(entries)
        if self._cache.size_bytes > 2 * self._cache_bytes_max:
            self._cache.evict(self._cache_bytes_max, self._cache.end)


def _split_at_gap(sequences: list[int]) -> tuple[list[int], list[int]]:
    """Split ascending segment sequence numbers into those before and after the last gap."""
    start = len(sequences) - 1
    while start > 0 and sequences[start - 1] == sequences[start] - 1:
        start -= 1
    start = max(start, 0)
    return sequences[:start], sequences[start:]
