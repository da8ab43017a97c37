"""Detection of the copies that rotation makes under names that do not reveal their original.

Equal content proves a rotation only once the original is truncated or deleted. So a fresh copy
waits for a moment; if both files remain, both are sent.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Collection
from typing import Final, NamedTuple

from .files import DISTINCT_HEADS, LogFile, are_related, is_distinct_match, namesakes

_ORIGINALS_MAX: Final = 16
"""Most files with the same beginning that a new file is compared with."""


class _Wait(NamedTuple):
    size: int
    """Size of the original when the copy was noticed."""
    since: float
    """Time on the monotonic clock at which the copy was noticed, or last seen below that size."""


class Copies:
    """A filter for new files that repeat another file."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self.waiting: dict[LogFile, _Wait] = {}
        """Files whose original may be about to go."""

    def without_copies(self, new: list[LogFile], known: Collection[LogFile]) -> list[LogFile]:
        """Return the `new` files to send now. `known` are the files that have a position."""
        earlier, self.waiting = self.waiting, {}
        by_head: dict[int, deque[LogFile]] = defaultdict(lambda: deque(maxlen=_ORIGINALS_MAX))
        short_by_name: dict[tuple[str, str], list[LogFile]] = defaultdict(list)

        def add_original(file: LogFile) -> None:
            if len(file.heads()) >= DISTINCT_HEADS:
                for head in file.heads():
                    by_head[head].append(file)
            elif file.heads():
                short_by_name[file.folder, file.basename].append(file)

        if any(each.heads() for each in new):
            for file in sorted(known, key=lambda each: each.written_at):
                add_original(file)
        kept = []
        for file in sorted(new, key=_originals_first):
            alike = [*by_head[file.heads()[-1]]] if file.heads() else []
            for name in sorted(namesakes(file.basename)):
                alike += short_by_name.get((file.folder, name), ())
            others = [each for each in alike if not are_related(file.basename, each.basename)]
            if any(_are_one_log(file, each) for each in others):
                continue
            if wait := self._wait(file, others, earlier.get(file)):
                self.waiting[file] = wait
            else:
                kept.append(file)
                add_original(file)
        return kept

    def _wait(self, file: LogFile, others: list[LogFile], wait: _Wait | None) -> _Wait | None:
        """Return the state of a file that may be a copy in progress; None for any other."""
        now = time.monotonic()
        if file.untouched_s >= self._wait_s:
            return None
        if file.damage and not file.heads():  # only gzip's header is written
            return _Wait(0, now)
        if (original := next(filter(file.is_prefix_of, others), None)) is None:
            return None
        size = wait.size if wait and wait.size else original.length()
        if wait is None or file.length() < size:
            return _Wait(size, now)
        # Two logs that get the same lines never come to rest.
        return wait if now < wait.since + self._wait_s else None


def _originals_first(file: LogFile) -> tuple[bool, int, bool, float]:
    return file.is_gzip, -file.version[0], file.is_listed, file.written_at


def _are_one_log(new: LogFile, other: LogFile) -> bool:
    """Return whether one file was copied to the other, and then deleted."""
    for copy, original in ((new, other), (other, new)):
        if (
            original.is_deleted
            and copy.is_prefix_of(original)
            and is_distinct_match(copy.length(), copy, original.listed.path)
        ):
            lacks_late_lines = copy is new and copy.written_at < original.written_at
            if copy.is_gzip or lacks_late_lines or copy.length() == original.length():
                return True
    return False
