"""The register of a node's waiting readers, of all protocols, and their limit `polls_max`."""

from __future__ import annotations

from collections import Counter
from typing import Final, Literal, TypeAlias

from ..problems import Problem

PollKind: TypeAlias = Literal["read", "fetch", "member"]
"""A read over HTTP, a Kafka Fetch, or the wait of a worker or of a group's member."""
ReaderKind: TypeAlias = PollKind | Literal["subscriber"]

_COUNTED: Final[dict[ReaderKind, tuple[ReaderKind, ...]]] = {
    "subscriber": ("subscriber", "read", "fetch", "member"),
    "read": ("read", "fetch", "member"),
    "fetch": ("fetch",),
    "member": ("member",),
}
"""For a new reader of each kind, the kinds that count against its limit.

Subscribers and reads can use any node, so they yield to the kinds that need the leader.
"""


class WaitingReaders:
    """Long polls and subscribers, each under a key that its protocol chooses."""

    def __init__(self) -> None:
        self._readers: dict[object, tuple[ReaderKind, str | None]] = {}
        self._counts: Counter[ReaderKind] = Counter()

    def __len__(self) -> int:
        return len(self._readers)

    @property
    def streams(self) -> list[str | None]:
        """The stream of each reader; None if it has no single one."""
        return [stream for _, stream in self._readers.values()]

    def check_room(self, kind: ReaderKind, limit: int) -> None:
        """Raise Problem `throttled` if no further reader of this kind may wait."""
        if (count := sum(map(self._counts.__getitem__, _COUNTED[kind]))) >= limit:
            raise Problem("throttled", f"too many waiting reads: {count}")

    def add(self, key: object, kind: ReaderKind, stream: str | None) -> None:
        self._readers[key] = kind, stream
        self._counts[kind] += 1

    def discard(self, key: object) -> None:
        if (reader := self._readers.pop(key, None)) is not None:
            self._counts[reader[0]] -= 1
