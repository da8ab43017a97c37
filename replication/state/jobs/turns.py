"""The order of a key's jobs across the partitions of a topic, from `levels.ONE_LOG` on.

A key has records in several partitions after growth, or if writers hash it differently. The leader
offers them in commit order (`api/topic_offers.py`), and each job gets its key's next *turn*. A job
is *held* while another partition has an open job of its key with an earlier turn.

Turns follow the order of the offers, as a partition's offsets do. So a key's earliest job is never
held, and no jobs can wait for each other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Protocol

NO_TURN = 0
"""Turn of a job that was offered without this order. It is never held, but holds later jobs."""
LIST_MAX = 100
"""Length at which a key's list of jobs becomes a deque, which takes 600 bytes but pops in O(1)."""


class Partition(Protocol):
    """The job queue of one partition."""

    def keyed_jobs(self) -> list[tuple[int, int]]:
        """Return the key and the turn of each open job that has a key."""

    def last_turn(self, key: int) -> int:
        """Return the turn of the newest open job of `key`; NO_TURN if it has none."""

    def release(self, key: int) -> bool:
        """Stop holding the oldest job of `key`; return whether it was held."""


class Turns[P: Partition]:
    """One group's open jobs in one topic, by key. It is derived from the jobs' turns."""

    def __init__(self, queues: Mapping[P, str], on_release: Callable[[str], None]) -> None:
        self.queues = dict(queues)
        """The group's queues, with the names of their partitions."""
        self._on_release = on_release
        self._lines: dict[int, list[P] | deque[P]] = {}
        """For each key digest, the queue of each open job, by ascending turn."""
        jobs = [(turn, key, queue) for queue in queues for key, turn in queue.keyed_jobs()]
        for _, key, queue in sorted(jobs, key=itemgetter(0)):
            self.add(key, queue)

    def first(self, key: int) -> P:
        """Return the queue that has the earliest open job of `key`."""
        return self._lines[key][0]

    def add(self, key: int, queue: P) -> None:
        """Put a new job of `queue` behind the other jobs of `key`."""
        line = self._lines.setdefault(key, [])
        line.append(queue)
        if len(line) == LIST_MAX and isinstance(line, list):
            self._lines[key] = deque(line)

    def next_turn(self, key: int) -> int:
        line = self._lines.get(key)
        return (line[-1].last_turn(key) if line else NO_TURN) + 1

    def remove(self, key: int, queue: P, count: int) -> None:
        """Remove the `count` oldest jobs of `key` in `queue`; release the one whose turn has come.

        Only a trim removes jobs behind those of other queues. It passes over the latter once.
        """
        line = self._lines[key]
        passed = []
        while count:
            if line[0] is queue:
                count -= 1
            else:
                passed.append(line[0])
            del line[0]
        for each in reversed(passed):
            line.insert(0, each)
        if not line:
            del self._lines[key]
        elif line[0] is not queue:
            self._release(key)

    def remove_queue(self, queue: P) -> None:
        """Remove all jobs of `queue`, and release those that have waited for them."""
        del self.queues[queue]
        for key in {key for key, _ in queue.keyed_jobs()}:
            if line := [each for each in self._lines.pop(key) if each is not queue]:
                self._lines[key] = deque(line) if len(line) >= LIST_MAX else line
                self._release(key)

    def _release(self, key: int) -> None:
        queue = self.first(key)
        if queue.release(key):
            self._on_release(self.queues[queue])
