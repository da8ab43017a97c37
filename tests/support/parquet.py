"""Helpers for `cute history copy`: read its Parquet files directly, and kill it at a chosen step.

`python -m support.parquet STEP ARGUMENT…` runs `cute`, and exits abruptly before that step.
"""

from __future__ import annotations

import inspect
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq

from cute_logger.client import AsyncClient
from cute_logger.commands.backup.location import Folder, ObjectStorage
from cute_logger.commands.cli.main import main

KILLED = 137
STEPS = {
    Folder: ("upload", "create", "move", "remove"),
    ObjectStorage: ("upload", "write", "create", "move", "remove"),
    AsyncClient: ("lease", "commit_offset", "release_lease", "trim"),
    os: ("link", "unlink", "replace"),
}


class Row(NamedTuple):
    partition: int
    generation: int
    offset: int
    key: bytes | None
    value: bytes | None
    pairs: tuple
    timestamp: int
    index: int


def rows_in(location: Path, stream: str) -> list[Row]:
    """Return the rows of all files in a stream's folder, sorted, with any duplicates."""

    def data(row: dict[str, Any], name: str) -> bytes | None:
        assert None in (row[name], row[f"{name}_bytes"])
        return row[f"{name}_bytes"] if row[name] is None else row[name].encode()

    rows = []
    for path in location.glob(f"stream={stream}/*/*"):
        table = pq.ParquetFile(path).read()
        times = table["timestamp"].cast(pa.int64()).to_pylist()
        for row, ms in zip(table.drop_columns("timestamp").to_pylist(), times, strict=True):
            pairs = tuple((h["name"], h["value_bytes"] or h["value"]) for h in row["headers"])
            where = (row["partition"], row["generation"], row["offset"])
            ms = row["timestamp_ms"] if ms is None else ms
            rows.append(
                Row(*where, data(row, "key"), data(row, "value"), pairs, ms, row["raft_index"])
            )
    return sorted(rows, key=lambda row: row[:3])


@contextmanager
def before_step(step: int, act: Callable[[], object]) -> Iterator[None]:
    """Call `act` just before the copy's `step`-th change to the history location or the cluster."""
    numbers = itertools.count()

    def counted(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            is_ours = not inspect.isbuiltin(original) or "_history" in str(arguments[0])
            if is_ours and next(numbers) == step:  # nodes in this process use `os` too
                act()
            return original(*arguments, **options)

        return call

    with ExitStack() as stack:
        for owner, names in STEPS.items():
            for name in names:
                stack.enter_context(mock.patch.object(owner, name, counted(getattr(owner, name))))
        yield


if __name__ == "__main__":
    with before_step(int(sys.argv[1]), lambda: os._exit(KILLED)):
        main(sys.argv[2:])
