"""Correction of job delays in a cluster that is restored or recovered from old data.

Delays count in log time, which stopped when the copy was made. Log time itself must not jump, or
retention would empty an old copy, so each waiting job gets a new time. Leases keep the time that
they had left, since their holders may have renewed them after the copy.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress

from ....common.moments import due_header, due_ms
from ....storage.errors import StorageError
from ...state.jobs.queue import time_after
from ...state.machine import StateMachine
from ...streams.disk.stream_files import StreamFiles

_READ_BYTES = 1 << 16


def correct_delays(machine: StateMachine, files: StreamFiles, state_ms: int, now_ms: int) -> bool:
    """Reschedule delayed jobs for the time that passed between `state_ms` and `now_ms`.

    A job that was never handed out gets the time in its record. A retry has none, so its wait is
    shortened by the state's age. `files` must have all applied batches. Blocks.
    Return whether there was such a job.
    """
    clock, age_ms = machine.groups.now(machine.log_time), max(0, now_ms - state_ms)
    has_changed = False
    for group, stream, _, jobs in machine.groups.jobs.dump():
        waiting = {at: job for at, job in jobs.items() if not job.lease and job.free_at > clock}
        times = {at: max(clock, job.free_at - age_ms) for at, job in waiting.items()}
        untried = [at for at, job in waiting.items() if not (job.attempts or job.member)]
        for at, due in _due_times(files, machine.streams[stream].id, untried):
            times[at] = time_after(clock, max(0, due - now_ms))
        queue = machine.groups.jobs.find(group, stream)
        if times and queue is not None:
            queue.reschedule(times)
            has_changed = True
    return has_changed


def _due_times(
    files: StreamFiles, stream_id: int, offsets: Sequence[int]
) -> Iterator[tuple[int, int]]:
    """Yield (offset, due time) for the records at the ascending `offsets`.

    Records that are unreadable or have no due time header are skipped.
    """
    done = 0
    while done < len(offsets):
        first = done
        with suppress(StorageError, OSError, ValueError):  # this must not fail a recovery
            for batch in files.read(stream_id, offsets[first], _READ_BYTES):
                start, done = done, bisect_left(offsets, batch.next_offset)
                for record in batch.records_at(offsets[start:done]) if start < done else ():
                    if (name := due_header(record.headers)) is not None:
                        yield record.offset, due_ms(record.headers[name])
        done = max(done, first + 1)
