"""Jobs: the records of a stream that a group distributes among workers, one worker per record.

The leader reads the stream and offers its records (`OfferJobs`); apply assigns them to workers
(`WorkJobs`). All state is therefore in the log, and survives a change of leader.

- A record is *open* from when it is offered until it is done. All records below the first open one
  are done; that offset is the group's committed offset.
- A worker holds its records exclusively for a limited time. After that others may take them; until
  one does, the first worker may still report them as done.
- Records with the same key are handed out in order, each after the previous one is done. That
  also holds across the partitions of a topic (`turns.py`).
- Among the available records, the oldest are handed out first.
- An attempt counts only once a record is started. A worker may prefetch records and report later
  which ones it starts. If it stops responding before that, they are *suspects*: one of them may
  have crashed it.
- A job whose record is trimmed or compacted away is closed and reported (`removed.py`).

Times are on the clock of the `GroupTable`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import TypeAlias

import msgspec

from cute_logger.common.partitions import topic_of
from cute_logger.storage.numbers import Number

from ... import levels
from ...model.limits import LIMITS
from .queue import JobQueue, JobTotal, OpenJob
from .removed import RemovalReports
from .turns import Turns

OPEN_SHARE = 1_000
"""Open jobs guaranteed to each queue, regardless of the total limit. From feature level 6 on."""
ROWS_PER_SECTION = 1_000


QueueRow: TypeAlias = tuple[str, str, Number, list[tuple[Number, OpenJob]]]
"""A job queue in a checkpoint: group, stream, next offset to read, and unfinished jobs."""


class JobRows(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Checkpoint section of unfinished jobs; omitted if empty, as levels below 4 reject it."""

    rows: list[QueueRow]


class JobTable:
    """All queues, by group and stream."""

    def __init__(self) -> None:
        self._queues: dict[tuple[str, str], JobQueue] = {}
        self._total = JobTotal()
        self._turns: dict[str, dict[str, Turns[JobQueue]]] = {}
        """The order across partitions, by topic and group."""
        self.removed = RemovalReports()
        self.on_release: Callable[[str, str], None] = lambda group, stream: None
        """An observer of the queues in which a held job is released."""

    def find(self, group: str, stream: str) -> JobQueue | None:
        return self._queues.get((group, stream))

    def begin(self, group: str, stream: str, start: int) -> JobQueue:
        """Return the group's queue, creating one that starts at `start` if it has none."""
        queue = self._queues.get((group, stream))
        if queue is None:
            queue = self._queues[group, stream] = JobQueue(start, self._total)
            if (turns := self._turns.get(topic_of(stream), {}).get(group)) is not None:
                turns.queues[queue] = stream
                queue.join(turns)
        return queue

    def forget(self, group: str, stream: str) -> None:
        if (queue := self._queues.pop((group, stream), None)) is not None:
            queue.move_to_total(JobTotal())
            self.removed.forget(group, stream)
            if queue.turns is not None:
                self._leave_order(group, topic_of(stream), queue)

    def move(self, group: str, stream: str, other: JobTable) -> JobQueue:
        """Move a queue to a table that has none for this group and stream, and return it."""
        queue = other._queues[group, stream] = self._queues.pop((group, stream))
        queue.move_to_total(other._total)
        return queue

    def queue_keys(self) -> list[tuple[str, str]]:
        """Return the group and the stream of each queue."""
        return list(self._queues)

    def streams(self) -> list[str]:
        return [stream for _, stream in self._queues]

    def free_capacity(self, queue: JobQueue, feature_level: int) -> int:
        """Return how many more jobs can be added to `queue` before it reaches a limit."""
        own = LIMITS["open_jobs"].maximum_at(feature_level) - len(queue.open)
        in_all = LIMITS["open_jobs_in_all"].maximum_at(feature_level) - self.open_count
        if feature_level >= levels.HIGHER_LIMITS:
            in_all = max(in_all, OPEN_SHARE - len(queue.open))
        return min(own, in_all)

    @property
    def queue_count(self) -> int:
        return len(self._queues)

    @property
    def open_count(self) -> int:
        """Number of unfinished jobs in all queues."""
        return self._total.open_count

    # ---- the order across partitions

    def begin_order(self, group: str, partitions: Sequence[str]) -> None:
        """Give turns to the jobs that the group gets in a topic from now on."""
        found = ((self.find(group, name), name) for name in partitions)
        queues = {queue: name for queue, name in found if queue is not None}
        turns = Turns(queues, partial(self.on_release, group))
        self._turns.setdefault(topic_of(partitions[0]), {})[group] = turns
        for queue in queues:
            queue.join(turns)

    def order_loaded(self, queue_keys: Iterable[tuple[str, str]]) -> None:
        """Derive the order of whole topics' loaded queues from the turns of their jobs."""
        partitions: dict[tuple[str, str], list[str]] = {}
        for group, stream in queue_keys:
            partitions.setdefault((group, topic_of(stream)), []).append(stream)
        for (group, _), names in partitions.items():
            if any(job.turn for name in names for job in self._queues[group, name].open.values()):
                self.begin_order(group, sorted(names))

    def end_order(self, topic: str) -> None:
        """Make the partitions of a topic independent, for all groups."""
        for group, turns in self._turns.pop(topic, {}).items():
            for queue, name in turns.queues.items():
                queue.drop_turns()
                self.on_release(group, name)

    def _leave_order(self, group: str, topic: str, queue: JobQueue) -> None:
        by_group = self._turns[topic]
        by_group[group].remove_queue(queue)
        if not by_group[group].queues:
            del by_group[group]
        if not by_group:
            del self._turns[topic]

    # ---- the checkpoint

    def dump(self) -> list[tuple[str, str, int, dict[int, OpenJob]]]:
        """Return a shallow copy of the queues, for `to_sections`."""
        return [
            (group, stream, queue.read_to, queue.open.copy())
            for (group, stream), queue in self._queues.items()
        ]

    def load(self, rows: list[QueueRow]) -> None:
        for group, stream, read_to, jobs in rows:
            self.begin(group, stream, read_to).load(jobs)


def jobs_wake_key(group: str, stream: str) -> str:
    """Return the name in `changed` that wakes a group's workers; never a valid stream name."""
    return f"{group}/{stream}"


def to_sections(dumped: list[tuple[str, str, int, dict[int, OpenJob]]]) -> Iterator[JobRows]:
    for group, stream, read_to, jobs in dumped:
        rows = iter(jobs.items())
        part = list(islice(rows, ROWS_PER_SECTION))
        yield JobRows([(group, stream, read_to, part)])
        while part := list(islice(rows, ROWS_PER_SECTION)):
            yield JobRows([(group, stream, read_to, part)])
