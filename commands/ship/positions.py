"""The positions of one host's files, in the compacted stream `STREAM.positions`.

A position has the key `HOST/ID`, and is written only if that key is unchanged. A new one also
writes the key `HOST/` in the same way, so that two processes cannot both give one to a file.
The journal's positions have `HOST:journal` in place of `HOST`.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Container
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from cute_logger.client.errors import InvalidRequest, Refused, StreamExists, UnknownStream
from cute_logger.client.models.conditions import Unchanged
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.groups import TxAppend
from cute_logger.client.record import Record
from cute_logger.client.sync_client import Client
from cute_logger.common.partitions import public_name, stored_name

from .boots import Boots
from .files import DISTINCT_HEADS, LogFile, family, namesakes

CHANGES_MAX: Final = 99
"""Positions in one transaction. An append takes 100 conditions."""
_CONFIG: Final = {"cleanup.policy": "compact", "segment.bytes": "1MiB"}


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a file that is stored. With the offset 0, it only records `name` and `since`."""

    id: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    name: bytes
    """The path that the user has asked for."""
    since: float
    """Time at which that path was first sent; siblings that were written later are sent too."""
    path: bytes = b""
    """The path at which the file was last seen."""
    inode: str = ""
    offset: int = 0
    heads: list[int] = []
    checksum: int | None = 0
    written_at: float = 0
    """Modification time of the file when the offset was reached."""
    minute_s: float = 0
    """Time of the last dated line, which tells the two passes of a repeated hour apart."""
    finished: tuple[int, int] | None = None
    """Size and modification time of a gzip file that needs no further decompression."""
    absent_since: float | None = None
    is_retired: bool = False
    """True once the file is gone, and its folder has been searched for a copy."""
    cursor: str = ""
    """For the journal, the last entry that is stored, in the order of `journalctl`."""
    boots: Boots | None = None
    """For a folder of journal files. A position without it gets one from `cursor`."""
    stream_ids: tuple[str | None, str | None] = (None, None)
    """Ids of the stream of lines and that of positions. A restore of the cluster changes both."""


def positions_stream(stream: str) -> str:
    return f"{stored_name(stream).replace('@', '.at.')}.positions"


class Positions:
    """A snapshot of the positions, with this process's changes. Discard it after any failure."""

    def __init__(self, log: Client, stream: StreamInfo, host: str, suffix: str = "") -> None:
        self._log, self._stream = log, stream
        name = positions_stream(stream.name)
        self._partition = public_name(name)
        self._host = f"{quote(host, '', errors='replace')}{suffix}/".encode()
        self.by_id: dict[str, Position] = {}
        self.active: dict[str, Position] = {}
        """Positions that are not retired, by id."""
        self._index: dict[str | int, dict[str, Position]] = {}
        """Positions by each of their `_index_keys`, and by id."""
        self.changes: dict[bytes, bytes | None] = {}
        self._written: dict[bytes, int] = {}
        try:
            page = log.read_page(self._partition, limit=1, consistency="linearizable")
        except UnknownStream:
            with suppress(StreamExists):
                log.create_stream(name, _CONFIG)
            page = log.read_page(self._partition, limit=1, consistency="linearizable")
        if (
            log.stream(self._partition, consistency="local").config.get("cleanup.policy")
            != "compact"
        ):
            raise InvalidRequest(f"stream {name} must have cleanup.policy=compact")
        self._ids = stream.id, page.stream_id
        self._last_offset = page.log_start_offset - 1
        self.stale: list[Position] = []
        """Positions whose lines went to an earlier stream of this name."""
        for position in (each.json(Position) for each in self._read() if each.value):
            lines_id, own_id = position.stream_ids
            if lines_id != stream.id and (own_id == page.stream_id or not stream.high_watermark):
                self.stale.append(position)
            else:
                self._add(position)

    def _read(self) -> list[Record]:
        """Read up to the moving end: compaction may drop a record for one that came meanwhile."""
        newest: dict[bytes, Record] = {}
        while True:
            page = self._log.read_page(
                self._partition,
                self._last_offset + 1,
                limit=5000,
                consistency="linearizable",
                stream_id=self._ids[1],
            )
            newest |= {each.key: each for each in page.records if each.key.startswith(self._host)}
            self._last_offset = page.next_offset - 1
            if page.next_offset >= page.high_watermark:
                return [*newest.values()]

    def is_current(self) -> bool:
        """Return whether no other process has changed a position. If one has, discard these."""
        try:
            return all(each.offset <= self._written.get(each.key, -1) for each in self._read())
        except Refused:
            return False

    def in_inode(self, inode: str) -> list[Position]:
        """Return the positions that were last seen in an inode, the furthest first."""
        return self._find([inode])

    def resembling(self, file: LogFile, taken: Container[str] = ()) -> list[Position]:
        """Return the positions that share a file's first KiB or its name, the furthest first."""
        if not file.version[0]:
            return []
        names = [f"/{each}" for each in sorted(namesakes(file.basename))]
        return self._find([*_likeness(file.basename, file.heads()), *names], taken)

    def _find(self, keys: list[str | int], taken: Container[str] = ()) -> list[Position]:
        found = {
            k: v for key in keys for k, v in self._index.get(key, {}).items() if k not in taken
        }
        return sorted(found.values(), key=lambda each: -each.offset)

    def _add(self, position: Position) -> None:
        self._remove(position.id)
        self.by_id[position.id] = position
        if not position.is_retired:
            self.active[position.id] = position
        for key in _index_keys(position):
            self._index.setdefault(key, {})[position.id] = position

    def _remove(self, position_id: str) -> None:
        self.active.pop(position_id, None)
        if position := self.by_id.pop(position_id, None):
            for key in _index_keys(position):
                del self._index[key][position_id]
                if not self._index[key]:
                    del self._index[key]

    def is_replaced(self) -> bool:
        """Return whether the stream of lines was restored or recreated. Raises UnknownStream."""
        return self._log.stream(self._stream.name, consistency="local").id != self._stream.id

    def put(self, position: Position) -> None:
        position = replace(position, stream_ids=self._ids)
        if position.id not in self.by_id:
            self.changes[self._host] = b""
        if position != self.by_id.get(position.id):
            self._add(position)
            self.changes[self._host + position.id.encode()] = msgspec.json.encode(position)

    def forget(self, position: Position) -> None:
        self._remove(position.id)
        self.changes[self._host + position.id.encode()] = None

    def commit(self, records: list[Record]) -> None:
        """Store the changes with these lines. Raises ConditionFailed if the snapshot is stale."""
        if not self.changes:
            return
        unchanged = [
            Unchanged(k, max(self._written.get(k, -1), self._last_offset)) for k in self.changes
        ]
        values = [Record(value, key) for key, value in self.changes.items()]
        appends = [TxAppend(self._partition, values, only_if=unchanged, stream_id=self._ids[1])]
        if records:
            partition = public_name(self._stream.name)
            appends.append(TxAppend(partition, records, stream_id=self._stream.id))
        receipt = self._log.transact(appends).appends[0]
        if receipt.first_offset == self._last_offset + 1:  # nodes scan from there for each key
            self._last_offset = receipt.last_offset
        self._written |= dict.fromkeys(self.changes, receipt.last_offset)
        self.changes = {}


def _index_keys(position: Position) -> list[str | int]:
    name = os.fsdecode(position.path).rpartition("/")[2]
    return [position.inode, *_likeness(name, position.heads)] if position.offset else []


def _likeness(name: str, heads: list[int]) -> list[str | int]:
    """Return the index keys of a file's names, which a slash tells from inodes, and first KiB."""
    return [
        *(f"/{each}" for each in sorted(family(name))),
        *heads[DISTINCT_HEADS - 1 : DISTINCT_HEADS],
    ]
