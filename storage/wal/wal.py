"""The write-ahead log: the Raft journal on disk, in segments that are only appended to.

One thread, the event loop, calls all methods; only `open` and `close` touch the disk. Blocking work
is handed out as callables (`Flush.run`, `load`, `drop_before`) for a worker thread to run.

    append, truncate, set_hard_state       change the log in memory; wait in a buffer; `lsn`
    begin_flush → flush.run() → end_flush  one write and one fdatasync for all of that;
                                           `durable_lsn`, `durable_index`

- Truncation writes a frame and does not shorten a file: of two entries with the same index, the
  later frame counts.
- Between flushes an image of what the files say is kept; entries that are not in it are in memory.
- Memory holds the newest entries up to `cache_bytes_max` and all that is not durable yet.
- After a failed flush nothing can be flushed again (Rebello et al., "Can Applications Recover from
  fsync Failures?", USENIX ATC 2020): what reached the disk is unknown. The process has to exit.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from functools import partial

from ..errors import Damaged, Poisoned
from ..filesystem import OS_FILES, FileSystem
from .cold_read import ColdRead
from .end_mark import EndMark, LogEnd
from .entry_cache import EntryCache
from .flush import Flush
from .frame import PAYLOAD_BYTES_MAX, Entry, encode_vote, frame_size
from .image import Change, Entries, HardState, Image, Reset, Truncate
from .locations import Locations
from .lost_files import find_lost_segments
from .recovery import Recovery
from .segment import SPARES_MAX, WalWriter, drop_segments, first_header, segment_path
from .term_runs import TermRuns

__all__ = ["Entry", "Flush", "Wal"]

MiB = 1024 * 1024
_NO_TERM = -1


class Wal:
    """A write-ahead log. Create it with `open`; its attributes are read-only.

    It owns the segment writer, the buffer of unflushed changes, the entry cache and Raft's hard
    state. Entry indexes are consecutive, at most one flush is in flight, and an entry stays in
    memory until it is durable. `durable_index` never exceeds `last_index`.
    """

    def __init__(
        self,
        files: FileSystem,
        folder: str,
        image: Image,
        writer: WalWriter,
        cache: EntryCache,
        locations: Locations,
        *,
        segment_bytes_max: int,
        cache_bytes_max: int,
    ) -> None:
        self.last_index = image.last_index
        self.term = image.term
        """The current term, which may be above `last_term`."""
        self.vote = image.vote
        """The node that got this node's vote in `term`; None if none did."""
        self.lsn = 0
        """The log sequence number: it counts the changes made since `open`."""
        self.durable_lsn = 0
        """The `lsn` up to which changes are durable."""
        self.durable_index = image.last_index
        """The Raft index of the newest entry that is flushed and has not been truncated since."""
        self.durable_term = image.term
        """The `term` as of the last completed flush."""
        self.pending_bytes = 0
        """The size in bytes of the changes that are buffered or being flushed."""
        self._files = files
        self._folder = folder
        self._image = image
        self._writer = writer
        self._cache = cache
        self._locations = locations
        self.segment_bytes_max = segment_bytes_max
        self._cache_bytes_max = cache_bytes_max
        self._base_index = image.base_index
        self._runs = TermRuns(image.runs.runs())
        self._changes: list[Change] = []
        self._is_roll_requested = False
        self._buffer_bytes = 0
        self._appending: list[Entry] = []
        """The entries of the newest change, which more entries of `_appending_term` may join."""
        self._appending_term = _NO_TERM
        self._in_flight: Flush | None = None
        self._end_mark: EndMark | None = None
        self._written_at = 0
        """The position in the newest segment at which the last flush began."""
        self._untouched_index = self.last_index
        """The Raft index up to which nothing was truncated since the flush in flight began."""

    @classmethod
    def open(
        cls,
        folder: str,
        *,
        files: FileSystem = OS_FILES,
        after: int = 0,
        after_term: int = 0,
        segment_bytes_max: int = 64 * MiB,
        cache_bytes_max: int = 4 * MiB,
        known_end: LogEnd | None = None,
    ) -> Wal:
        """Open or create the log in `folder`, whose entries up to `after` a checkpoint covers.

        Truncates a torn end. A log that ends below `after`, or has another term there than
        `after_term`, is older than the checkpoint or has diverged from it: it is emptied, and
        continues after `after`. On return everything found is durable. Blocks: reads the segments
        that may hold entry `after + 1` and later ones.

        Raises Damaged if durable bytes are bad, or if entries after `after` are missing;
        LogTooShort if the log ends before `known_end`; OSError.
        """
        files.make_folder(folder)
        files.sync_folder(posixpath.dirname(folder) or ".")
        locations = Locations()
        cache = EntryCache(after + 1)
        recovered = Recovery(files, folder, locations, cache, cache_bytes_max, known_end).run(after)
        if recovered is None:
            header = first_header(after, after_term)
            writer = WalWriter.create(files, folder, header)
            image = Image(header, locations)
            image.begin_segment(writer.sequence, writer.position)
        else:
            image, writer = recovered
        wal = cls(
            files,
            folder,
            image,
            writer,
            cache,
            locations,
            segment_bytes_max=segment_bytes_max,
            cache_bytes_max=cache_bytes_max,
        )
        try:
            wal._align_with_checkpoint(after, after_term)
        except BaseException:
            wal.close()
            raise
        return wal

    def _align_with_checkpoint(self, after: int, after_term: int) -> None:
        if after < self._base_index:
            reason = f"entries {after + 1} to {self._base_index} are missing"
            raise Damaged(segment_path(self._folder, self._image.oldest), 0, reason)
        if after > self.last_index or self.term_at(after) != after_term:
            self._reset(after, after_term)

    def _reset(self, index: int, term: int) -> None:
        """Drop all entries and continue after the checkpointed entry `index` of `term`."""
        self._cache.reset(index + 1)
        self._runs = TermRuns([(index, term)])
        self._base_index = index
        self.last_index = index
        self.durable_index = index
        self._queue_change(Reset(index, term))
        flush = self.begin_flush()
        assert flush is not None
        flush.run()
        self.end_flush(flush)

    def record_ends_in(self, mark: EndMark) -> None:
        """Make each later flush write its end to `mark`, after its fsync."""
        self._end_mark = mark

    @property
    def first_index(self) -> int:
        """The Raft index of the oldest readable entry; `last_index + 1` if there is none."""
        return self._base_index + 1

    @property
    def last_term(self) -> int:
        """The term of entry `last_index`."""
        return self._runs.last_term

    @property
    def term_runs(self) -> tuple[tuple[int, int], ...]:
        """The first Raft index and the term of each run of entries, oldest first."""
        return self._runs.runs()

    def term_at(self, index: int) -> int:
        """Return the term of an entry, from the one before `first_index` to `last_index`.

        Raises ValueError outside of that.
        """
        if not self._base_index <= index <= self.last_index:
            raise ValueError(f"index {index} is outside of [{self._base_index}, {self.last_index}]")
        return self._runs.term_at(index)

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add entry `index`, which must be `last_index + 1`, of at most PAYLOAD_BYTES_MAX bytes."""
        if index != self.last_index + 1:
            raise ValueError(f"entry {index} does not follow entry {self.last_index}")
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise ValueError(f"entry of {len(payload)} bytes exceeds {PAYLOAD_BYTES_MAX} bytes")
        entry = Entry(payload, index, term)
        if term != self._appending_term:
            self._begin_entries(index, term)
        self._appending.append(entry)
        size = self._cache.append(entry)
        self._buffer_bytes += size
        self.pending_bytes += size
        self.last_index = index
        self.lsn += 1

    def _begin_entries(self, index: int, term: int) -> None:
        self._runs.append(index, term)
        self._appending = []
        self._appending_term = term
        self._changes.append(Entries(self._appending))

    def truncate(self, from_index: int) -> None:
        """Drop the entries from `from_index` on, at least one and none below `first_index`."""
        if not self._base_index < from_index <= self.last_index:
            raise ValueError(
                f"cannot truncate [{self.first_index}, {self.last_index}] from {from_index}"
            )
        self._cache.truncate(from_index)
        self._runs.truncate(from_index)
        self.last_index = from_index - 1
        # Lower these now, also for the flush in flight: rewritten entries become durable only with
        # their own flush.
        self.durable_index = min(self.durable_index, self.last_index)
        self._untouched_index = min(self._untouched_index, self.last_index)
        self._queue_change(Truncate(from_index))

    def set_hard_state(self, term: int, vote: str | None) -> None:
        """Set the current term and the vote cast in it; a vote is not the empty string."""
        if vote == "":
            raise ValueError("vote: expected a node id or None, got an empty string")
        self.term = term
        self.vote = vote
        self._queue_change(HardState(term, vote), len(encode_vote(vote)))

    def vouch(self) -> None:
        """Have the next flush write a frame that marks all earlier ones as known durable.

        Recovery treats a bad frame at the log's end as a torn write unless a later frame marks it
        as durable. A log that is idle for a while should end with such a frame.
        """
        self.set_hard_state(self.term, self.vote)

    def roll(self) -> None:
        """Make the next flush start a new segment, unless the current one is empty."""
        self._is_roll_requested = True

    def forget_through(self, index: int) -> None:
        """Make the entries up to `index` unreadable, though their files stay for now.

        This is for damaged entries that a durable checkpoint covers.
        """
        if index > self.last_index:
            raise ValueError(f"index {index} is past the log's last entry {self.last_index}")
        if index > self._base_index:
            self._base_index = index
            self._runs.forget_before(index)

    def _queue_change(self, change: Change, payload_bytes: int = 0) -> None:
        self._changes.append(change)
        self._appending_term = _NO_TERM
        self._buffer_bytes += frame_size(payload_bytes)
        self.pending_bytes += frame_size(payload_bytes)
        self.lsn += 1

    @property
    def has_changes(self) -> bool:
        """True if changes wait for the next flush."""
        return bool(self._changes)

    def begin_flush(self) -> Flush | None:
        """Move the buffered changes into a `Flush`; None if there are none or one is in flight.

        Raises Poisoned after a flush failed.
        """
        self._check_writer()
        if self._in_flight is not None or not self._changes:
            return None
        image = self._image
        is_full = image.position + self._buffer_bytes > self.segment_bytes_max
        header = None
        if (self._is_roll_requested or is_full) and not image.segment_is_empty:
            header = image.next_header()
        self._is_roll_requested = False
        flush = Flush(
            self.lsn,
            self.last_index,
            self._buffer_bytes,
            self._writer,
            self._changes,
            header,
            self._end_mark,
        )
        self._changes = []
        self._buffer_bytes = 0
        self._appending_term = _NO_TERM
        self._untouched_index = self.last_index
        self._in_flight = flush
        return flush

    def end_flush(self, flush: Flush) -> None:
        """Record that `flush.run` has returned. Raises Poisoned if it raised."""
        self._check_writer()
        assert flush is self._in_flight
        flush.apply_to(self._image)
        self._written_at = flush.position
        self._in_flight = None
        self.durable_lsn = flush.lsn
        self.durable_term = self._image.term
        flushed_index = min(flush.last_index, self._untouched_index)
        self.durable_index = max(self.durable_index, flushed_index)
        self.pending_bytes -= flush.size_bytes
        self._cache.evict(self._cache_bytes_max, self.durable_index + 1)

    def _check_writer(self) -> None:
        if self._writer.failure is not None:
            raise Poisoned(self._folder, self._writer.failure) from self._writer.failure

    def read(self, start: int, bytes_max: int, end: int | None = None) -> list[Entry] | None:
        """Return entries from `start` to before `end`, of at most `bytes_max` as frames.

        Returns at least one entry, [] only at the log's end, and None if `start` is not in memory:
        `load` it then. Raises ValueError below `first_index`.
        """
        end = self._check_range(start, end)
        if start >= end:
            return []
        if start < self._cache.first:
            return None
        return self._cache.read(start, bytes_max, end)

    def load(self, start: int, bytes_max: int, end: int | None = None) -> Callable[[], list[Entry]]:
        """Return a blocking callable, for any thread, that reads entries, from disk if needed.

        The callable returns the entries as they are now: a caller that truncates meanwhile must not
        use them. It may return fewer than asked for, and none if `drop_before` removed them before
        it ran. Raises ValueError at once below `first_index`; the callable raises Damaged or
        OSError.
        """
        entries = self.read(start, bytes_max, end)
        if entries is not None:
            return lambda: entries
        end = min(self._check_range(start, end), self._cache.first)
        pieces = self._image.extents.pieces(start, end, bytes_max, self._locations)
        return ColdRead(
            self._files, self._folder, pieces, bytes_max, self._locations, self._is_dropped
        )

    def bytes_between(self, low: int, high: int) -> int:
        """Return the size of the frames of the entries in (low, high] that the log still has.

        Exact in memory; on disk an estimate between known positions.
        """
        low = max(low, self._base_index)
        high = min(high, self.last_index)
        if low >= high:
            return 0
        last_uncached = self._cache.first - 1
        total = 0
        if low < last_uncached:
            cold_end = min(high, last_uncached) + 1
            total = self._image.extents.bytes_between(low + 1, cold_end, self._locations)
        if high > last_uncached:
            total += self._cache.bytes_between(max(low, last_uncached), high)
        return total

    def _check_range(self, start: int, end: int | None) -> int:
        if start <= self._base_index:
            raise ValueError(f"entry {start} was removed: the log begins at {self.first_index}")
        return self.last_index + 1 if end is None else min(end, self.last_index + 1)

    def _is_dropped(self, sequence: int) -> bool:
        return sequence < self._image.oldest

    def drop_before(self, index: int, *, reuses: bool = True) -> Callable[[], None]:
        """Drop the whole segments with no entry ≥ `index`, but never the newest one.

        With `reuses` some files stay as spares; without, none of the dropped bytes stay on disk.

        `first_index` moves at once; the callable drops the files, blocks and runs on any thread. A
        checkpoint that covers the entries must be durable.
        """
        if index > self.last_index + 1:
            raise ValueError(f"index {index} is past the log's end {self.last_index + 1}")
        image = self._image
        oldest = image.oldest
        first_kept = image.extents.sequence_holding(index)
        if first_kept is None:
            first_kept = image.sequence
        image.forget_before(first_kept)
        if self._base_index < image.base_index:
            self._base_index = image.base_index
            self._runs.forget_before(self._base_index)
        spares_max = SPARES_MAX if reuses else 0
        dropped = range(oldest, first_kept)
        return partial(drop_segments, self._files, self._folder, dropped, spares_max)

    def find_lost(self) -> Callable[[], list[int]]:
        """Return a blocking callable that lists the segments that another program has removed.

        It must run before the callable of any later `drop_before`.
        """
        sequences = range(self._image.oldest, self._image.sequence + 1)
        return partial(find_lost_segments, self._files, self._folder, sequences, self._written_at)

    def rewrite_segment(self, sequence: int) -> Callable[[], bool]:
        """Return a blocking callable that restores a lost segment, and returns whether it could.

        Only the newest segment can be restored. The callable must not overlap a `Flush.run`.
        """
        return partial(self._writer.rewrite, sequence, self._written_at)

    def last_index_through(self, sequence: int) -> int | None:
        """Return the last Raft index in the segments up to `sequence`; None until it is sealed."""
        if sequence >= self._image.sequence:
            return None
        return self._image.extents.first_after(sequence) - 1

    def close(self) -> None:
        """Close the files; changes that wait for a flush are lost."""
        self._writer.close()
