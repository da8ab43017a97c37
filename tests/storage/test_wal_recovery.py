from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from cute_logger.storage.errors import Damaged
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.wal.frame import FrameKind, WalFrameEncoder
from cute_logger.storage.wal.segment import first_header, list_segments, read_header
from cute_logger.storage.wal.wal import Entry, Flush, Wal
from support.extent import extent

from . import wals
from .memory_files import Choose, MemoryFiles, PowerLost, keep_all, keep_nothing
from .wals import flush

pytestmark = pytest.mark.slow

append = partial(wals.append, size=13)
"""Appends entries that are each followed by three bytes of padding."""


def segment(folder: Path, sequence: int = 1) -> Path:
    return folder / f"{sequence:020d}.wal"


def header_size(path: Path) -> int:
    return read_header(OS_FILES.open(str(path)), str(path))[2]


def contents(wal: Wal) -> tuple[list[Entry], int, str | None]:
    return wal.load(wal.first_index, 10**9)(), wal.term, wal.vote


class TestTornTail:
    def make(
        self, folder: Path
    ) -> tuple[int, list[int], list[tuple[list[Entry], int, str | None]]]:
        """Write two flushes, and return where the second starts.

        Also return the end position of each of its frames, and the log's contents up to each.
        """
        wal = Wal.open(str(folder))
        wal.set_hard_state(1, "a")
        append(wal, 3)
        flush(wal)
        wal.close()
        begin = segment(folder).stat().st_size
        wal = Wal.open(str(folder))
        ends, states = [begin], [contents(wal)]
        steps: list[Callable[[], None]] = [
            lambda: append(wal, 1),
            lambda: wal.set_hard_state(2, None),
            lambda: wal.truncate(3),
            lambda: append(wal, 1, term=2, size=50),
            lambda: wal.set_hard_state(3, "b"),
        ]
        for step in steps:
            before = wal.pending_bytes
            step()
            ends.append(ends[-1] + wal.pending_bytes - before)
            states.append(contents(wal))
        flush(wal)
        wal.close()
        assert segment(folder).stat().st_size == ends[-1]
        return begin, ends, states

    @pytest.mark.parametrize("tail", ["cut", "zeros", "garbage", "remains"])
    def test_wherever_the_last_flush_was_torn_its_whole_frames_are_kept(
        self, tmp_path: Path, tail: str
    ) -> None:
        origin = tmp_path / "wal"
        begin, ends, states = self.make(origin)
        self.make(tmp_path / "earlier")
        earlier = segment(tmp_path / "earlier").read_bytes()
        paddings = [3, 0, 0, 6, 7]
        data = segment(origin).read_bytes()
        # The sample has every seventh size, and all near a frame's end, where its padding is.
        near_ends = {end + off for end in ends for off in range(-8, 2)}
        for size in range(begin, len(data) + 1):
            if size % extent(7, 1) and size not in near_ends:
                continue
            folder = tmp_path / f"{size}"
            shutil.copytree(origin, folder)
            rests = {"zeros": bytes(512), "garbage": b"\xa5" * 512, "remains": earlier[size:]}
            rest = rests.get(tail, b"")
            segment(folder).write_bytes(data[:size] + rest)
            kept = sum(end <= size for end in ends) - 1
            if tail != "cut" and kept < len(paddings):
                # Only padding was torn off, or replaced by the same: the frame is whole.
                lost = data[size : max(size, ends[kept + 1] - paddings[kept])]
                kept += rest.startswith(lost)
            wal = Wal.open(str(folder))
            assert contents(wal) == states[kept]
            assert wal.durable_index == wal.last_index
            assert segment(folder).stat().st_size == ends[kept]
            append(wal, 2, term=9)
            flush(wal)
            expected = contents(wal)
            wal.close()
            wal = Wal.open(str(folder))
            assert contents(wal) == expected
            wal.close()

    def test_a_lost_page_before_sound_ones_of_the_same_flush_is_torn(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        begin, ends, states = self.make(folder)
        data = bytearray(segment(folder).read_bytes())
        data[ends[1] : ends[2]] = bytes(ends[2] - ends[1])
        segment(folder).write_bytes(data)
        wal = Wal.open(str(folder))
        assert contents(wal) == states[1]
        assert segment(folder).stat().st_size == ends[1] > begin
        wal.close()

    def test_a_payload_that_copies_the_log_does_not_turn_a_torn_end_into_damage(
        self, tmp_path: Path
    ) -> None:
        other = tmp_path / "other"
        wal = Wal.open(str(other))
        for _ in range(10):
            append(wal, 1)
            flush(wal)
        wal.close()
        copied = segment(other).read_bytes()
        folder = tmp_path / "wal"
        wal = Wal.open(str(folder))
        append(wal, 1)
        flush(wal)
        wal.append(2, 1, copied + bytes(8))
        flush(wal)
        wal.close()
        data = segment(folder).read_bytes()
        segment(folder).write_bytes(data[:-8])
        wal = Wal.open(str(folder))
        assert wal.last_index == 1
        wal.close()


class TestRot:
    def make(self, folder: Path) -> tuple[int, int]:
        """Write two flushes; return the start of each frame, and the start of the second flush."""
        wal = Wal.open(str(folder))
        wal.set_hard_state(1, "a")
        append(wal, 2)
        flush(wal)
        wal.close()
        second = segment(folder).stat().st_size
        wal = Wal.open(str(folder))
        append(wal, 1)
        flush(wal)
        wal.close()
        return header_size(segment(folder)), second

    def damage(self, folder: Path) -> Damaged | None:
        try:
            Wal.open(str(folder)).close()
        except Damaged as damaged:
            return damaged
        return None

    def test_flipped_bit_below_a_durable_mark_is_damage(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        begin, second = self.make(folder)
        path = segment(folder)
        data = path.read_bytes()
        unnoticed = set()
        for position in range(begin, second):
            rotten = bytearray(data)
            rotten[position] ^= 1 << position % 8
            path.write_bytes(rotten)
            damaged = self.damage(folder)
            if damaged is None:
                unnoticed.add(position)
                continue
            assert damaged.path == str(path)
            assert begin <= damaged.position <= position
            assert path.read_bytes() == rotten
        padding = {begin + 40 + 1 + n for n in range(7)}
        padding |= {begin + 48 + 56 * n + 53 + m for n in range(2) for m in range(3)}
        assert unnoticed == padding

    def test_a_flipped_bit_in_the_last_flush_counts_as_torn(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        _, second = self.make(folder)
        data = bytearray(segment(folder).read_bytes())
        data[second + 41] ^= 1
        segment(folder).write_bytes(data)
        wal = Wal.open(str(folder))
        assert wal.last_index == 2
        wal.close()

    def test_a_header_that_does_not_read_back_is_damage(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        begin, _ = self.make(folder)
        data = segment(folder).read_bytes()
        for position in range(begin - 8):
            rotten = bytearray(data)
            rotten[position] ^= 16
            segment(folder).write_bytes(rotten)
            with pytest.raises(Damaged) as caught:
                Wal.open(str(folder))
            assert caught.value.position == 0


class TestHeaderThatMakesNoSense:
    """A header that is invalid despite a valid checksum, as a bug or tampering would leave it."""

    def opened(self, folder: Path, payload: bytes) -> Damaged:
        wal = Wal.open(str(folder))
        append(wal, 3)
        flush(wal)
        wal.close()
        path = segment(folder)
        file = OS_FILES.open(str(path))
        seed = read_header(file, str(path))[1]
        encoder = WalFrameEncoder(seed, position=0, known_durable=0)
        encoder.add(FrameKind.SEGMENT, 0, 0, payload)
        path.write_bytes(b"".join(encoder.buffers()) + path.read_bytes()[header_size(path) :])
        with pytest.raises(Damaged) as caught:
            Wal.open(str(folder))
        return caught.value

    @pytest.mark.parametrize(
        "changes",
        [
            {"version": 2},
            {"sequence": 2},
            {"base_index": 1},
            {"base_index": -1},
            {"last_index": 2**63},
            {"term": -1},
            {"runs": ()},
            {"runs": ((1, 1),)},
            {"runs": ((0, 1), (0, 2))},
            {"runs": ((-1, 1),)},
            {"last_index": 3},
            {"last_index": 3, "extents": ((2, 1, 0, 9),)},
            {"last_index": 3, "extents": ((1, 1, 9, 0),)},
            {"last_index": 3, "extents": ((1, 2, 0, 9),)},
            {"last_index": 3, "extents": ((1, 1, 0, 9), (1, 1, 9, 18))},
            {"last_index": 3, "extents": ((1, 1, 0, 9), (4, 1, 9, 18))},
            {"last_index": 3, "extents": ((1, 1, -8, 9),)},
        ],
    )
    def test_invalid_header_is_damage(self, tmp_path: Path, changes: dict[str, Any]) -> None:
        header = msgspec.structs.replace(first_header(0, 0), **changes)
        damaged = self.opened(tmp_path / "wal", msgspec.msgpack.encode(header))
        assert (damaged.path, damaged.position) == (str(segment(tmp_path / "wal")), 0)

    def test_header_with_a_non_text_vote_is_damage(self, tmp_path: Path) -> None:
        header = msgspec.structs.replace(first_header(0, 0), vote="?")
        payload = msgspec.msgpack.encode(header).replace(b"?", b"\xff")
        assert "cannot decode" in self.opened(tmp_path / "wal", payload).reason


class TestSealedSegments:
    def make(self, folder: Path) -> None:
        """Write segments 1 … 4, one flush of 5 entries in each."""
        wal = Wal.open(str(folder), segment_bytes_max=1)
        for _ in range(4):
            append(wal, 5)
            flush(wal)
        wal.close()
        assert list_segments(OS_FILES, str(folder)) == [1, 2, 3, 4]

    def damage(self, folder: Path, after: int) -> Damaged:
        with pytest.raises(Damaged) as caught:
            Wal.open(str(folder), after=after, after_term=1)
        return caught.value

    @pytest.mark.parametrize("cut", [1, 56, 5 * 56])
    def test_truncated_sealed_segment_is_damaged(self, tmp_path: Path, cut: int) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        path = segment(folder, 3)
        path.write_bytes(path.read_bytes()[:-cut])
        assert self.damage(folder, 5).path == str(path)

    def test_sealed_segment_with_a_bad_last_frame_is_damaged(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        path = segment(folder, 3)
        data = bytearray(path.read_bytes())
        data[-5] ^= 1
        path.write_bytes(data)
        damaged = self.damage(folder, 5)
        assert (damaged.path, damaged.position) == (str(path), len(data) - 56)

    def test_missing_segment_after_the_checkpoint_is_damage(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        segment(folder, 2).unlink()
        assert "entries 6 to 10 are missing" in self.damage(folder, 5).reason
        assert list_segments(OS_FILES, str(folder)) == [1, 3, 4]

    def test_renamed_sealed_segment_is_damaged(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        segment(folder, 4).write_bytes(segment(folder, 3).read_bytes())
        assert "in the header, got 3" in self.damage(folder, 5).reason

    def test_checkpointed_segments_are_not_read_at_start(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        segment(folder, 1).write_bytes(b"")
        wal = Wal.open(str(folder), after=5, after_term=1)
        assert (wal.first_index, wal.last_index) == (1, 20)
        with pytest.raises(Damaged):
            wal.load(2, 1)() if wal.read(2, 1) is None else None
        wal.close()

    @pytest.mark.parametrize("digit", "²٣x")
    def test_file_with_a_foreign_name_is_ignored(self, tmp_path: Path, digit: str) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        (folder / f"{digit * 20}.wal").write_bytes(b"notes")
        Wal.open(str(folder)).close()
        assert list_segments(OS_FILES, str(folder)) == [1, 2, 3, 4]

    def test_a_segment_that_never_got_its_name_is_removed(self, tmp_path: Path) -> None:
        folder = tmp_path / "wal"
        self.make(folder)
        unfinished = folder / f"{5:020d}.wal.new"
        unfinished.write_bytes(b"half a header")
        wal = Wal.open(str(folder), segment_bytes_max=1)
        assert not unfinished.exists()
        append(wal, 1)
        flush(wal)
        assert list_segments(OS_FILES, str(folder)) == [1, 2, 3, 4, 5]
        wal.close()


def test_a_crash_at_any_step_of_a_roll_loses_nothing_durable() -> None:
    for steps in range(9):
        for choose in (keep_nothing, keep_all):
            disk = MemoryFiles()
            wal = Wal.open("data/wal", files=disk, segment_bytes_max=200)
            append(wal, 3)
            flush(wal)
            append(wal, 3, term=2)
            taken = wal.begin_flush()
            assert taken is not None
            disk.steps_max = disk.steps + steps
            try:
                taken.run()
                finished = True
            except PowerLost:
                finished = False
            assert finished == (steps >= 8)
            again = Wal.open("data/wal", files=disk.crash(choose))
            assert again.last_index >= (6 if finished else 3)
            assert again.durable_index == again.last_index


def test_crash_while_emptying_the_log_is_recovered_at_the_next_start() -> None:
    for steps in range(14):
        for choose in (keep_nothing, keep_all):
            disk = MemoryFiles()
            wal = Wal.open("data/wal", files=disk, segment_bytes_max=1)
            wal.set_hard_state(2, "a")
            append(wal, 3)
            flush(wal)
            disk.steps_max = disk.steps + steps
            try:
                Wal.open("data/wal", files=disk, after=9, after_term=2, segment_bytes_max=1)
                finished = True
            except PowerLost:
                finished = False
            assert finished == (steps >= 13)
            again = Wal.open("data/wal", files=disk.crash(choose), after=9, after_term=2)
            assert (again.first_index, again.last_index, again.last_term) == (10, 9, 2)
            assert (again.term, again.vote) == (2, "a")


def test_recovered_entries_are_synced_before_they_count() -> None:
    disk = MemoryFiles()
    wal = Wal.open("data/wal", files=disk)
    append(wal, 3)
    taken = wal.begin_flush()
    assert taken is not None
    disk.steps_max = disk.steps + 1
    with pytest.raises(PowerLost):
        taken.run()
    disk.steps_max = None
    killed = Wal.open("data/wal", files=disk)
    assert killed.durable_index == 3
    after = Wal.open("data/wal", files=disk.crash(keep_nothing))
    assert after.last_index == 3


def test_a_segment_found_at_start_keeps_its_name_although_the_roll_was_not_finished() -> None:
    disk = MemoryFiles()
    wal = Wal.open("data/wal", files=disk, segment_bytes_max=1)
    append(wal, 3)
    flush(wal)
    append(wal, 3)
    taken = wal.begin_flush()
    assert taken is not None
    disk.steps_max = disk.steps + 4
    with pytest.raises(PowerLost):
        taken.run()
    disk.steps_max = None
    killed = Wal.open("data/wal", files=disk)
    assert list_segments(disk, "data/wal") == [1, 2]
    append(killed, 5)
    flush(killed)
    after = Wal.open("data/wal", files=disk.crash(keep_nothing))
    assert after.last_index == 8


@dataclass(frozen=True)
class State:
    """The model: the log's expected contents after some number of changes."""

    base: int
    base_term: int
    entries: tuple[tuple[int, bytes], ...]
    term: int
    vote: str | None

    @property
    def last_index(self) -> int:
        return self.base + len(self.entries)

    def entry(self, index: int) -> tuple[int, bytes]:
        return self.entries[index - self.base - 1]

    def term_at(self, index: int) -> int:
        return self.base_term if index == self.base else self.entry(index)[0]

    def fits(self, after: int, after_term: int) -> bool:
        return self.base <= after <= self.last_index and self.term_at(after) == after_term


class WalMachine(RuleBasedStateMachine):
    """A Wal on a disk that loses power, compared with a list of the states that it went through."""

    def __init__(self) -> None:
        super().__init__()
        self.disk = MemoryFiles()
        self.checkpoint = (0, 0)
        self.numbers = iter(range(10**9))
        self.flush: Flush | None = None
        self.ran = False
        self.loads: list[tuple[Callable[[], list[Entry]], list[Entry]]] = []
        self.dropped = 0

    @initialize(
        segment_bytes_max=st.sampled_from([1, 400, 1500, 10**6]),
        cache_bytes_max=st.sampled_from([1, 300, 10**6]),
    )
    def begin(self, segment_bytes_max: int, cache_bytes_max: int) -> None:
        self.segment_bytes_max, self.cache_bytes_max = segment_bytes_max, cache_bytes_max
        self.open()
        self.state = State(0, 0, (), 0, None)
        self.states = {0: self.state}

    def open(self) -> None:
        self.wal = Wal.open(
            "data/wal",
            files=self.disk,
            after=self.checkpoint[0],
            after_term=self.checkpoint[1],
            segment_bytes_max=self.segment_bytes_max,
            cache_bytes_max=self.cache_bytes_max,
        )

    def changed(self, state: State) -> None:
        self.state = state
        self.states[self.wal.lsn] = state

    @rule(count=st.integers(1, 8), size=st.integers(0, 120), new_term=st.booleans())
    def append(self, count: int, size: int, *, new_term: bool) -> None:
        s = self.state
        term = max(1, s.term_at(s.last_index)) + new_term
        for _ in range(count):
            payload = b"%d" % next(self.numbers) + b"." * size
            self.wal.append(self.state.last_index + 1, term, payload)
            s = self.state
            entries = (*s.entries, (term, payload))
            self.changed(State(s.base, s.base_term, entries, s.term, s.vote))

    @rule(back=st.integers(1, 12))
    def truncate(self, back: int) -> None:
        s = self.state
        from_index = max(s.last_index + 1 - back, self.checkpoint[0] + 1)
        if from_index <= s.last_index:
            self.wal.truncate(from_index)
            entries = s.entries[: from_index - s.base - 1]
            self.changed(State(s.base, s.base_term, entries, s.term, s.vote))

    @rule(vote=st.sampled_from([None, "a", "node-2"]))
    def set_hard_state(self, vote: str | None) -> None:
        s = self.state
        self.wal.set_hard_state(s.term + 1, vote)
        self.changed(State(s.base, s.base_term, s.entries, s.term + 1, vote))

    @rule(ahead=st.integers(0, 10))
    def install(self, ahead: int) -> None:
        """Install another node's checkpoint: make it durable first, then open the log with it."""
        s = self.state
        self.checkpoint = (s.last_index + ahead, s.term_at(s.last_index) + 1)
        self.restart()

    @rule(share=st.floats(0, 1))
    def take_checkpoint(self, share: float) -> None:
        low, high = self.checkpoint[0], self.wal.durable_index
        if self.state.base <= low < high:
            index = low + round((high - low) * share)
            self.checkpoint = (index, self.state.term_at(index))

    @rule(behind=st.integers(0, 10))
    def drop(self, behind: int) -> None:
        index = max(0, self.checkpoint[0] + 1 - behind)
        self.wal.drop_before(index)()
        self.dropped = max(self.dropped, index)

    @precondition(lambda self: self.flush is None)
    @rule()
    def begin_flush(self) -> None:
        self.flush = self.wal.begin_flush()
        self.ran = False

    @precondition(lambda self: self.flush is not None and not self.ran)
    @rule()
    def run_flush(self) -> None:
        assert self.flush is not None
        self.flush.run()
        self.ran = True

    @precondition(lambda self: self.ran)
    @rule()
    def end_flush(self) -> None:
        assert self.flush is not None
        self.wal.end_flush(self.flush)
        self.flush, self.ran = None, False

    @rule()
    def flush_all(self) -> None:
        while True:
            if self.flush is None:
                self.begin_flush()
            if self.flush is None:
                break
            if not self.ran:
                self.run_flush()
            self.end_flush()
        assert self.wal.durable_lsn == self.wal.lsn
        assert self.wal.durable_index == self.wal.last_index
        assert self.wal.pending_bytes == 0

    def expected(self, start: int, end: int) -> list[Entry]:
        return [Entry(p, i, t) for i in range(start, end) for t, p in [self.state.entry(i)]]

    @rule(
        low=st.floats(0, 1),
        length=st.integers(0, 20),
        bytes_max=st.integers(0, 2000),
        now=st.booleans(),
    )
    def read(self, low: float, length: int, bytes_max: int, *, now: bool) -> None:
        wal = self.wal
        start = wal.first_index + round((wal.last_index + 1 - wal.first_index) * low)
        end = start + length
        want = self.expected(start, min(end, wal.last_index + 1))
        in_memory = wal.read(start, bytes_max, end)
        if in_memory is not None:
            assert in_memory == want[: len(in_memory)]
            assert bool(in_memory) == bool(want)
        load = wal.load(start, bytes_max, end)
        if now:
            loaded = load()
            assert loaded == want[: len(loaded)]
            assert bool(loaded) == bool(want)
        else:
            self.loads.append((load, want))

    @precondition(lambda self: self.loads)
    @rule()
    def run_loads(self) -> None:
        for load, want in self.loads:
            loaded = load()
            assert loaded == want[: len(loaded)]
            assert bool(loaded) == bool(want) or not self.holds(want[0])
        self.loads.clear()

    def holds(self, entry: Entry) -> bool:
        s = self.state
        if not self.wal.first_index <= entry.index <= s.last_index:
            return False
        return s.entry(entry.index) == (entry.term, entry.payload)

    @rule(data=st.data(), lose_power_while_flushing=st.booleans(), only_killed=st.booleans())
    def crash(
        self, data: st.DataObject, *, lose_power_while_flushing: bool, only_killed: bool
    ) -> None:
        if lose_power_while_flushing and self.flush is None:
            self.begin_flush()
        if lose_power_while_flushing and self.flush is not None and not self.ran:
            self.disk.steps_max = self.disk.steps + data.draw(st.integers(0, 7))
            try:
                self.flush.run()
                self.ran = True
            except PowerLost:
                pass
        self.disk.steps_max = None
        choose: Choose = lambda low, high: data.draw(st.integers(low, high))  # noqa: E731
        if not only_killed:
            self.disk = self.disk.crash(choose)
        self.restart()

    def restart(self) -> None:
        low, high = self.wal.durable_lsn, self.wal.durable_lsn
        if self.flush is not None:
            low, high = (self.flush.lsn if self.ran else low), self.flush.lsn
        possible = [self.states[lsn] for lsn in range(low, high + 1)]
        self.flush, self.ran = None, False
        self.loads.clear()
        self.open()
        after, after_term = self.checkpoint
        possible = [
            s if s.fits(after, after_term) else State(after, after_term, (), s.term, s.vote)
            for s in possible
        ]
        self.state = next((s for s in possible if self.agrees(s)), possible[0])
        assert self.agrees(self.state)
        assert self.wal.durable_index == self.wal.last_index
        self.states = {self.wal.lsn: self.state}

    def agrees(self, s: State) -> bool:
        wal = self.wal
        if (wal.last_index, wal.term, wal.vote) != (s.last_index, s.term, s.vote):
            return False
        first = wal.first_index
        found: list[Entry] = []
        while first + len(found) <= wal.last_index:
            more = wal.load(first + len(found), 10**9)()
            if not more:
                return False
            found += more
        return found == [
            Entry(p, i, t) for i in range(first, s.last_index + 1) for t, p in [s.entry(i)]
        ]

    @invariant()
    def bounds_and_terms_are_those_of_the_model(self) -> None:
        wal, s = self.wal, self.state
        assert (wal.last_index, wal.term, wal.vote) == (s.last_index, s.term, s.vote)
        assert s.base < wal.first_index <= max(s.base + 1, self.dropped)
        for index in range(wal.first_index - 1, wal.last_index + 1):
            assert wal.term_at(index) == s.term_at(index)

    @invariant()
    def what_is_called_durable_is(self) -> None:
        wal = self.wal
        assert wal.durable_lsn <= wal.lsn
        assert wal.durable_index <= wal.last_index
        durable = self.states[wal.durable_lsn]
        if durable.base == self.state.base:
            for index in range(self.state.base + 1, wal.durable_index + 1):
                assert durable.entry(index) == self.state.entry(index)


@pytest.mark.seeded
def test_nothing_durable_is_ever_lost_or_mixed() -> None:
    run_state_machine_as_test(  # type: ignore[no-untyped-call]
        WalMachine,
        settings=settings(
            max_examples=extent(50, 150),
            stateful_step_count=40,
            suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
        ),
    )
