"""Fuzz the fetch of a snapshot that is damaged in transit: `replication.streams.snapshots`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from typing import Any

from cute_logger.replication.config import Limits, ReplicaConfig
from cute_logger.replication.engine.recovery.startup import Recovered, recover
from cute_logger.replication.raft.messages import (
    Message,
    SnapshotData,
    SnapshotOffer,
    SnapshotRead,
)
from cute_logger.replication.runtime.runtime import Jobs, WorkerThread, raise_if_failed
from cute_logger.replication.state.commands import CreateStream, encode_commands
from cute_logger.replication.state.sections import Snapshot
from cute_logger.replication.streams.snapshots.catchup import Catchup
from cute_logger.replication.streams.snapshots.staging import Staging
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.segments.names import store_path
from fuzz.choices import Choices, edited, flipped
from fuzz.disk import Disk
from support.applied import Applied

_DATA = "/data"
_CONFIG = ReplicaConfig("n1", _DATA, ("n1", 1), {}, limits=Limits(wal_segment_bytes=1 << 16))
_HERE, _THERE = 5, 12
_STEPS_MAX = 2000


def target(data: bytes) -> None:
    choices = Choices(data)
    here = Disk()
    for path, content in _grown(_HERE).items():
        here.put(path, content)
    node = recover(_CONFIG, here)
    fetch = _Fetch(here, node, choices)
    fetch.offer()
    fetch.run()
    node.close()
    here.end_process()
    _check(here, fetch)


def _check(here: Disk, fetch: _Fetch) -> None:
    """Check that a restart finds the snapshot's whole state or, if unfinished, the old one."""
    node = recover(_CONFIG, here)
    index = node.machine.applied_index
    assert index == _THERE if fetch.is_done else index in (_HERE, _THERE)
    next_offset = node.machine.streams["s"].next_offset
    assert next_offset == index - 1
    for offset in range(next_offset):
        (record,) = node.stream_files.read(1, offset, 1)[0].records()
        assert record.value == _value(offset + 2)
    node.close()


class _Thread(Jobs):
    """A fake `Jobs` on which the test runs each job, and delivers its result, as separate steps."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[Callable[[], Any], Callable[[Future[Any]], None]]] = deque()
        self.ended: deque[tuple[Future[Any], Callable[[Future[Any]], None]]] = deque()

    def run(
        self,
        thread: WorkerThread,
        job: Callable[[], Any],
        done: Callable[[Future[Any]], None] = raise_if_failed,
    ) -> None:
        self.waiting.append((job, done))

    def call_at(self, when: float, step: Callable[[], None]) -> None:
        self.ended.append((Future(), lambda _: step()))

    def run_next(self) -> None:
        job, done = self.waiting.popleft()
        future: Future[Any] = Future()
        try:
            future.set_result(job())
        except Exception as error:
            future.set_exception(error)
        self.ended.append((future, done))

    def report_next(self) -> None:
        future, done = self.ended.popleft()
        done(future)


class _Fetch:
    """Drives one snapshot fetch, and acts as a leader that occasionally sends wrong responses."""

    def __init__(self, disk: Disk, node: Recovered, choices: Choices) -> None:
        self.is_done = False
        self._there = _grown(_THERE)
        self._asked: list[SnapshotRead] = []
        self._folder = node.folder
        self._choices = choices
        self._thread = _Thread()
        self._sequence = 0
        self._catchup = Catchup(
            Staging(disk, node.folder),
            node.stream_files,
            self._thread,
            self._ask,
            self._done,
            bytes_per_s=1 << 40,
        )

    def _ask(self, peer: str, message: Message) -> None:
        assert isinstance(message, SnapshotRead)
        self._asked.append(message)

    def _done(self) -> None:
        self.is_done = True

    def offer(self) -> None:
        self._sequence += 1
        size = len(self._there[checkpoint.path_in(_DATA)])
        if self._choices.below(16) == 15:
            size = self._choices.below(2 * size)
        leader = self._choices.pick(("n2", "n3"))
        index = _THERE if self._choices.below(8) < 7 else _THERE + 1
        self._catchup.on_offer(leader, SnapshotOffer(1, self._sequence, index, 1, size))

    def run(self) -> None:
        """Step until the fetch is done or nothing is in flight, then run most pending jobs."""
        undisturbed = 0
        while not self.is_done and (self._thread.waiting or self._thread.ended or self._asked):
            undisturbed += not self._choices.left
            assert undisturbed < _STEPS_MAX, "the fetch does not end"
            self._step()
        while self._thread.waiting and self._choices.below(8) < 7:
            self._thread.run_next()

    def _step(self) -> None:
        match self._choices.below(16) if self._choices.left else 0:
            case 15:
                self.offer()
            case 14:
                self._catchup.cancel()
            case 13 if self._thread.waiting:
                self._thread.run_next()
            case 12 if self._asked:
                self._answer_next()
            case _:
                self._go_on()

    def _go_on(self) -> None:
        if self._thread.ended:
            self._thread.report_next()
        elif self._thread.waiting:
            self._thread.run_next()
        else:
            self._answer_next()

    def _answer_next(self) -> None:
        asked = self._asked.pop(self._choices.below(len(self._asked)))
        data = _changed(_answer(self._there, self._folder, asked), self._choices)
        leader = self._catchup._leader if self._choices.below(32) < 31 else "n4"
        self._catchup.on_data(leader, SnapshotData(asked.request, data))


def _answer(there: dict[str, bytes], folder: DataFolder, asked: SnapshotRead) -> bytes | None:
    path = checkpoint.path_in(_DATA)
    if asked.stream_id is not None:
        path = store_path(folder.stream_folder(asked.stream_id), asked.base_offset)
    content = there.get(path)
    return None if content is None else content[asked.position : asked.position + asked.length]


def _changed(data: bytes | None, choices: Choices) -> bytes | None:
    if data is None or not choices.left:
        return data
    match choices.below(64):
        case 0:
            return None
        case 1:
            return b""
        case 2:
            return data[: choices.below(len(data) + 1)]
        case 3:
            return data + choices.binary()
        case 4:
            return edited(data, choices)
        case 5 if data:
            return flipped(data, choices.below(8 * len(data)))
    return data


@cache
def _grown(last: int) -> dict[str, bytes]:
    """Return the files of a node that has applied, written and checkpointed entries 1 … last."""
    disk = Disk()
    node = recover(_CONFIG, disk)
    machine, files = node.machine, node.stream_files
    created = encode_commands([CreateStream("s", {"segment.bytes": 1_000}, 1)])
    machine.apply(1, 1, memoryview(created))
    for index in range(2, last + 1):
        entry = encode_commands([Applied().batch(_value(index))])
        machine.apply(index, 1, memoryview(entry))
    for stream in machine.backlog.created:
        files.create(stream.id)
    taken = machine.backlog.take_unwritten()
    files.write(taken)
    machine.backlog.mark_written(taken)
    checkpoint.save(disk, node.folder.path, Snapshot(machine).sections(files.sync()))
    node.close()
    paths = [
        checkpoint.path_in(_DATA),
        f"{_DATA}/format",
        f"{_DATA}/node",
        *disk.files_in(f"{_DATA}/wal"),
    ]
    paths += disk.files_in(node.folder.stream_folder(1))
    return {path: disk.get(path) for path in paths}


def _value(index: int) -> bytes:
    return b"%06d" % index * 30
