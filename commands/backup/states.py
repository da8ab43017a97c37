"""The replicated state in a checkpoint, loaded with no more memory than a node needs for it.

Sections are read one at a time, and never kept. A command holds at most one whole state, and closes
it before it loads the next. Of any other it holds an *outline*: the streams without the large
tables, whose rows it reads from the sections when it needs them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

import msgspec

from cute_logger.replication.levels import FIRST_LEVEL, NEWEST_LEVEL
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.fences import FenceRows
from cute_logger.replication.state.jobs import JobRows
from cute_logger.replication.state.kafka.group_metadata import GroupMetadataRows
from cute_logger.replication.state.kafka.transaction import CommitterRows, OpenTransaction
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.release import release
from cute_logger.replication.state.restore_sections import (
    StagedGroupRows,
    StagedJobRows,
    StagedKeyRows,
)
from cute_logger.replication.state.sections import (
    BadCheckpoint,
    GeneratedTransactionRows,
    GroupRows,
    KeyRows,
    ProducerRows,
    TransactionRows,
    decode_section,
    known_sections,
    level_in,
    restore,
    tag_of,
)
from cute_logger.storage.errors import StorageError
from cute_logger.storage.log.state import LogState

_LARGE_TABLES = (
    CommitterRows,
    FenceRows,
    GeneratedTransactionRows,
    GroupMetadataRows,
    GroupRows,
    JobRows,
    KeyRows,
    OpenTransaction,
    ProducerRows,
    StagedGroupRows,
    StagedJobRows,
    StagedKeyRows,
    TransactionRows,
)
_LARGE_TAGS = {kind.__struct_config__.tag for kind in _LARGE_TABLES}


class BadBackup(StorageError):
    """A backup cannot be used; the message says which file, and why."""


class NewerBackup(BadBackup):
    """A file has the right checksum, but only a newer version can read it."""


class BackupState(NamedTuple):
    """A backup's content without the records, or an outline of that."""

    read_sections: Callable[[], Iterable[bytes]]
    """Reads the checkpoint again."""
    machine: StateMachine
    logs: dict[int, LogState]
    """The extent of each stream's segments, by the stream's number."""

    def sections_of[S: msgspec.Struct](self, kind: type[S]) -> Iterator[S]:
        """Read and decode the sections of one kind. Blocks; raises BadBackup."""
        for section in self.read_sections():
            if tag_of(section) == kind.__struct_config__.tag:
                yield msgspec.msgpack.decode(section, type=kind)

    def close(self) -> None:
        """Free the state's memory."""
        release(self.machine)
        self.logs.clear()


def decode_state(
    read_sections: Callable[[], Iterable[bytes]],
    name: str,
    *,
    is_outline: bool = False,
    allows_newer: bool = False,
) -> BackupState:
    """Decode every section of a checkpoint, called `name` in errors. Raises StorageError.

    Above this build's feature level it raises NewerBackup. With `allows_newer`, it first tries to
    decode only what it takes to copy and to compare backups.
    """

    def load(sections: Iterable[bytes], level: int) -> BackupState:
        machine = StateMachine(BatchCache(0), 0)
        machine.set_feature_level(level)
        try:
            logs = restore(_outline_of(sections) if is_outline else sections, machine)
        except StorageError:
            release(machine)
            raise
        return BackupState(read_sections, machine, logs)

    try:
        return load(read_sections(), FIRST_LEVEL)
    except BadCheckpoint:
        level = level_in(read_sections())
        if level <= NEWEST_LEVEL:
            raise
    if allows_newer:
        with suppress(BadCheckpoint):
            return load(known_sections(read_sections()), level)
    raise NewerBackup(
        f"{name} requires a newer version of cute: it has feature level {level}, and this version"
        f" supports up to {NEWEST_LEVEL}"
    )


def _outline_of(sections: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the sections of an outline, and check that the others can be decoded."""
    for section in sections:
        if tag_of(section) in _LARGE_TAGS:
            decode_section(section)
        else:
            yield section
