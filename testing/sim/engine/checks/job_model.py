"""A reference model of job queues, part of `group_model.py`.

The model receives every entry, implements the rules in their simplest form, and reports where the
state machine's results differ.

- A worker gets the oldest records that no worker holds, and per key only the oldest unfinished one.
- A record that is done is never handed out again; every other one is.
- A worker whose lease has expired may still finish a record, until another worker gets it.
- An attempt counts once a record is started. Workers that timed out without certainly having
  started it count as one attempt together, and only once a worker that had started it timed out
  too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from cute_logger.replication.errors import Refused
from cute_logger.replication.model.types import LeasedJobs, ReturnedJobs
from cute_logger.replication.state.commands import AppendBatch, OfferJobs, WorkJobs
from cute_logger.replication.state.groups import GroupTable
from cute_logger.storage.batches.record import decode_rows

GROUP = "workers"
STREAM = "jobs"
"""The stream that workers share; it is never trimmed or compacted."""


@dataclass(slots=True)
class ModelJob:
    """A record that was offered and is not done."""

    key: bytes | None
    free_at: int
    lease: int = 0
    is_begun: bool = True
    tried: int = 0
    """The number of attempts whose end a worker reported."""
    silences: list[bool] = field(default_factory=list)
    """For each lease that expired since the last reported attempt, whether the job was started."""

    @property
    def attempts(self) -> int:
        """The number of attempts, including the one in progress."""
        uncounted = any(self.silences) and not self.silences[0]
        return self.tried + sum(self.silences) + uncounted + (self.lease > 0)

    def give_back(self, returned: ReturnedJobs, now: int) -> None:
        if returned.is_tried:
            self.tried, self.silences = self.attempts, []
        self.free_at, self.lease = now + returned.delay_ms, 0

    def hand_out(self, command: WorkJobs, lease: int, now: int, *, has_suspects: bool) -> None:
        if self.lease:
            self.silences.append(self.is_begun)
            self.lease = 0
        if not has_suspects:
            self.tried, self.silences = self.attempts, []
        self.free_at, self.lease = now + command.ttl_ms, lease
        self.is_begun = not command.is_ahead


class JobModel:
    """The expected open and finished jobs of `STREAM`, checked against each worker's result."""

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self.done: set[int] = set()
        self._violate = violate
        self._keys: list[bytes | None] = []
        """The key of every record in the stream, by offset."""
        self._open: dict[int, ModelJob] = {}
        self._read_to = 0

    @property
    def offset(self) -> int:
        """The offset below which every record is done."""
        return min(self._open, default=self._read_to)

    def on_appended(self, command: AppendBatch) -> None:
        if command.stream == STREAM:
            self._keys += [key for key, _, _, _ in decode_rows(command.body)]

    def on_offered(self, index: int, command: OfferJobs, result: Any, now: int) -> None:
        if isinstance(result, Refused):
            self._violate("refused for no reason", f"entry {index}: {result!r}")
            return
        offsets = [offset for offset, _, _ in command.records]
        if offsets != list(range(command.start, command.end)):
            self._violate("records are left out", f"entry {index}: {command}")
        if command.if_next_offset not in (None, len(self._keys)):
            return
        for offset, _, delay_ms in command.records:
            if command.start <= self._read_to <= offset:
                self._open[offset] = ModelJob(self._keys[offset], now + delay_ms)
                self._read_to = offset + 1

    def has(self, lease: int, offsets: Iterable[int]) -> bool:
        """Return whether all `offsets` were last handed out under `lease`."""
        return all(
            lease and each in self._open and self._open[each].lease == lease for each in offsets
        )

    def finish(self, part: LeasedJobs) -> list[int]:
        lost = []
        for offset in part.offsets:
            if self.has(part.lease, [offset]):
                del self._open[offset]
                self.done.add(offset)
            elif offset not in self.done:
                lost.append(offset)
        return lost

    def check_work(self, index: int, command: WorkJobs, result: Any, now: int) -> None:
        if isinstance(result, Refused):
            self._violate("refused for no reason", f"entry {index}: {result!r}")
            return
        lost = self._apply_reports(command, now)
        has_suspects = result.suspects is not None
        jobs, suspects = [], []
        for offset in self._free_offsets(now)[: command.take]:
            job = self._open[offset]
            job.hand_out(command, result.lease, now, has_suspects=has_suspects)
            jobs.append((offset, job.attempts))
            if job.silences:
                suspects.append(offset)
        due = jobs, lost, self.offset, suspects if has_suspects else None
        if (result.jobs, result.lost, result.offset, result.suspects) != due:
            self._violate("jobs differ", f"entry {index}: {command} gives {result}, due is {due}")

    def _apply_reports(self, command: WorkJobs, now: int) -> list[int]:
        """Apply a worker's report; return the reported offsets that the worker no longer holds."""
        lost = [offset for part in command.done for offset in self.finish(part)]
        for kept in command.kept:
            for offset in kept.offsets:
                if self.has(kept.lease, [offset]):
                    self._open[offset].free_at = now + command.ttl_ms
                elif offset not in self.done:
                    lost.append(offset)
        for begun in command.begun:
            for offset in begun.offsets:
                if self.has(begun.lease, [offset]):
                    self._open[offset].is_begun = True
                else:
                    lost.append(offset)
        for returned in command.returned:
            for offset in returned.offsets:
                if self.has(returned.lease, [offset]):
                    self._open[offset].give_back(returned, now)
        return lost

    def _free_offsets(self, now: int) -> list[int]:
        keys: set[bytes] = set()
        free = []
        for offset, job in sorted(self._open.items()):
            if job.key not in keys and job.free_at <= now:
                free.append(offset)
            if job.key is not None:
                keys.add(job.key)
        return free

    def check_node(self, where: str, table: GroupTable) -> None:
        """Check a fully caught-up node's open jobs against the model."""
        queue = table.jobs.find(GROUP, STREAM)
        open_jobs = queue.open.items() if queue is not None else ()
        shown = {offset: (job.free_at, job.attempts, job.lease) for offset, job in open_jobs}
        due = {offset: (job.free_at, job.attempts, job.lease) for offset, job in self._open.items()}
        if shown != due:
            self._violate("jobs differ", f"{where} in the end: {shown} instead of {due}")
