"""Leader epochs, by which Kafka's consumers notice that the records they read are gone (KIP-320).

A consumer's position is an offset and the epoch of the record before it. It asks where that epoch
ended whenever it hears of a higher one, and it ignores a leader with a lower one. So the epochs of
a name may only rise, also when its stream or its whole cluster is recreated or restored.

- A stream's first epoch is the number of seconds from 2025 to its creation, and each Raft term
  adds one. That is above the epochs of any earlier cluster with less than an election a second.
- A restore or a forced recovery is a *fork*: the old cluster may have continued beyond this data.
  The epochs jump to the clock there, and so pass those that the old cluster issued. Lifting a fence
  is a fork too.
- A stream from feature level 5 has the Raft term as its epoch, until a fork.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import Annotated, Final

import msgspec

from ...storage.numbers import Number

UNSET: Final = 0
"""An epoch that no stream has, as terms begin at 1. Go's clients send it when they know none."""
EPOCH_MAX: Final = 2**31 - 1
TERMS_KEPT: Final = 16
"""Number of recent Raft terms for which a stream stores the first offset.

For an older epoch, the reported end offset may be later than the real one.
"""
AHEAD_MAX: Final = 1_000
"""Maximum number of deleted streams whose last epoch `FirstEpochs` stores by name."""
_CLOCK_ZERO_MS: Final = 1_735_689_600_000
_CLOCK_MAX: Final = 2_000_000_000
"""Cap on the clock's seconds since 2025, reached in 2088.

Even with a wrong clock, this leaves epochs below `EPOCH_MAX` for later elections.
"""


class EpochStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The offset at which a term began in a stream, and that term's epoch."""

    term: Number
    epoch: Number
    offset: Number

    def epoch_in(self, term: int) -> int:
        return min(self.epoch + term - self.term, EPOCH_MAX)


class Epochs(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stream's leader epoch history. Immutable, so that a snapshot may share it."""

    forks: Annotated[tuple[EpochStart, ...], msgspec.Meta(min_length=1)] = (EpochStart(0, 0, 0),)
    """The first epoch of the stream, and of each fork (restore or forced recovery) since."""
    terms: tuple[EpochStart, ...] = ()
    """The newest terms in which records were appended."""

    @property
    def first(self) -> int:
        """The first epoch since the newest fork; since its creation if the stream has none."""
        return self.forks[-1].epoch

    def of(self, term: int) -> int:
        """Return the epoch of a Raft term."""
        at = bisect_right(self.forks, term, key=attrgetter("term"))
        return self.forks[max(at - 1, 0)].epoch_in(term)

    def after_append(self, term: int, offset: int) -> Epochs:
        """Return the epochs after an append at `offset`."""
        if self.terms and self.terms[-1].term == term:
            return self
        return Epochs(
            self.forks, (*self.terms, EpochStart(term, self.of(term), offset))[-TERMS_KEPT:]
        )

    def after_fork(self, term: int, epoch: int, offset: int) -> Epochs:
        """Return the epoch history after a fork (a restore or forced recovery) at `offset`.

        Raft term `term` gets `epoch`, unless its epoch is already higher. If the term has records
        already, the fork precedes them.
        """
        if self.terms and self.terms[-1].term == term:
            offset = self.terms[-1].offset
        return Epochs(
            (*self.forks, EpochStart(term, max(epoch, self.of(term)), offset)), self.terms
        )

    def is_former(self, epoch: int) -> bool:
        """Return whether `epoch` predates this stream's creation or its latest fork."""
        return UNSET < epoch < self.first

    def end_of(self, epoch: int, term: int, offsets: range) -> tuple[int, int] | None:
        """Return the newest epoch up to `epoch` and its end offset; None if `epoch` is too high.

        `offsets` is the stream's retained range, and `term` the current Raft term. As in Kafka, an
        epoch from before the stream ends at the start of that range.
        """
        if epoch == UNSET:
            return epoch, offsets.stop
        if not 0 <= epoch <= self.of(term):
            return None
        later = (each.offset for each in (*self.forks, *self.terms) if each.epoch > epoch)
        end = max(min(later, default=offsets.stop), offsets.start)
        at = bisect_right(self.forks, epoch, key=attrgetter("epoch"))
        if 0 < at < len(self.forks):
            epoch = min(epoch, self.of(self.forks[at].term - 1))
        return epoch, end

    def is_divergent(self, epoch: int, offset: int, term: int, log_start_offset: int) -> bool:
        """Return whether a consumer's `epoch` and `offset` come from a divergent history.

        `term` is the current Raft term. An epoch that is outdated only by elections is accepted:
        some clients commit with one epoch for as long as they run.
        """
        if epoch == UNSET or offset <= log_start_offset:
            return False
        if epoch > self.of(term):
            return self.first != UNSET  # terms are compared with nothing, as below level 6
        return any(each.epoch > epoch and each.offset < offset for each in self.forks)


class FirstEpochs(msgspec.Struct, array_like=True):
    """Chooses the first leader epoch of each new stream.

    The epoch comes from the clock, but always exceeds the epochs of any deleted stream with the
    same name.
    """

    floor: Number = 1
    """An epoch above those of all deleted streams, except the ones in `ahead`."""
    ahead: dict[str, Number] = {}
    """Last epoch of each deleted stream that reached `floor`, by stream name.

    With only a shared floor, frequent deletions would push all epochs ahead of the clock.
    """

    def of(self, name: str, timestamp: int) -> int:
        """Return the first epoch of a stream that is created, or forked, at this time."""
        return max(self.floor, _seconds(timestamp), self.ahead.get(name, 0) + 1)

    def record_deletion(self, name: str, epoch: int, timestamp: int) -> None:
        if _seconds(timestamp) > self.floor:
            self.floor = _seconds(timestamp)
            self.ahead = {each: last for each, last in self.ahead.items() if last >= self.floor}
        if epoch >= self.floor:
            self.ahead[name] = epoch
        if len(self.ahead) > AHEAD_MAX:
            self.floor, self.ahead = max(self.ahead.values()) + 1, {}

    def copy(self) -> FirstEpochs:
        return FirstEpochs(self.floor, self.ahead.copy())


def _seconds(timestamp: int) -> int:
    return min((timestamp - _CLOCK_ZERO_MS) // 1000, _CLOCK_MAX)
