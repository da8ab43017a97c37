"""After a crash at any written byte of any operation, a log holds a prefix of its appends.

The model is a list of batches. Compaction rewrites the first of them, and a second model, of
records, specifies what those must contain. A *kill* keeps what was written, up to any byte of the
write in progress. A *power loss* may also drop any suffix of the unsynced data, and new files whose
names were not synced.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from cute_logger.storage import (
    Batch,
    Log,
    LogConfig,
    LogState,
    Poisoned,
    Record,
    StoredRecord,
    build_batch,
    compact,
    encode_records,
)
from cute_logger.storage.filesystem import Buffer, File, OsFileSystem
from cute_logger.storage.log.verify import VerifyCursor, verify

pytestmark = pytest.mark.quick_core

CONFIG = LogConfig(segment_bytes_max=900, index_interval_bytes=150)
ALL = 10**9
FAR = 10**12


class Died(Exception):
    """Simulates the death of the process."""


class DyingDisk(OsFileSystem):
    """Real files for a process that dies after writing a given number of further bytes."""

    def __init__(self) -> None:
        self.bytes_left = FAR
        self.durable: dict[str, int] = {}
        """Each file's length after a power loss."""
        self.new: list[str] = []
        """Files whose names a power loss does not keep."""

    def open(self, path: str, *, create: bool = False) -> File:
        file = super().open(path, create=create)
        if create:
            self.new.append(path)
            self.durable[path] = 0
        return DyingFile(self, path, file)

    def remove(self, path: str) -> None:
        super().remove(path)
        self.durable.pop(path, None)

    def rename(self, source: str, target: str) -> None:
        super().rename(source, target)
        self.durable[target] = self.durable.pop(source)
        self.new = [name for name in self.new if name != source] + [target]

    def sync_folder(self, path: str) -> None:
        self.new = [name for name in self.new if name.rpartition("/")[0] != path]


class DyingFile:
    def __init__(self, disk: DyingDisk, path: str, file: File) -> None:
        self._disk = disk
        self._path = path
        self._file = file
        self.size = file.size
        self.read_at = file.read_at
        self.map = file.map
        self.close = file.close

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        data = b"".join(buffers)
        taken = data[: self._disk.bytes_left]
        self._disk.bytes_left -= len(taken)
        self._file.write_at(position, [taken])
        if len(taken) < len(data):
            raise Died

    def truncate(self, size: int) -> None:
        self._file.truncate(size)
        self._disk.durable[self._path] = min(self._disk.durable.get(self._path, size), size)

    def sync(self) -> None:
        self._disk.durable[self._path] = self._file.size()


class LogThatDies(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp())
        self.folder = self.root / "log"
        self.disk = DyingDisk()
        self.model: list[Batch] = []
        self.start = 0
        self.cleaned_until = 0
        self.state = LogState()
        """The result of the last sync."""
        self.is_known_durable = False
        self.log = self.opened()

    @initialize(is_known_durable=st.booleans())
    def begin(self, is_known_durable: bool) -> None:
        """Choose whether the log is always opened with a checkpoint's known
        durable state, or never."""
        self.is_known_durable = is_known_durable
        if is_known_durable:
            self.log.close()
            self.log = self.opened(self.state)

    def teardown(self) -> None:
        self.log.close()
        shutil.rmtree(self.root)

    def opened(self, vouched: LogState | None = None) -> Log:
        return Log.open(str(self.folder), CONFIG, files=self.disk, vouched=vouched)

    @property
    def end(self) -> int:
        return self.model[-1].next_offset if self.model else 0

    def batches(self, shapes: list[tuple[int, int]]) -> list[Batch]:
        new: list[Batch] = []
        offset = self.end
        chain = self.model[-1].digest() if self.model else bytes(16)
        for body_size, count in shapes:
            value = bytes([offset % 251]) * (body_size // count)
            records = [Record(value, b"%d" % ((offset + each) % 5)) for each in range(count)]
            new.append(
                build_batch(
                    encode_records(records),
                    count=count,
                    base_offset=offset,
                    timestamp=1,
                    max_timestamp=1,
                    chain=chain,
                )
            )
            chain = new[-1].digest()
            offset = new[-1].next_offset
        return new

    shapes = st.lists(st.tuples(st.integers(1, 500), st.integers(1, 3)), min_size=1, max_size=6)

    @rule(shapes=shapes)
    def append(self, shapes: list[tuple[int, int]]) -> None:
        new = self.batches(shapes)
        self.log.append(new)
        self.model += new

    @rule(share=st.floats(0, 1), bytes_max=st.integers(0, 2000))
    def read(self, share: float, bytes_max: int) -> None:
        offset = self.start + int(share * (self.end - self.start))
        found = self.log.read(offset, bytes_max)
        wanted = [each for each in self.model if each.next_offset > offset]
        assert found == wanted[: len(found)]
        assert bool(found) == bool(wanted)

    @rule(begins=st.booleans())
    def roll(self, begins: bool) -> None:
        """With a checkpoint, `begins` lets compaction remove the batch that `batches` chains to."""
        self.log.roll(begins=begins and not self.is_known_durable)

    @rule()
    def sync(self) -> None:
        self.state = self.log.sync()

    @rule(share=st.floats(0, 1))
    def trim(self, share: float) -> None:
        """Trim, and take a checkpoint before the files are removed."""
        before = self.start + int(share * (self.end - self.start))
        self.log.trim(before)
        self.start = max(self.start, before)
        self.sync()
        self.log.remove_trimmed()

    @rule()
    def compact(self) -> None:
        """Compact, and take a checkpoint before the files are removed."""
        before = self.records()
        self.cleaned_until = compact(self.log, cleaned_until=self.cleaned_until)
        self.take(compacted(before, self.cleaned_until))
        self.sync()
        self.log.remove_trimmed()

    @rule(share=st.floats(0, 1))
    def die_while_compacting(self, share: float) -> None:
        """Die at any written byte of a compaction, which leaves a mix of old and new segments."""
        before, end = self.records(), self.end
        self.disk.bytes_left = int(share * (self.log.size_bytes + 100))
        with suppress(Died):
            compact(self.log, cleaned_until=self.cleaned_until)
        self.disk.bytes_left = FAR
        self.log.close()
        self.recover_from(before, end)

    def recover_from(self, before: list[StoredRecord], end: int) -> None:
        """Reopen the log, and check that only records that compaction may remove are missing."""
        self.recover(at_least=end)
        self.model = self.log.read(self.log.first_offset, ALL, below_start=True)
        left = self.records()
        kept = {record.offset for record in compacted(before, end)}
        assert set(map(offset_of, left)) >= {each for each in kept if each >= self.start}
        wanted = {record.offset: record for record in before}
        assert all(wanted.get(record.offset, record) == record for record in left)

    def records(self) -> list[StoredRecord]:
        return [r for b in self.model for r in b.records() if r.offset >= self.start]

    def take(self, wanted: list[StoredRecord]) -> None:
        """Check that the log holds these records in any batching,
        and adopt its batches as the model."""
        self.model = self.log.read(self.log.first_offset, ALL, below_start=True)
        assert self.records() == wanted

    @rule(shapes=shapes, share=st.floats(0, 1))
    def die_while_appending(self, shapes: list[tuple[int, int]], share: float) -> None:
        """Die at any byte that an append writes, including the space allocated in the index."""
        new, end = self.batches(shapes), self.end
        self.disk.bytes_left = int(share * (sum(each.size for each in new) + 100))
        try:
            self.log.append(new)
        except Died:
            with pytest.raises(Poisoned):
                self.log.read(end, 1)
        self.model += new
        self.disk.bytes_left = FAR
        self.log.close()
        self.recover(at_least=end)

    @rule()
    def reopen(self) -> None:
        self.log.close()
        self.recover(at_least=self.end)

    @rule(data=st.data(), index=st.sampled_from(["kept", "lost", "zeros"]))
    def lose_power(self, data: st.DataObject, index: str) -> None:
        self.log.close()
        kept = data.draw(st.integers(0, len(self.disk.new)), label="new files kept")
        for path in self.disk.new[kept:]:
            Path(path).unlink(missing_ok=True)
        self.disk.new = []
        for store in sorted(self.folder.glob("*.log")):
            size, durable = store.stat().st_size, self.disk.durable[str(store)]
            if size > durable:
                os.truncate(store, data.draw(st.integers(durable, size), label=store.name))
        for path in self.folder.glob("*.index"):
            if index == "lost":
                path.unlink()
            elif index == "zeros":
                path.write_bytes(bytes(path.stat().st_size))
        self.recover(at_least=self.state.log_end_offset)

    def recover(self, at_least: int) -> None:
        """Reopen the log. Without a checkpoint it must be a prefix of the model that reaches
        `at_least`, and becomes the new model. With a checkpoint it must match that, and the rest is
        replayed from the model, which stands in for the write-ahead log."""
        self.disk.bytes_left = FAR
        if self.is_known_durable:
            self.log = self.opened(self.state)
            state = self.state
            assert self.log.log_start_offset == state.log_start_offset
            assert self.log.log_end_offset == state.log_end_offset
            self.log.append([b for b in self.model if b.base_offset >= state.log_end_offset])
        else:
            self.log = self.opened()
            end = self.log.log_end_offset
            assert at_least <= end <= self.end
            self.model = [each for each in self.model if each.next_offset <= end]
            assert self.end == end, "batches are whole"
            self.sync()
        self.start = self.log.log_start_offset

    @invariant()
    def holds_what_the_list_holds(self) -> None:
        assert (self.log.log_start_offset, self.log.log_end_offset) == (self.start, self.end)
        wanted = [each for each in self.model if each.next_offset > self.start]
        assert self.log.read(self.start, ALL) == wanted
        offsets = [each.base_offset for each in self.model if each.base_offset >= self.start]
        assert offsets == [each.base_offset for each in wanted if each.base_offset >= self.start]

    @invariant()
    def chain_is_unbroken(self) -> None:
        assert self.log.last_digest == (self.model[-1].digest() if self.model else bytes(16))
        assert verify(self.log, VerifyCursor(), ALL)[0].offset == self.end


def compacted(records: list[StoredRecord], below: int) -> list[StoredRecord]:
    newest = {record.key: record.offset for record in records if record.offset < below}
    return [r for r in records if r.offset >= below or newest[r.key] == r.offset]


def offset_of(record: StoredRecord) -> int:
    return record.offset


LogThatDies.TestCase.settings = settings(max_examples=25, stateful_step_count=20)
test_crashed_log_is_a_prefix_of_its_appends = LogThatDies.TestCase
