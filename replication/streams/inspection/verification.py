"""Reads and verifies everything on a stopped node's disk that has a checksum.

The order is that in which startup relies on the files: marks, checkpoint, write-ahead log, the
streams' segments up to their checkpointed lengths, and staged parts of a fetched snapshot.

- *Damage*: bytes known durable are corrupt or missing.
- A *remark*: leftovers of a crash or an interrupted fetch, which the next start cleans up.

A committed snapshot that the next start will install is treated as installed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from cute_logger.storage.errors import Damaged
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.log_scan import FilePart, IndexCheck, LogScan
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.inspection.wal_scan import WalScan
from cute_logger.storage.log.log import LogState
from cute_logger.storage.log.state import Compacted
from cute_logger.storage.segments.names import (
    NEW_SUFFIX,
    SegmentName,
    index_path,
    segment_names,
    store_path,
)

from ...state.sections import BadCheckpoint, Meta, StreamRow, decode_section
from ..disk.given_up import given_up_in
from ..disk.local_extent import segment_sizes
from ..snapshots.staging import FETCHED, FETCHING, PIECE_SUFFIX, parse_piece_name


@dataclass(slots=True)
class Tally:
    """Counts of the bytes, WAL frames, streams, batches and records that were verified."""

    bytes: int = 0
    frames: int = 0
    streams: int = 0
    batches: int = 0
    records: int = 0


@dataclass(slots=True)
class _CheckpointContents:
    """The contents of the current checkpoint."""

    path: str
    meta: Meta | None = None
    streams: list[StreamRow] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    is_fetched: bool = False
    is_readable: bool = True


class Verification:
    """One pass over a stopped node's folder. Blocks; changes nothing."""

    def __init__(
        self, folder: StoppedFolder, advance: Callable[[int], None] = lambda size: None
    ) -> None:
        """Read the checkpoint, and compute `bytes_total`. Raises OSError.

        `advance` is a progress callback that gets the size of each read.
        """
        self.tally = Tally()
        self._folder = folder
        self._advance = advance
        self._checkpointed = self._read_checkpoints()
        meta = self._checkpointed.meta
        self._given_up = given_up_in(folder, meta.cluster_id if meta is not None else None)
        segments = [
            size
            for row in self._checkpointed.streams
            for base_offset, size in _log_state(row).segments
            if not self._given_up.covers(row.id, base_offset)
        ]
        self.bytes_total = self.tally.bytes + sum(segments) + self._wal_bytes()

    def run(self) -> Iterator[Finding]:
        """Yield the findings as they are made. Raises OSError."""
        self._advance(self.tally.bytes)
        yield from self._folder.findings
        yield from self._checkpointed.findings
        yield from self._verify_wal()
        for row in self._checkpointed.streams:
            self.tally.streams += 1
            yield from self._verify_stream(row)
        yield from self._check_staging()
        yield from self._report_surplus()

    def _count_bytes(self, size: int) -> None:
        self.tally.bytes += size
        self._advance(size)

    # ---- checkpoints

    def _read_checkpoints(self) -> _CheckpointContents:
        """Return the current checkpoint: a committed snapshot's, else the node's own."""
        own_path = checkpoint.path_in(self._folder.path)
        own = self._read_checkpoint(own_path)
        if not self._folder.files.exists(own_path + FETCHED):
            return own
        fetched = self._read_checkpoint(own_path + FETCHED)
        fetched.is_fetched = True
        reason = "a fetched snapshot is complete: the next start installs it"
        remark = Finding(fetched.path, 0, reason, is_damage=False)
        fetched.findings = [*own.findings, remark, *fetched.findings]
        return fetched

    def _read_checkpoint(self, path: str) -> _CheckpointContents:
        folder, checkpointed = self._folder, _CheckpointContents(path)
        if not folder.files.exists(path):
            return checkpointed
        try:
            sections = checkpoint.read_with_positions(folder.files, path)
        except Damaged as error:
            checkpointed.findings.append(Finding.from_error(error, path))
            checkpointed.is_readable = False
            return checkpointed
        self.tally.bytes += folder.size_of(path)
        for position, section in sections:
            try:
                row = decode_section(section)
                if isinstance(row, StreamRow):
                    checkpointed.streams.append(row)
                elif isinstance(row, Meta):
                    checkpointed.meta = row
            except BadCheckpoint as error:
                reason = f"this version cannot decode a section: {error}"
                checkpointed.findings.append(Finding(path, position, reason))
        if checkpointed.meta is None:
            checkpointed.findings.append(Finding(path, 0, "the metadata section is missing"))
        return checkpointed

    # ---- the write-ahead log

    def _wal_bytes(self) -> int:
        folder = self._folder
        names = folder.list_inside(folder.wal_folder)
        return sum(folder.size_of(f"{folder.wal_folder}/{name}") for name in names)

    def _verify_wal(self) -> Iterator[Finding]:
        folder, meta = self._folder, self._checkpointed.meta
        if not folder.list_inside(folder.wal_folder):
            if meta is not None:
                yield Finding(folder.wal_folder, 0, "the write-ahead log is missing")
            return
        scan = WalScan(folder.files, folder.wal_folder, folder.known_log_end())
        is_whole = True
        for seen in scan.run():
            if isinstance(seen, Finding):
                is_whole = is_whole and not seen.is_damage
                yield seen
            else:
                self.tally.frames += 1
                self._count_bytes(seen.size)
        image = scan.image
        if image is None or not is_whole or not self._checkpointed.is_readable:
            return
        after, term = (meta.applied_index, meta.applied_term) if meta is not None else (0, 0)
        if image.base_index > after:
            reason = f"entries {after + 1} to {image.base_index} are missing"
            yield Finding(folder.wal_folder, 0, reason, index=after + 1)
        elif image.last_index < after or image.runs.term_at(after) != term:
            reason = f"entry {after} is in the checkpoint but not in this log, which will be reset"
            yield Finding(folder.wal_folder, 0, reason, is_damage=False, index=after)

    # ---- the streams' segments

    def _verify_stream(self, row: StreamRow) -> Iterator[Finding]:
        state, scan = _log_state(row), LogScan(self._folder.files)
        damaged = False
        seams = {each.base_offset: each for each in state.compacted}
        hollow = sum(self._given_up.covers(row.id, base) for base, _ in state.segments)
        if hollow:
            reason = f"given up for a snapshot: {hollow} of {len(state.segments)} segments,"
            reason += " whose records the cluster has removed"
            yield Finding(self._folder.stream_folder(row.id), 0, reason, is_damage=False)
        stored = state.segments[hollow:]
        for name, (base_offset, size) in zip(state.names()[hollow:], stored, strict=True):
            is_sealed = base_offset != state.segments[-1][0]
            seam = seams.get(base_offset)
            for found in self._verify_segment(scan, row, name, size, seam, is_sealed=is_sealed):
                damaged = damaged or found.is_damage
                yield found
        is_end_hollow = hollow and not any(size for _, size in stored)
        if damaged or is_end_hollow or not stored:
            return
        last = state.segments[-1]
        path = store_path(self._folder.stream_folder(row.id), *state.names()[-1])
        if scan.next_offset != row.next_offset or scan.next_offset != state.log_end_offset:
            reason = f"ends at offset {scan.next_offset}, the checkpoint expects {row.next_offset}"
            yield Finding(path, last[1], reason, offset=scan.next_offset)
        elif scan.digest != row.chain:
            reason = "the last chain digest does not match the checkpoint"
            yield Finding(path, last[1], reason, offset=scan.next_offset)

    def _verify_segment(
        self,
        scan: LogScan,
        row: StreamRow,
        name: SegmentName,
        size: int,
        seam: Compacted | None,
        *,
        is_sealed: bool,
    ) -> Iterator[Finding]:
        folder = self._folder
        stream_folder = folder.stream_folder(row.id)
        index = IndexCheck(folder.files, index_path(stream_folder, *name), name.base_offset)
        parts = self._segment_parts(stream_folder, name, size)
        for seen in scan.scan_segment(name.base_offset, parts, known_durable=size, seam=seam):
            if isinstance(seen, Finding):
                yield seen
                return
            index.check_batch(seen)
            self.tally.batches += 1
            self.tally.records += seen.batch.count
            self._count_bytes(seen.batch.size)
        if is_sealed:
            index.end()
        if index.fault is not None:
            # The active segment's index is never synced: after a power loss it may be anything.
            reason = f"{index.fault}; the index is rebuilt automatically"
            yield Finding(index.path, index.position, reason, is_damage=is_sealed)

    def _segment_parts(self, stream_folder: str, wanted: SegmentName, size: int) -> list[FilePart]:
        """Return where a segment's bytes are: in its file, or partly in a staged piece."""
        store = store_path(stream_folder, *wanted)
        if self._checkpointed.is_fetched:
            for name in self._folder.list_inside(stream_folder):
                if not name.endswith(PIECE_SUFFIX):
                    continue
                segment, start = parse_piece_name(name)
                if segment == wanted:
                    piece = FilePart(f"{stream_folder}/{name}", start, size)
                    return [FilePart(store, 0, start), piece]
        return [FilePart(store, 0, size)]

    # ---- bytes that are not known durable

    def _check_staging(self) -> Iterator[Finding]:
        """Report on the files of an interrupted snapshot fetch, as remarks rather than damage."""
        folder = self._folder
        fetching = checkpoint.path_in(folder.path) + FETCHING
        if not folder.files.exists(fetching) or self._checkpointed.is_fetched:
            return
        try:
            checkpoint.read(folder.files, fetching)
            reason = "complete"
        except Damaged as error:
            reason = f"incomplete or corrupt: byte {error.position}, {error.reason}"
        reason = f"a snapshot was being fetched; its checkpoint is {reason}"
        yield Finding(fetching, 0, reason, is_damage=False)
        for stream_folder, name in self._stream_files():
            if name.endswith(PIECE_SUFFIX):
                yield self._check_piece(f"{stream_folder}/{name}")

    def _check_piece(self, path: str) -> Finding:
        size, good = self._folder.size_of(path), 0
        scan, part = LogScan(self._folder.files), FilePart(path, 0, size)
        segment, start = parse_piece_name(path.rpartition("/")[2])
        first = scan.scan_segment(segment.base_offset, [part], known_durable=0)
        for seen in scan.scan_continuation(part) if start else first:
            if not isinstance(seen, Finding):
                good = seen.position + seen.batch.size
                self._count_bytes(seen.batch.size)
        reason = f"staged: {good} of {size} bytes are whole batches"
        return Finding(path, good, reason, is_damage=False)

    def _report_surplus(self) -> Iterator[Finding]:
        """Report the segment bytes that the checkpoint does not cover, as a single remark."""
        folder = self._folder
        if not self._checkpointed.is_readable:
            reason = "not verified: the checkpoint, which lists the expected files, is unreadable"
            yield Finding(folder.streams_folder, 0, reason, is_damage=False)
            return
        checkpointed = {
            store_path(folder.stream_folder(row.id), *name): size
            for row in self._checkpointed.streams
            for name, size in segment_sizes(_log_state(row)).items()
        }
        surplus = [
            folder.size_of(path) - checkpointed.get(path, 0)
            for stream_folder, name in self._stream_files()
            for path in [f"{stream_folder}/{name}"]
            if segment_names([name.removesuffix(NEW_SUFFIX)])
        ]
        extra = [size for size in surplus if size > 0]
        if extra and not self._checkpointed.is_fetched:
            reason = f"{sum(extra)} bytes in {len(extra)} files are past the checkpoint: the"
            reason += " next start truncates them; acknowledged records are in the write-ahead log"
            yield Finding(folder.streams_folder, 0, reason, is_damage=False)

    def _stream_files(self) -> Iterator[tuple[str, str]]:
        folder = self._folder
        for stream in filter(str.isdecimal, folder.list_inside(folder.streams_folder)):
            stream_folder = f"{folder.streams_folder}/{stream}"
            for name in folder.list_inside(stream_folder):
                yield stream_folder, name


def _log_state(row: StreamRow) -> LogState:
    return LogState.from_list(row.log)
