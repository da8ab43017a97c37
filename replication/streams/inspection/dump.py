"""A stopped node's files as rows, for inspection.

A row is a flat mapping of names to JSON values. Every row has `file` (relative to the data folder),
`position` (byte) and `kind`. Only unreadable data is flagged: as a `damage` row, or as a `remark`
if a crash explains it. Bytes that are not known durable are shown too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec

from cute_logger.common.partitions import stored_name
from cute_logger.storage.batches.batch import NO_PRODUCER
from cute_logger.storage.batches.codec import codec_name
from cute_logger.storage.errors import Damaged
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.log_scan import FilePart, LocatedBatch, LogScan
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.inspection.wal_scan import LocatedFrame, WalScan
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import segment_names, store_path
from cute_logger.storage.segments.offset_index import RELATIVE_OFFSET_MAX
from cute_logger.storage.wal.frame import FrameKind, WalFrame, decode_vote

from ...errors import BadEntry
from ...model.partitions import partitions_of
from ...raft.members import decode_config
from ...raft.upstream import COMMAND, MEMBERS, NOOP
from ...state.commands import decode_commands
from ...state.kafka.group_metadata import GroupMetadataRows
from ...state.kafka.transaction import OpenTransaction
from ...state.sections import BadCheckpoint, StreamRow, decode_section
from ..disk.local_extent import segment_sizes
from ..snapshots.staging import FETCHED, FETCHING

Row: TypeAlias = dict[str, Any]

ITEMS_SHOWN = 16
"""Maximum number of items or bytes (in hexadecimal) shown; longer values are only counted."""
_SHOWN_KINDS: dict[type, str] = {OpenTransaction: "held", GroupMetadataRows: "roster_rows"}
"""Checkpoint sections whose kind in the output differs from their class name."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The parts of a folder to dump; everything if nothing is chosen."""

    wal: bool = False
    checkpoint: bool = False
    streams: tuple[str, ...] = ()
    """Streams by name or by folder number; a stream not in the checkpoint has only a number."""
    start: int = 0
    end: int | None = None
    """End of the selected range `[start, end)` of Raft indexes or offsets; not for checkpoints."""

    @property
    def is_everything(self) -> bool:
        return not (self.wal or self.checkpoint or self.streams)

    @property
    def is_range(self) -> bool:
        return self.start > 0 or self.end is not None

    def holds(self, low: int, high: int) -> bool:
        """Return whether the range overlaps `[low, high)`."""
        return high > self.start and (self.end is None or low < self.end)


class UnknownName(Exception):
    """There is no stream of that name."""


class Dump:
    """The dump of one folder. Blocks; changes nothing."""

    def __init__(self, folder: StoppedFolder, selection: Selection) -> None:
        """Resolve the selection's streams. Raises UnknownName, OSError."""
        self._folder = folder
        self._selection = selection
        self._rows = self._streams_by_id()
        self._numbers = self._stream_numbers()

    def rows(self) -> Iterator[Row]:
        """Yield the selected rows. Raises OSError."""
        selection = self._selection
        if selection.is_everything:
            yield from self._node_file_rows()
        if selection.is_everything or selection.checkpoint:
            for suffix in ("", FETCHING, FETCHED):
                yield from self._checkpoint_rows(checkpoint.path_in(self._folder.path) + suffix)
        if selection.is_everything or selection.wal:
            yield from self._wal_rows()
        for number in self._numbers:
            yield from self._rows_of_stream(number)

    def _row(self, path: str, position: int, kind: str, **fields: object) -> Row:
        return {"file": self._folder.relative(path), "position": position, "kind": kind} | fields

    def _finding_row(self, finding: Finding) -> Row:
        kind = "damage" if finding.is_damage else "remark"
        fields = {"offset": finding.offset, "index": finding.index}
        known = {name: number for name, number in fields.items() if number is not None}
        return self._row(finding.path, finding.position, kind, **known, reason=finding.reason)

    def _node_file_rows(self) -> Iterator[Row]:
        folder = self._folder
        if folder.mark is not None:
            yield self._row(f"{folder.path}/node", 0, "mark", **_struct_row(folder.mark))
        yield from map(self._finding_row, folder.findings)

    # ---- checkpoints

    def _checkpoint_rows(self, path: str) -> Iterator[Row]:
        files = self._folder.files
        if not files.exists(path):
            return
        try:
            sections = checkpoint.read_with_positions(files, path)
        except Damaged as error:
            yield self._finding_row(Finding.from_error(error, path))
            return
        for position, section in sections:
            try:
                decoded = decode_section(section)
            except BadCheckpoint as error:
                yield self._finding_row(Finding(path, position, str(error)))
                continue
            kind = _SHOWN_KINDS.get(type(decoded)) or _snake_case(type(decoded).__name__)
            fields = _struct_row(decoded)
            yield self._row(path, position, kind, size=len(section), **fields)

    # ---- the write-ahead log

    def _wal_rows(self) -> Iterator[Row]:
        folder = self._folder
        for seen in WalScan(folder.files, folder.wal_folder).run():
            if isinstance(seen, Finding):
                yield self._finding_row(seen)
            elif self._is_wanted(seen.frame):
                yield self._frame_row(seen)

    def _is_wanted(self, frame: WalFrame) -> bool:
        """Return whether a WAL frame is selected; with a range, only entry frames can be."""
        selection = self._selection
        if not selection.is_range:
            return True
        return frame.kind == FrameKind.ENTRY and selection.holds(frame.index, frame.index + 1)

    def _frame_row(self, placed: LocatedFrame) -> Row:
        frame = placed.frame
        kind = FrameKind(frame.kind).name.lower()
        fields: Row = {"index": frame.index, "term": frame.term, "size": placed.size}
        if frame.kind == FrameKind.HARD_STATE:
            fields = {"term": frame.term, "vote": decode_vote(frame.payload), "size": placed.size}
        elif frame.kind == FrameKind.ENTRY:
            fields |= summarize_entry(frame.payload)
        return self._row(placed.path, placed.position, kind, **fields)

    # ---- the streams' segments

    def _streams_by_id(self) -> dict[int, StreamRow]:
        """Return the streams of the current checkpoint, by stream id."""
        files, path = self._folder.files, checkpoint.path_in(self._folder.path)
        try:
            sections = checkpoint.read(files, path) if files.exists(path) else []
            rows = [decode_section(section) for section in sections]
        except Damaged, BadCheckpoint:
            return {}
        return {row.id: row for row in rows if isinstance(row, StreamRow)}

    def _stream_numbers(self) -> list[int]:
        folder, selection = self._folder, self._selection
        names = folder.list_inside(folder.streams_folder)
        found = sorted(int(name) for name in names if name.isascii() and name.isdigit())
        if selection.is_everything:
            return found
        named = {row.name: number for number, row in self._rows.items()}
        by_name = {str(number): number for number in found} | named
        wanted = [
            stored
            for name in selection.streams
            for stored in partitions_of(named, name) or [stored_name(name)]
        ]
        for name in wanted:
            if name not in by_name:
                known = [*named, *(str(number) for number in found if number not in self._rows)]
                raise UnknownName(f"unknown stream {name}; known streams: {', '.join(known)}")
        return sorted({by_name[name] for name in wanted})

    def _rows_of_stream(self, number: int) -> Iterator[Row]:
        folder, scan = self._folder, LogScan(self._folder.files)
        stream_folder = folder.stream_folder(number)
        row = self._rows.get(number)
        state = LogState.from_list(row.log) if row is not None else LogState()
        known_durable = segment_sizes(state)
        seams = {each.base_offset: each for each in state.compacted}
        names = segment_names(folder.list_inside(stream_folder))
        for name in names:
            base_offset = name.base_offset
            above = (each.base_offset for each in names if each.base_offset > base_offset)
            high = next(above, base_offset + RELATIVE_OFFSET_MAX)
            if self._selection.is_range and not self._selection.holds(base_offset, high):
                scan = LogScan(folder.files)
                continue
            path = store_path(stream_folder, *name)
            part, durable = FilePart(path, 0, folder.size_of(path)), known_durable.get(name, 0)
            if scan.next_offset != base_offset:
                # This follows a segment that compaction replaced, or will, which is shown too.
                scan = LogScan(folder.files)
            seam = seams.get(base_offset) if durable else None
            for seen in scan.scan_segment(base_offset, [part], known_durable=durable, seam=seam):
                if isinstance(seen, Finding):
                    yield self._finding_row(seen)
                elif self._selection.holds(seen.batch.base_offset, seen.batch.next_offset):
                    stream = row.name if row is not None else None
                    yield self._batch_row(seen, stream, is_durable=seen.position < durable)

    def _batch_row(self, placed: LocatedBatch, stream: str | None, *, is_durable: bool) -> Row:
        batch = placed.batch
        producer: Row = {}
        if batch.producer_id != NO_PRODUCER:
            producer["producer"] = [batch.producer_id, batch.producer_epoch, batch.sequence]
        return self._row(
            placed.path,
            placed.position,
            "batch",
            stream=stream,
            offset=batch.base_offset,
            end_offset=batch.next_offset,
            count=batch.count,
            size=batch.size,
            codec=codec_name(batch.codec),
            timestamp=batch.timestamp,
            max_timestamp=batch.max_timestamp,
            term=batch.term,
            index=batch.index,
            is_durable=is_durable,
            **producer,
        )


def summarize_entry(payload: bytes) -> Row:
    """Summarise the commands of a Raft entry."""
    kind, body = payload[:1], memoryview(payload)[1:]
    if kind == NOOP:
        return {"commands": ["no-op"]}
    try:
        if kind == MEMBERS:
            members = decode_config(body).members
            return {"commands": ["members"], "members": [_struct_row(member) for member in members]}
        if kind == COMMAND:
            return {"commands": [_summarize_command(command) for command in decode_commands(body)]}
    except BadEntry as error:
        return {"commands": [f"cannot decode: {error}"]}
    return {"commands": [f"unknown kind {kind.hex()}"]}


def _summarize_command(command: msgspec.Struct) -> Row:
    return {"command": _snake_case(type(command).__name__)} | _struct_row(command)


def _struct_row(struct: msgspec.Struct) -> Row:
    fields = zip(struct.__struct_encode_fields__, msgspec.structs.astuple(struct), strict=True)
    return {name: _json_value(value) for name, value in fields if value is not msgspec.UNSET}


def _json_value(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex() if len(value) <= ITEMS_SHOWN else f"{len(value)} bytes"
    if isinstance(value, msgspec.Struct):
        return _struct_row(value)
    if isinstance(value, Mapping):
        return {str(name): _json_value(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        shown = len(value) <= ITEMS_SHOWN
        return [_json_value(each) for each in value] if shown else f"{len(value)} items"
    return value


def _snake_case(name: str) -> str:
    """Convert a class name to snake case: `CreateStream` → `create_stream`."""
    parts = "".join(f" {letter.lower()}" if letter.isupper() else letter for letter in name)
    return "_".join(parts.split())
