"""Fences: the id and epoch of each named producer whose receipts have been evicted.

Without its fence, a replaced process would be told that it has expired. It would register again,
and so fence its own replacement. Fences therefore never expire, and only other fences evict them.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from ..model.limits import LIMITS
from .commands import Timestamp
from .transaction_state import TransactionState


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A `Producer` without its receipts. Immutable, so that a snapshot may share it."""

    id: int
    epoch: int
    name: str | None
    """None if the name has moved on to another id; `epoch` is then one that was never issued."""
    last_seen: Timestamp
    transaction: TransactionState = TransactionState.NONE
    is_renewed: bool = False
    gaps_before: int = 0
    timeout_ms: int = 0
    has_writes: bool | None = False


class FenceRows(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """Checkpoint section of fences; there are none below feature level 9."""

    rows: list[Fence]


class FenceTable:
    """The fences by producer id and by name. A producer has a fence or receipts, never both.

    Some programs use a new name for each run or transaction. So the names that were registered
    only once have a queue of their own, and a full table evicts from the longer queue.
    """

    def __init__(self) -> None:
        self._used_once: OrderedDict[int, Fence] = OrderedDict()
        self._reused: OrderedDict[int, Fence] = OrderedDict()
        self._ids_by_name: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._used_once) + len(self._reused)

    @property
    def oldest_at(self) -> int:
        """Log time at which the next fence to be evicted was last used; 0 if there is none."""
        return next((each.last_seen for each in self._longer_queue().values()), 0)

    def find(self, producer_id: int) -> Fence | None:
        return self._reused.get(producer_id) or self._used_once.get(producer_id)

    def id_of(self, name: str) -> int | None:
        return self._ids_by_name.get(name)

    def add(self, fence: Fence) -> None:
        (self._reused if fence.epoch else self._used_once)[fence.id] = fence
        if fence.name is not None:
            self._ids_by_name[fence.name] = fence.id
        if len(self) > LIMITS["producer_names"].most:
            self.remove(next(iter(self._longer_queue())))

    def remove(self, producer_id: int) -> Fence:
        fence = self._reused.pop(producer_id, None) or self._used_once.pop(producer_id)
        if fence.name is not None:
            del self._ids_by_name[fence.name]
        return fence

    def _longer_queue(self) -> OrderedDict[int, Fence]:
        return max(self._used_once, self._reused, key=len)

    def dump(self) -> list[Fence]:
        return [*self._used_once.values(), *self._reused.values()]

    def fork(self, index: int) -> None:
        """Like `ProducerTable.fork`."""
        for queue in self._used_once, self._reused:
            for producer_id, fence in queue.items():
                queue[producer_id] = msgspec.structs.replace(
                    fence, gaps_before=index, transaction=TransactionState.OPEN, has_writes=None
                )
