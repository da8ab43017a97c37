"""The checkpoint sections of the tables of pending restores, from feature level 10 on.

Each follows the `RestoreRow` of its restore, and has the rows of the cluster's own such section.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from ...common.partitions import topic_of
from .idempotency_keys import AppendRecord
from .jobs import JobRows
from .jobs.letter_marks import LetterMarkRows, LetterMarks
from .jobs.queue import OpenJob
from .packed_keys import EncodedRows
from .positions import Copy, Row
from .restores import Restore, RestoreRow, RestoreTable


class StagedKeyRows(msgspec.Struct, frozen=True, array_like=True, tag=61):
    stream: str
    rows: list[tuple[str, AppendRecord]]


class StagedGroupRows(msgspec.Struct, frozen=True, array_like=True, tag=62):
    stream: str
    rows: list[Row]


class StagedJobRows(msgspec.Struct, frozen=True, array_like=True, tag=63):
    stream: str
    section: JobRows


class StagedMarkRows(msgspec.Struct, frozen=True, array_like=True, tag=64):
    stream: str
    section: LetterMarkRows


StagedRows: TypeAlias = StagedKeyRows | StagedGroupRows | StagedJobRows | StagedMarkRows


class RestoreCopy(NamedTuple):
    """A shallow copy of a pending restore, for a checkpoint."""

    row: RestoreRow
    keys: dict[str, EncodedRows]
    positions: Copy
    jobs: list[tuple[str, str, int, dict[int, OpenJob]]]
    marks: dict[str, LetterMarks]

    @classmethod
    def of(cls, restore: Restore) -> RestoreCopy:
        return cls(
            replace(restore.row, staged=restore.row.staged.copy()),
            {name: keys.encoded() for name, keys in restore.keys.items()},
            restore.positions.dump(),
            restore.jobs.dump(),
            {name: marks.copy() for name, marks in restore.marks.items()},
        )


def load_staged_rows(restores: RestoreTable, section: StagedRows) -> bool:
    """Add a section to its restore; return False if there is no such restore."""
    restore = restores.by_name.get(topic_of(section.stream))
    if restore is None:
        return False
    if isinstance(section, StagedKeyRows):
        restore.keys_of(section.stream).load(section.rows)
    elif isinstance(section, StagedGroupRows):
        for row in section.rows:
            restore.positions.put(*row)
    elif isinstance(section, StagedJobRows):
        restore.jobs.load(section.section.rows)
    else:
        restore.marks.setdefault(section.stream, LetterMarks()).load(section.section)
    return True
