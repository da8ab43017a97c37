"""Several `storage.Log` objects, wrong types and crashes, against a list of records."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from cute_logger.storage import OS_FILES, Log, LogConfig, LogOutdated, Record
from support.extent import extent

from .memory_files import MemoryFiles, PowerLost, keep_all, keep_nothing

pytestmark = pytest.mark.slow

CONFIG = LogConfig(segment_bytes_max=400, index_interval_bytes=100)
OBJECTS = 3

slots = st.integers(0, OBJECTS - 1)
records = st.builds(
    Record,
    st.sampled_from([b"a", "b", "é", None, 150 * b"c"]),
    st.sampled_from([None, b"x", "x", "y"]),
    st.just({}),
    st.none(),
)
batches = st.lists(records, min_size=1, max_size=3)
wrong_records = st.sampled_from(
    [
        7,
        Record(7),
        Record([b"a"]),
        Record(b"", 1.5),
        Record("\ud800"),
        Record(b"", None, {1: ""}),
        Record(b"", None, {"a": b""}),
        Record(b"", timestamp=2**63),
        Record(b"", timestamp="now"),
    ]
)


def as_bytes(data: bytes | str | None) -> bytes | None:
    return data.encode() if isinstance(data, str) else data


class SharedLog(RuleBasedStateMachine):
    """Only a trim, a compaction, or a power loss before its sync may remove a record."""

    def __init__(self) -> None:
        super().__init__()
        self.root = tempfile.mkdtemp()
        self.folder = f"{self.root}/log"
        self.model: list[tuple[bytes | None, bytes | None]] = []
        """The key and value at each offset."""
        self.removable: set[int] = set()
        self.synced_end = 0
        self.opened: list[Log] = []
        self.logs: dict[int, Log] = {}
        self.current: set[int] = set()
        """The objects that must be able to write: no other has written since they opened."""

    @initialize(is_real=st.booleans())
    def begin(self, is_real: bool) -> None:
        self.files = OS_FILES if is_real else MemoryFiles()
        for slot in range(OBJECTS):
            self.open(slot)

    def teardown(self) -> None:
        for log in self.opened:
            log.close()
        shutil.rmtree(self.root)

    def open(self, slot: int) -> None:
        self.logs[slot] = Log.open(self.folder, CONFIG, files=self.files)
        self.opened.append(self.logs[slot])
        self.current.add(slot)

    def contents(self) -> dict[str, bytes]:
        found = {}
        for name in self.files.listdir(self.folder):
            with closing(self.files.open(f"{self.folder}/{name}")) as file:
                found[name] = file.read_at(0, file.size())
        return found

    def write(self, slot: int, call: Callable[[Log], object]) -> None:
        """Make the call; if its object is outdated, again with a new one."""
        before = self.contents()
        try:
            call(self.logs[slot])
        except LogOutdated:
            assert slot not in self.current
            assert self.contents() == before
            self.open(slot)
            call(self.logs[slot])
        self.current = {slot}

    @rule(slot=slots, closes=st.booleans())
    def reopen(self, slot: int, closes: bool) -> None:
        if closes:
            self.logs[slot].close()
        before = self.contents()
        self.open(slot)
        if self.contents() != before:  # it was the only writer, and has repaired the files
            self.current = {slot}

    @rule(slot=slots, batch=batches, syncs=st.booleans())
    def append(self, slot: int, batch: list[Record], syncs: bool) -> None:
        self.model += [(as_bytes(record.key), as_bytes(record.value)) for record in batch]
        self.write(slot, lambda log: log.append_records(batch, timestamp=1))
        if syncs:
            self.sync(slot)

    @rule(slot=slots, batch=batches, wrong=wrong_records)
    def append_wrong_type(self, slot: int, batch: list[Record], wrong: object) -> None:
        before = self.contents()
        with pytest.raises((TypeError, ValueError)):
            self.logs[slot].append_records([*batch, wrong])
        assert self.contents() == before

    @rule(slot=slots)
    def sync(self, slot: int) -> None:
        try:
            self.synced_end = max(self.synced_end, self.logs[slot].sync().log_end_offset)
        except LogOutdated:
            assert slot not in self.current

    @rule(slot=slots, begins=st.booleans())
    def roll(self, slot: int, begins: bool) -> None:
        self.write(slot, lambda log: log.roll(begins=begins))

    @rule(slot=slots, share=st.floats(0, 1))
    def trim(self, slot: int, share: float) -> None:
        before = int(share * self.logs[slot].log_end_offset)
        self.removable.update(range(before))
        self.write(slot, lambda log: log.trim(before))

    @rule(slot=slots)
    def remove_trimmed(self, slot: int) -> None:
        self.write(slot, Log.remove_trimmed)

    @rule(slot=slots)
    def compact(self, slot: int) -> None:
        newest = {key: offset for offset, (key, _) in enumerate(self.model)}
        for offset, (key, _) in enumerate(self.model):
            if key is not None and offset < newest[key]:
                self.removable.add(offset)
        self.write(slot, Log.compact)

    @rule(slot=slots, other=slots, batch=batches)
    def restore_checkpoint(self, slot: int, other: int, batch: list[Record]) -> None:
        self.append(slot, batch, syncs=True)
        state = self.logs[slot].sync()
        self.write(other, lambda log: log.append_records(batch, timestamp=1))
        with Log.open(self.folder, CONFIG, files=self.files, vouched=state) as log:
            log.append_records([b"restored"], timestamp=1)
            log.sync()
        self.model.append((None, b"restored"))
        self.current.clear()

    @rule(size=st.sampled_from([1, 96, 104]))
    def another_process_dies_in_a_write(self, size: int) -> None:
        stores = [name for name in self.files.listdir(self.folder) if name.endswith(".log")]
        if stores:
            with closing(self.files.open(f"{self.folder}/{stores[-1]}")) as file:
                file.write_at(file.size(), [size * b"?"])
            self.current.clear()

    @precondition(lambda self: self.files is not OS_FILES)
    @rule(slot=slots, batch=batches, steps=st.integers(0, 20), keeps=st.booleans())
    def lose_power(self, slot: int, batch: list[Record], steps: int, keeps: bool) -> None:
        self.files.steps_max = self.files.steps + steps
        with suppress(PowerLost):
            self.append(slot, batch, syncs=False)
            self.compact(slot)
            self.remove_trimmed(slot)
        self.files.steps_max = None
        self.files = self.files.crash(keep_all if keeps else keep_nothing)
        for each in range(OBJECTS):
            self.open(each)
        end = self.logs[0].log_end_offset
        assert end >= self.synced_end
        del self.model[end:]
        self.removable &= set(range(end))

    @invariant()
    def reader_sees_the_list(self) -> None:
        before = self.contents()
        with Log.open(self.folder, CONFIG, files=self.files, read_only=True) as log:
            assert log.log_end_offset == len(self.model)
            found = [(record.offset, (record.key, record.value)) for record in log.records()]
        missing = self.removable.difference(offset for offset, _ in found)
        assert found == [pair for pair in enumerate(self.model) if pair[0] not in missing]
        assert self.contents() == before


SharedLog.TestCase.settings = settings(max_examples=extent(30, 300), stateful_step_count=30)
test_shared_log_keeps_its_synced_records = SharedLog.TestCase
