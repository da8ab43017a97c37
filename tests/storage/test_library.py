"""`storage.Log` with wrong arguments, old data, and several objects in one process."""

from __future__ import annotations

import fcntl
import os
import time
import uuid
from datetime import UTC, datetime
from pathlib import Path
from types import MappingProxyType
from unittest.mock import Mock

import pytest

from cute_logger.storage import (
    OS_FILES,
    CorruptBatch,
    Damaged,
    Log,
    LogConfig,
    LogMisuse,
    LogOutdated,
    LogState,
    OffsetOutOfRange,
    Record,
    UndecodableBatch,
    build_batch,
    compact,
    encode_records,
)
from cute_logger.storage.batches.record import decode_rows
from cute_logger.storage.filesystem import FileSystemWrapper
from cute_logger.storage.library import locks, view
from cute_logger.storage.log.log import Log as NodeLog

pytestmark = pytest.mark.slow

SMALL = LogConfig(segment_bytes_max=500, index_interval_bytes=100)
FIRST = f"{0:020d}.log"
CHANGES = {
    "append": lambda log: log.append_records([b"new"]),
    "roll": lambda log: log.roll(begins=True),
    "trim": lambda log: (log.trim(9), log.remove_trimmed()),
    "compact": compact,
}


@pytest.fixture(params=["byte locks", "flock", "no kernel locks"])
def each_lock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "flock":
        monkeypatch.setattr(locks, "HAS_BYTE_LOCKS", False)
    if request.param == "no kernel locks":
        monkeypatch.setattr(locks, "_supports", lambda folder, probe: False)


def filled(folder: Path | str, **options: object) -> Log:
    """Return an open log of ten synced records with one key, in three segments."""
    log = Log.open(folder, SMALL, **options)
    for number in range(10):
        log.append_records([Record(str(number), "key")], timestamp=number)
    log.sync()
    return log


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def values(log: Log, start: int | None = None) -> list[bytes | None]:
    return [record.value for record in log.records(start)]


def stored(folder: Path) -> list[bytes | None]:
    with Log.open(folder, read_only=True) as log:
        return values(log)


def unchecked_batch(log: Log, records: list[Record]):
    """Return the log's next batch as 0.9.0 built it."""
    return build_batch(
        encode_records(records),
        count=len(records),
        base_offset=log.log_end_offset,
        timestamp=1,
        max_timestamp=1,
        chain=log.last_digest,
    )


@pytest.mark.quick
def test_text_is_stored_as_bytes_and_dated_now(tmp_path: Path) -> None:
    headers = MappingProxyType({"id": uuid.UUID(int=1)})
    before = time.time_ns() // 10**6
    with Log.open(tmp_path) as log:
        batch = log.append_records(iter([Record("é", "k", headers), "bare", bytearray(b"b")]))
    assert before <= batch.timestamp <= time.time_ns() // 10**6
    assert decode_rows(batch.body) == [
        (b"k", "é".encode(), {"id": str(uuid.UUID(int=1))}, None),
        (None, b"bare", None, None),
        (None, b"b", None, None),
    ]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda log: log.append_records([b"", Record({"a": 1})]), r"records\[1\].value.*json"),
        (lambda log: log.append_records([Record(b"", 7)]), "key: expected bytes"),
        (lambda log: log.append_records([Record(b"", headers={"a": 1})]), "headers: expected str"),
        (lambda log: log.append_records([Record(b"", timestamp=1.5)]), "milliseconds"),
        (lambda log: log.append_records([b""], timestamp=time.time()), "milliseconds"),
        (lambda log: log.append_records(["\ud800"]), "pass bytes"),
        (lambda log: log.append_records([bytes(2**24)]), "fewer or smaller"),
        (lambda log: log.append_records([]), "at least one"),
        (lambda log: log.append_records("text"), "a list of records"),
        (lambda log: log.append(b"x"), "append_records"),
        (lambda log: log.append([Record(b"x")]), "append_records"),
        (lambda log: log.trim("2"), "expected an offset"),
        (lambda log: log.trim(float("nan")), "expected an offset"),
        (lambda log: log.remove_trimmed(5), "LogState"),
        (lambda log: log.compact(tombstones_below="5"), "expected an int"),
    ],
)
def test_misuse_changes_nothing(tmp_path: Path, call, message: str) -> None:
    with filled(tmp_path) as log:
        before = contents(tmp_path)
        with pytest.raises((TypeError, ValueError), match=message):
            call(log)
        assert contents(tmp_path) == before
        assert log.append_records([b"more"]).base_offset == 10


@pytest.mark.quick
def test_closed_and_read_only_logs_refuse_writes(tmp_path: Path) -> None:
    closed = filled(tmp_path)
    closed.close()
    with Log.open(tmp_path, read_only=True) as reader:
        for call in [*CHANGES.values(), Log.sync]:
            with pytest.raises(LogMisuse, match="closed"):
                call(closed)
            with pytest.raises(LogMisuse, match="read-only"):
                call(reader)
    with pytest.raises(FileNotFoundError):
        Log.open(tmp_path / "missing", read_only=True)


@pytest.mark.quick
def test_open_removes_only_its_own_unfinished_files(tmp_path: Path) -> None:
    others = {"settings.new", f"{0:020d}.json.new", f"{FIRST}.bak.new"}
    for name in [*others, f"{0:020d}-1.log.new", f"{0:020d}-1.times.new"]:
        (tmp_path / name).touch()
    Log.open(tmp_path).close()
    assert contents(tmp_path).keys() == others


def test_text_of_an_earlier_release_is_read_and_compacted(tmp_path: Path) -> None:
    with Log.open(tmp_path) as log:
        large = unchecked_batch(log, 20 * [Record(1000 * "é")])
        log.append([large])
        log.append([unchecked_batch(log, [Record("old", "key")])])
        log.append_records([Record(b"new", b"key")])
        text = 1000 * "é".encode()
        assert values(log, 19) == [text, b"old", b"new"]
        assert log.read(20, 1)[0].records()[0].key == b"key"
        log.roll(begins=True)
        log.compact()
        assert values(log) == [*20 * [text], b"new"]
    with pytest.raises(CorruptBatch):
        decode_rows(large.body)  # the check of a node's requests


def test_reader_continues_after_an_undecodable_batch(tmp_path: Path) -> None:
    with filled(tmp_path) as log:
        log.append([unchecked_batch(log, 20 * [Record(7)])])
        log.append_records([b"after"])
        for start in (0, 10, 15):
            with pytest.raises(UndecodableBatch, match="offsets 10 to 29") as raised:
                values(log, start)
            assert values(log, raised.value.next_offset) == [b"after"]


@pytest.mark.usefixtures("each_lock")
@pytest.mark.parametrize("change", ["append", "roll", "compact"])
def test_outdated_object_changes_nothing(tmp_path: Path, change: str) -> None:
    with filled(tmp_path) as old, Log.open(tmp_path, SMALL) as new:
        time.sleep(1.2 * view._TICK_S)
        old.sync()  # from now on it relies on the folder's times
        CHANGES[change](new)
        before = contents(tmp_path)
        for call in CHANGES.values():
            with pytest.raises(LogOutdated, match="reopen"):
                call(old)
        assert old.sync().log_end_offset == 10
        old.close()
        assert contents(tmp_path) == before
        new.append_records([b"last"])


@pytest.mark.usefixtures("each_lock")
@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("is_vouched", [False, True])
def test_open_repairs_nothing_beside_a_writer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, read_only: bool, is_vouched: bool
) -> None:
    with filled(tmp_path) as writer:
        state = writer.sync() if is_vouched else None
        for path in [*tmp_path.glob("*.index"), *tmp_path.glob("*.times")]:
            path.unlink()
        unfinished = tmp_path / f"{0:020d}-1.log.new"
        unfinished.touch()
        with max(tmp_path.glob("*.log")).open("ab") as file:
            file.write(500 * b"torn")
        before = contents(tmp_path)
        with Log.open(tmp_path, SMALL, vouched=state, read_only=read_only) as second:
            assert len(values(second)) == 10
            assert second.find_timestamp(9) == 9
        assert contents(tmp_path) == before
        assert not caplog.records
        with Log.open(tmp_path, SMALL, vouched=state) as successor:
            successor.append_records([b"next"])
        assert not unfinished.exists()
        assert b"torn" not in b"".join(contents(tmp_path).values())
        assert stored(tmp_path)[9:] == [b"9", b"next"]


def test_torn_tail_replaced_by_as_many_bytes_is_a_change(tmp_path: Path) -> None:
    with Log.open(tmp_path) as crashed:
        size = crashed.append_records([b"a"]).size
        os.truncate(tmp_path / FIRST, 2 * size)
        with Log.open(tmp_path) as first, Log.open(tmp_path) as second:
            first.append_records([b"b"])
            for _ in range(2):
                with pytest.raises(LogOutdated):
                    second.append_records([b"c"])
    assert stored(tmp_path) == [b"a", b"b"]


def test_rollback_and_as_many_new_bytes_is_a_change(tmp_path: Path) -> None:
    with filled(tmp_path) as old:
        state = old.sync()
        old.append_records([b"a"])
        with Log.open(tmp_path, vouched=state) as new:
            new.append_records([b"b"])
        for call in (CHANGES["append"], Log.sync):
            with pytest.raises(LogOutdated):
                call(old)


@pytest.mark.usefixtures("each_lock")
def test_identical_files_in_place_of_removed_ones_are_a_change(tmp_path: Path) -> None:
    with filled(tmp_path) as old, filled(tmp_path, vouched=LogState()), pytest.raises(LogOutdated):
        old.append_records([b"into a removed file"])


def test_state_of_another_log_truncates_nothing(tmp_path: Path) -> None:
    filled(tmp_path).close()
    before = contents(tmp_path)
    with pytest.raises(Damaged):
        Log.open(tmp_path, vouched=LogState(0, 1, ((0, 150),)))
    assert contents(tmp_path) == before


def test_state_of_a_reopened_compacted_log_is_a_checkpoint(tmp_path: Path) -> None:
    with filled(tmp_path) as log:
        log.compact()
        state = log.sync()
    with Log.open(tmp_path) as log:
        assert log.sync() == state


def test_reader_follows_compaction_and_trim(tmp_path: Path) -> None:
    with (
        filled(tmp_path) as writer,
        Log.open(tmp_path, read_only=True) as reader,
        Log.open(tmp_path, read_only=True) as late_reader,
        Log.open(tmp_path) as outdated,
    ):
        writer.compact()
        writer.remove_trimmed()
        assert values(reader) == [b"7", b"8", b"9"]
        with pytest.raises(LogOutdated):
            values(outdated)
        CHANGES["trim"](writer)
        with pytest.raises(OffsetOutOfRange):
            values(late_reader, 0)
        assert values(late_reader) == [b"8", b"9"]


def test_relative_folder_survives_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "elsewhere/log").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    with filled("log") as log:
        monkeypatch.chdir("elsewhere")
        log.roll()
        log.append_records([b"last"])
    assert stored(tmp_path / "log")[-1] == b"last"


def test_folder_with_a_trailing_slash_gets_a_durable_name(tmp_path: Path) -> None:
    synced: list[str] = []
    files = FileSystemWrapper(OS_FILES)
    files.sync_folder = synced.append
    filled(f"{tmp_path}/log/", files=files).close()
    assert str(tmp_path) in synced


def test_removed_folder_takes_no_more_records(tmp_path: Path) -> None:
    with filled(tmp_path / "log") as log:
        OS_FILES.remove_folder(str(tmp_path / "log"))
        with pytest.raises(LogOutdated, match="removed"):
            log.append_records([b"lost"])


@pytest.mark.skipif(not locks.HAS_BYTE_LOCKS, reason="the write lock is the folder's flock")
def test_program_may_flock_the_folder_itself(tmp_path: Path) -> None:
    fd = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_EX)
    filled(tmp_path).close()
    os.close(fd)
    assert len(stored(tmp_path)) == 10


def test_log_of_a_node_takes_no_lock_and_no_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(fcntl, "fcntl")
    monkeypatch.delattr(fcntl, "flock")
    before = len(os.listdir("/dev/fd"))
    with NodeLog.open(str(tmp_path), vouched=LogState()) as log:
        assert len(os.listdir("/dev/fd")) <= before
        log.append([unchecked_batch(log, [Record(b"")])])
        log.sync()


def test_first_record_is_read_without_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths = []
    pread = os.pread
    with Log.open(tmp_path) as log:
        for _ in range(50):
            log.append_records([bytes(1000)])
        monkeypatch.setattr(os, "pread", lambda *call: lengths.append(call[1]) or pread(*call))
        assert next(log.records(10)).offset == 10
    assert 0 < sum(lengths) < 8192


def test_computed_offset_is_rounded_down(tmp_path: Path) -> None:
    with filled(tmp_path) as log:
        log.trim(0.79 * log.log_end_offset)
        assert values(log) == [b"7", b"8", b"9"]
        assert LogState.from_list(log.sync().to_list()).log_start_offset == 7


@pytest.mark.usefixtures("each_lock")
def test_program_may_archive_the_segments_that_it_has_trimmed(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    with filled(folder) as log:
        log.trim(4)
        (folder / FIRST).rename(tmp_path / FIRST)
        log.append_records([b"last"])
        log.remove_trimmed()
        assert stored(folder) == values(log)
        min(folder.glob("*.log")).unlink()
        log.append_records([b"late"])
        assert stored(folder) == values(log) == [b"8", b"9", b"last", b"late"]


@pytest.mark.usefixtures("each_lock")
@pytest.mark.parametrize("call", [*CHANGES.values(), Log.sync])
def test_writer_continues_after_a_trim_by_another_object(tmp_path: Path, call) -> None:
    with filled(tmp_path) as writer:
        with Log.open(tmp_path) as job:
            CHANGES["trim"](job)
        call(writer)
        assert writer.first_offset == 8 <= writer.log_start_offset
        writer.append_records([b"last"])
        state = writer.sync()
    assert min(contents(tmp_path)).startswith(f"{8:020d}")
    with Log.open(tmp_path, vouched=state) as log:
        assert values(log)[-1] == b"last"


def test_read_of_a_removed_segment_is_out_of_range(tmp_path: Path) -> None:
    filled(tmp_path).close()
    with Log.open(tmp_path) as writer:
        (tmp_path / FIRST).unlink()
        with pytest.raises(OffsetOutOfRange):
            values(writer, 0)
        assert values(writer) == stored(tmp_path)


@pytest.mark.parametrize("case", ["vouched", "gap", "gap after a trim", "append"])
def test_other_removals_outdate_the_writer(tmp_path: Path, case: str) -> None:
    with filled(tmp_path) as log:
        state = log.sync() if case == "vouched" else None
    with Log.open(tmp_path, vouched=state) as writer:
        if case == "gap after a trim":
            writer.trim(4)
        if case == "append":
            with Log.open(tmp_path) as other:
                other.append_records([b"other"])
        sorted(tmp_path.glob("*.log"))[1 if "gap" in case else 0].unlink()
        with pytest.raises(LogOutdated):
            writer.append_records([b"late"])


@pytest.mark.skipif(not locks.HAS_BYTE_LOCKS, reason="each write locks the folder by its name")
def test_folder_that_was_replaced_takes_no_more_records(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    with filled(folder) as log:
        old = folder.rename(tmp_path / "old")
        folder.mkdir()
        for path in old.iterdir():
            path.rename(folder / path.name)
        with pytest.raises(LogOutdated):
            log.append_records([b"under the lock of the old folder"])


def test_appends_neither_open_nor_list_the_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with filled(tmp_path) as log:
        log.roll(begins=True)
        with monkeypatch.context() as patch:
            patch.delattr(os, "listdir")
            if locks.HAS_BYTE_LOCKS:
                patch.delattr(os, "open")
            log.append_records([b"a"])
            log.append_records([b"b"])
        assert values(log, 10) == [b"a", b"b"]


@pytest.mark.parametrize("owns_folder", [True, False])
def test_roll_within_one_tick_of_the_clock_is_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owns_folder: bool
) -> None:
    if not owns_folder:
        monkeypatch.setattr(os, "utime", Mock(side_effect=PermissionError))
    for _ in range(5):
        with Log.open(tmp_path) as old:
            old.append_records([b"a"])
            old.append_records([b"b"])
            (tmp_path / f"{old.log_end_offset:020d}.log").touch()
            with pytest.raises(LogOutdated):
                old.append_records([b"into a sealed segment"])


def test_scan_of_single_records_agrees_with_the_batches(tmp_path: Path) -> None:
    others = [[Record("text")], [Record(b"a"), Record(b"b")], [Record(bytes(3000))]]
    with Log.open(tmp_path, LogConfig(20_000)) as log:
        for other in others:
            for number in range(100):
                record = Record(b"%d" % number, b"key", {"a": "b"}, number % 2 or None)
                log.append_records([record], timestamp=number)
            log.append([unchecked_batch(log, other)])
        expected = [record for batch in log.read(0, 10**6) for record in batch.records()]
        assert len(expected) == 304
        for start in range(0, 304, 7):
            assert list(log.records(start)) == expected[start:]
        with (tmp_path / FIRST).open("r+b") as file:
            file.seek(file.read().index(b"\xc4\x0290") + 2)
            file.write(b"8")
        with pytest.raises(Damaged, match="checksum"):
            values(log)


def test_wrong_calls_name_the_right_ones(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"call Log\.open\('folder'\)"):
        Log("folder")
    for name in ("segment_bytes_max", "index_interval_bytes"):
        with pytest.raises(TypeError, match=f"{name}: expected bytes as an int"):
            LogConfig(**{name: "64MiB"})
    with Log.open(tmp_path) as log:
        log.append_records(["a"], timestamp=5)
        with pytest.raises(TypeError, match=r"pass int\(moment\.timestamp\(\) \* 1000\)"):
            log.find_timestamp(datetime.now(UTC))
        assert [log.find_timestamp(each) for each in (4.5, 5, 6)] == [0, 0, 1]
