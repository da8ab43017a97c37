"""The indexer: builds this node's secondary indexes a step at a time, on a thread of its own.

    loop    plan ──> Recent, or a job on the streams thread: a piece of the log
    index   digest: decode, take values        … or a transaction of what was taken, or a filter
    loop    digested, and the next plan

No append waits for it. A step is a few milliseconds, and lets go of Python's lock about every one;
while the node writes, it rests after each. A full disk stops it until there is room; appends go on.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

from ...storage.batches.batch import Batch
from ...storage.errors import DamagedBatch, OffsetOutOfRange
from ...storage.indexes.value_tree import BadIndex, NoRoom
from ..disk.stream_files import StreamFiles
from ..measures import Measures
from ..repair.scrub import Damages
from ..runtime import clock
from ..runtime.runtime import Jobs, WorkerThread
from ..state.index_definitions import BLOOM, IndexDefinition, IndexInfo
from ..state.machine import StateMachine
from ..state.stream import Stream
from .files import KEY, IndexFiles, IndexRef
from .filter_content import FilterContent
from .tree_content import Content, Read, TreeContent

logger = logging.getLogger(__name__)

PIECE_BYTES: Final = 256 << 10
LOOK_S: Final = 0.01
"""Time between two looks for work, after one that found none."""
LOOKS_MAX: Final = 64
"""Secondary indexes asked for work in one poll, at most."""
AGAIN_S: Final = 5.0
"""Pause after a full disk, or after damage in the log."""
REST_BUILDING: Final = 3.0
"""Rest after a step while the node writes, as a multiple of the step's time, until caught up."""
REST_LIVE: Final = 1.0
"""Rest after a step once caught up: shorter, so that the secondary index does not fall behind."""


class Indexer:
    def __init__(
        self,
        *,
        jobs: Jobs,
        machine: StateMachine,
        stream_files: StreamFiles,
        files: IndexFiles,
        measures: Measures,
        damages: Damages,
        is_short: Callable[[], bool],
    ) -> None:
        self.files = files
        self._jobs = jobs
        self._machine = machine
        self._stream_files = stream_files
        self._measures = measures
        self._damages = damages
        self._is_short = is_short
        self._contents: dict[IndexRef, TreeContent | FilterContent] = {}
        self._order: deque[Content] = deque()
        self._seen = -1
        self._is_busy = False
        self._look_at = 0.0
        self._flushed_bytes = 0
        self._complained: set[IndexRef] = set()

    # ---- queries, on the loop

    def tree(self, stream: Stream, index_id: int) -> TreeContent | None:
        found = self._contents.get((stream.id, index_id))
        return found if isinstance(found, TreeContent) else None

    def filters(self, stream: Stream, what: int | str) -> FilterContent | None:
        found = self._contents.get((stream.id, what))
        return found if isinstance(found, FilterContent) else None

    def key_filters(self, stream: Stream) -> FilterContent:
        """Return a stream's key filters; the first call has them built from then on."""
        ref: IndexRef = (stream.id, KEY)
        found = self.filters(stream, KEY)
        if found is None or found.stream is not stream:
            found = FilterContent(self.files, stream, ref, "key")
            self._add(found)
        return found

    def hurry(self) -> None:
        """Look for work at once: a search waits."""
        self._look_at = 0.0

    def describe(self, stream_name: str, name: str, definition: IndexDefinition) -> IndexInfo:
        """Describe a secondary index as this node has it; one that is gone, by its definition."""
        stream = self._machine.streams.get(stream_name)
        if stream is None or stream.indexes.get(name) != definition:
            return IndexInfo(name, definition.kind, definition.on, "building", 0.0, 0, 0)
        start, end = stream.log_start_offset, stream.next_offset
        content = self._contents.get((stream.id, definition.id))
        is_ready, records, lag = False, 0, end - start
        if isinstance(content, TreeContent):
            through = content.through if content.tree is not None else start
            is_ready, records, lag = content.is_ready, content.records, end - max(start, through)
        elif content is not None:
            is_ready, records, lag = content.is_ready, content.records, content.missing_records()
        coverage = 1.0 if end == start else max(0.0, 1 - lag / (end - start))
        state = "ready" if is_ready else "building"
        return IndexInfo(
            name, definition.kind, definition.on, state, coverage, records, max(0, lag)
        )

    # ---- the work

    def poll(self, now: float, *, is_synced: bool) -> None:
        """Begin the next step, once `is_synced`: before, an unknown index may yet be applied."""
        if self._is_busy or now < self._look_at or not is_synced:
            return
        if self._seen != self._machine.index_changes:
            self._reconcile()
            if self._is_busy:
                return
        if not self._order:
            return
        if not self._is_short():
            for _ in range(min(len(self._order), LOOKS_MAX)):
                content = self._order[0]
                self._order.rotate(-1)
                if self._begin(content, now):
                    return
        self._look_at = now + LOOK_S

    def _reconcile(self) -> None:
        """Begin the secondary indexes that are new, and remove those that are gone."""
        is_first, self._seen = self._seen < 0, self._machine.index_changes
        wanted: dict[IndexRef, tuple[Stream, str]] = {
            (stream.id, index.id): (stream, name)
            for stream in self._machine.streams.values()
            for name, index in stream.indexes.items()
        }
        streams = {stream.id: stream for stream in self._machine.streams.values()}
        gone = [
            ref
            for ref in self._contents
            if ref not in wanted and not (ref[1] == KEY and ref[0] in streams)
        ]
        for ref in gone:
            del self._contents[ref]
            self.files.of_arrays.discard(ref)
            self._jobs.run(WorkerThread.INDEX, partial(self.files.remove, ref))
        for ref, (stream, name) in wanted.items():
            if ref not in self._contents:
                definition = stream.indexes[name]
                if definition.kind == BLOOM:
                    self._add(FilterContent(self.files, stream, ref, definition.on))
                else:
                    self._add(TreeContent(self.files, stream, name, definition))
        self._order = deque(self._contents.values())
        if is_first:
            self._is_busy = True
            kept = [*wanted, *((stream_id, KEY) for stream_id in streams)]
            self._jobs.run(WorkerThread.INDEX, partial(self.files.clean, kept), self._cleaned)

    def _cleaned(self, done: Future[list[int]]) -> None:
        self._is_busy = False
        if isinstance(error := done.exception(), OSError):
            logger.warning(
                "the indexes cannot be looked at",
                extra={"reason": str(error), "again_in_s": AGAIN_S},
            )
            self._seen = -1
            self._rest(AGAIN_S)
            return
        keyed = set(done.result())
        for stream in self._machine.streams.values():
            if stream.id in keyed:
                self.key_filters(stream)

    def _add(self, content: TreeContent | FilterContent) -> None:
        self._contents[content.ref] = content
        if content.source.is_array:
            self.files.of_arrays.add(content.ref)
        self._order = deque(self._contents.values())
        self._look_at = 0.0

    def _begin(self, content: Content, now: float) -> bool:
        plan = content.plan(now)
        if plan is None:
            return False
        self._is_busy = True
        if isinstance(plan, Read):
            self._read(content, plan)
        else:
            self._run(content, plan.job, plan.done)
        return True

    def _read(self, content: Content, read: Read) -> None:
        stream_id, bytes_max = content.stream.id, PIECE_BYTES
        recent = self._machine.recent.read(stream_id, read.offset, bytes_max)
        if recent is not None:
            self._digest(content, read, recent)
            return

        def job() -> list[Batch] | DamagedBatch:
            try:
                return self._stream_files.read(stream_id, read.offset, bytes_max)
            except OffsetOutOfRange:
                return []  # trimmed meanwhile
            except DamagedBatch as damage:
                return damage

        self._jobs.run(WorkerThread.STREAMS, job, partial(self._was_read, content, read))

    def _was_read(
        self, content: Content, read: Read, done: Future[list[Batch] | DamagedBatch]
    ) -> None:
        found = done.result()
        if isinstance(found, DamagedBatch):
            self._damages.report(content.stream.id, found)
            self._rest(AGAIN_S)
        elif found:
            self._digest(content, read, found)
        else:
            self._rest(LOOK_S)

    def _digest(self, content: Content, read: Read, batches: Sequence[Batch]) -> None:
        def digested(result: object) -> None:
            content.digested(result, read, clock.now())

        self._run(content, partial(content.digest, batches, read), digested)

    def _run(
        self, content: Content, job: Callable[[], object], then: Callable[[object], None]
    ) -> None:
        def timed() -> tuple[object, float]:
            began = clock.now()
            try:
                result = job()
            except (BadIndex, NoRoom, OSError) as error:
                result = error
            return result, clock.now() - began

        self._jobs.run(WorkerThread.INDEX, timed, partial(self._ran, content, then))

    def _ran(
        self,
        content: Content,
        then: Callable[[object], None],
        done: Future[tuple[object, float]],
    ) -> None:
        result, took_s = done.result()
        if self._contents.get(content.ref) is not content:
            self._rest(0.0)
        elif isinstance(result, BadIndex):
            logger.warning("an index is not usable", extra={"reason": str(result)})
            assert isinstance(content, TreeContent)
            content.forget()
            ref = content.ref
            self._run(content, lambda: self.files.remove(ref), lambda _: None)
        elif isinstance(result, NoRoom | OSError):
            self._complain(content, result)
            self._rest(AGAIN_S)
        else:
            self._complained.discard(content.ref)
            then(result)
            is_writing = self._measures.flushed_bytes != self._flushed_bytes
            self._flushed_bytes = self._measures.flushed_bytes
            is_live = isinstance(content, TreeContent) and content.is_ready
            rest = REST_LIVE if is_live else REST_BUILDING
            self._rest(took_s * rest if is_writing else 0.0)

    def _complain(self, content: Content, error: Exception) -> None:
        if content.ref not in self._complained:
            self._complained.add(content.ref)
            logger.warning(
                "an index cannot be written", extra={"reason": str(error), "again_in_s": AGAIN_S}
            )

    def _rest(self, pause_s: float) -> None:
        self._is_busy = False
        if pause_s:
            self._look_at = clock.now() + pause_s
            self._jobs.call_at(self._look_at, lambda: None)
