"""The server-side assignors, which compute each member's target partitions. No I/O.

An assignor's result does not change when it is passed back as the current targets, so a new leader
moves no partition.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from cute_logger.common.partitions import split_partition

_PASSES_MAX: Final = 10
"""Maximum number of balancing passes over members whose subscriptions differ."""


class Topic(NamedTuple):
    streams: Sequence[str]
    """Names of the partitions' streams, in order."""
    subscribers: tuple[str, ...]
    """Member ids, in the same order for all topics."""


Targets: TypeAlias = Mapping[str, Collection[str]]
"""Names of partitions' streams by member id."""


def assign_ranges(topics: Sequence[Topic], current: Targets) -> Targets:
    """Give each subscriber a contiguous range of each topic.

    Topics with the same subscribers and partition count are split alike, as joins require.
    """
    targets: dict[str, list[str]] = {member: [] for member in current}
    for streams, subscribers in topics:
        share, extra = divmod(len(streams), len(subscribers))
        for nth, member in enumerate(subscribers[: len(streams)]):
            start = nth * share + min(nth, extra)
            targets[member] += streams[start : start + share + (nth < extra)]
    return targets


def assign_uniformly(topics: Sequence[Topic], current: Targets) -> Targets:
    """Balance the members' partition counts, moving few partitions.

    Topics with the same subscribers form a pool, whose partitions are interchangeable.
    """
    owners = {stream: member for member, streams in current.items() for stream in streams}
    pools: dict[tuple[str, ...], list[str]] = {}
    for subscribers, alike in itertools.groupby(topics, lambda topic: topic.subscribers):
        pools.setdefault(subscribers, []).extend(name for each in alike for name in each.streams)
    loads = dict.fromkeys(current, 0)
    shares = [_Pool(each, pools[each], owners, loads) for each in sorted(pools, key=len)]
    for pool in shares:
        pool.distribute()
    for _ in range(_PASSES_MAX):
        if not sum(pool.balance() for pool in shares):
            break
    targets: dict[str, list[str]] = {member: [] for member in current}
    for pool in shares:
        for member, streams in pool.held.items():
            targets[member] += streams
    return targets


class _Pool:
    """Partitions with the same subscribers. `loads` counts each member's share of all pools."""

    def __init__(
        self,
        subscribers: tuple[str, ...],
        streams: list[str],
        owners: Mapping[str, str],
        loads: dict[str, int],
    ) -> None:
        self._subscribers, self._loads = subscribers, loads
        self.held: dict[str, list[str]] = {}
        self._free: list[str] = []
        eligible = set(subscribers)
        for stream in streams:
            if (owner := owners.get(stream)) in eligible:
                self._assign(owner, stream)
            else:
                self._free.append(stream)
        for held in self.held.values():  # a member then gives up a part of each topic
            held.sort(key=lambda stream: split_partition(stream)[1])

    def _assign(self, member: str, stream: str) -> None:
        self.held.setdefault(member, []).append(stream)
        self._loads[member] += 1

    def _assign_least_loaded(self, lightest: list[tuple[int, str]], stream: str) -> None:
        load, member = lightest[0]
        self._assign(member, stream)
        heapq.heapreplace(lightest, (load + 1, member))

    def distribute(self) -> None:
        """Give each partition without an owner to the least loaded subscriber."""
        if self._free:
            lightest = sorted((self._loads[member], member) for member in self._subscribers)
            for stream in self._free:
                self._assign_least_loaded(lightest, stream)

    def balance(self) -> int:
        """Move partitions from the most to the least loaded subscribers; return how many."""
        loads, moves = self._loads, 0
        heaviest = sorted((-loads[member], member) for member, held in self.held.items() if held)
        if not heaviest or -heaviest[0][0] <= min(map(loads.__getitem__, self._subscribers)) + 1:
            return 0
        lightest = sorted((loads[member], member) for member in self._subscribers)
        while heaviest and -heaviest[0][0] > lightest[0][0] + 1:
            _, member = heapq.heappop(heaviest)
            loads[member] -= 1
            self._assign_least_loaded(lightest, self.held[member].pop())
            moves += 1
            if self.held[member]:
                heapq.heappush(heaviest, (-loads[member], member))
        return moves


DEFAULT_ASSIGNOR: Final = "uniform"
ASSIGNORS: Final[Mapping[str, Callable[[Sequence[Topic], Targets], Targets]]] = {
    DEFAULT_ASSIGNOR: assign_uniformly,
    "range": assign_ranges,
}
