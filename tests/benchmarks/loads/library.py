"""The log as a library, beside `sqlite3` at equal durability."""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.figures import check_idle, publish_table, shown
from benchmarks.tools import report
from benchmarks.tools.trial import Trial
from cute_logger.storage import BATCH_HEADER_SIZE, Log, Record
from cute_logger.storage.platforms import sync_data

VALUE = bytes(range(100))
BATCH = 100
OURS, PEER, CONTROL = "`Log`", "`sqlite3`", "plain file"
ELAPSED, CPU = "µs", "CPU µs"


class OurLog:
    def __init__(self, path: Path) -> None:
        self._log = Log.open(str(path))
        self.commit = self._log.sync
        self.close = self._log.close

    def append(self, count: int) -> None:
        self._log.append_records([Record(VALUE) for _ in range(count)], timestamp=1000)

    def scan(self) -> int:
        return sum(len(record.value) for record in self._log.records())

    def read(self, offset: int) -> bytes:
        return next(self._log.records(offset)).value


class SqliteLog:
    """A table with a record's fields, in SQLite's fastest mode that syncs each commit."""

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(path)
        self._db.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON;"
            " CREATE TABLE log (id INTEGER PRIMARY KEY, timestamp, key, value, headers)"
        )
        self.commit = self._db.commit
        self.close = self._db.close

    def append(self, count: int) -> None:
        rows = [(1000, VALUE) for _ in range(count)]
        self._db.executemany("INSERT INTO log (timestamp, value) VALUES (?, ?)", rows)

    def scan(self) -> int:
        return sum(len(row[3]) for row in self._db.execute("SELECT * FROM log ORDER BY id"))

    def read(self, offset: int) -> bytes:
        return self._db.execute("SELECT * FROM log WHERE id = ?", [offset + 1]).fetchone()[3]


class PlainFile:
    """The control: the least that a durable append to a growing file costs."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def append(self, count: int) -> None:
        os.write(self._fd, bytes(BATCH_HEADER_SIZE) + count * VALUE)

    def commit(self) -> None:
        sync_data(self._fd)

    def close(self) -> None:
        os.close(self._fd)


def library(
    trial: Trial, records: int = 50_000, calls: int = 500, rounds: int = 5, write: int = 1
) -> None:
    """Measure `storage.Log` beside `sqlite3`: durable appends, a scan, and reads by offset.

    Records have 100 bytes, and are read from the page cache. With `--write 1`, RESULTS.md is
    updated; that needs an idle machine.
    """
    if write:
        check_idle()
    for batch in (1, BATCH):
        folder = trial.folder / str(batch)
        folder.mkdir()
        _measure_all(trial, folder, batch, records - records % batch, calls, rounds)
        shutil.rmtree(folder)
    if write:
        publish(trial.rounds)


def _measure_all(
    trial: Trial, folder: Path, batch: int, records: int, calls: int, rounds: int
) -> None:
    chance = random.Random(0)
    offsets = [chance.randrange(records) for _ in range(4 * calls)]

    def scan(log: OurLog | SqliteLog) -> float:
        assert log.scan() == records * len(VALUE)
        return records / 1000

    def read(log: OurLog | SqliteLog) -> float:
        for offset in offsets:
            assert log.read(offset) == VALUE
        return len(offsets)

    def append(log: OurLog | SqliteLog | PlainFile) -> float:
        for _ in range(calls):
            log.append(batch)
            log.commit()
        return calls

    with ExitStack() as stack:
        logs = {
            name: stack.enter_context(closing(kind(folder / kind.__name__)))
            for name, kind in {OURS: OurLog, PEER: SqliteLog, CONTROL: PlainFile}.items()
        }
        for log in logs.values():
            for _ in range(records // batch):
                log.append(batch)
            log.commit()
        for title, work, names in (
            ("scan 1,000 records", scan, [OURS, PEER]),
            ("read one record by offset", read, [OURS, PEER]),
            ("append a batch and sync", append, [OURS, PEER, CONTROL]),
        ):
            row = f"{title}, batches of {batch}"
            trial.compare(f"{row}: {OURS}", f"{row}: {PEER}")
            for _ in range(rounds):
                for name in chance.sample(names, len(names)):
                    trial.note(f"{row}: {name}", _measure(work, logs[name]))


def _measure(work: Callable[..., float], log: object) -> dict[str, float]:
    """Return the time for one unit of `work`, which returns its number of units."""
    start, cpu_start = time.perf_counter(), time.process_time()
    units = work(log)
    return {
        ELAPSED: 1e6 * (time.perf_counter() - start) / units,
        CPU: 1e6 * (time.process_time() - cpu_start) / units,
    }


def publish(rounds: dict[str, dict[str, list[float]]]) -> None:
    def cell(row: str, column: str) -> str:
        return shown(rounds[row][column]) if row in rounds else ""

    columns = [(name, column) for column in (ELAPSED, CPU) for name in (OURS, PEER, CONTROL)]
    titles = sorted({row.partition(":")[0] for row in rounds})
    rows = [[row, *(cell(f"{row}: {name}", column) for name, column in columns)] for row in titles]
    publish_table("library", report.table(["", *map(", ".join, columns)], rows))
