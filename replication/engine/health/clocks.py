"""Wall time and log time, correct even if a node's wall clock is wrong.

*Wall time* is for timestamps that people read. Nodes exchange clock readings, and the *majority's
clock* is their median. A node uses its own clock while that is within `offset_max_ms` of the
majority's, and the majority's otherwise. Readings of other clocks advance with this node's
monotonic clock, so that a jump of its own wall clock is noticed at once.

While nodes are down, the remaining clocks may have no majority. The one nearest to the last
majority's then stands for it. A node that has seen no majority goes by the log's timestamps.

*Log time* is for windows and ages. It only moves forward: the leader adds the time elapsed on its
monotonic clock to the last value in the log (`Tick`), and no wall clock affects it. Followers take
it from the leader's reports, since a `Tick` that is applied after a restart or a pause is old. They
follow the ticks until the leader's first report.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ... import levels
from ...runtime import clock
from ...state.machine import StateMachine

if TYPE_CHECKING:
    from ...raft.core import RaftCore

CHECK_S = 1.0
FORGET_S = 5.0
"""Age in seconds at which a reading of a peer's clock is discarded."""
LAG_KEPT_S = 10.0
"""Time for which `LogTimeLag` keeps an estimate within a term."""


class Reading:
    """Another node's wall clock or log time, as ms ahead of this node's monotonic clock."""

    __slots__ = ("ahead_ms", "heard_at", "newest_ms")

    def __init__(self, ahead_ms: int, now: float) -> None:
        self.ahead_ms = self.newest_ms = ahead_ms
        self.heard_at = now

    def update(self, ahead_ms: int, now: float) -> None:
        """Take the higher of the last two readings: a late message makes a clock look slow."""
        self.ahead_ms, self.newest_ms = max(self.newest_ms, ahead_ms), ahead_ms
        self.heard_at = now


def wall_time_of(machine: StateMachine, at_least_ms: int = 0) -> int:
    """Estimate the wall time, in ms since the epoch, that matches the state's log time.

    It is derived from the newest append, so it is too early by any outage since then.
    """
    appends = (
        (row.last_at, stream.last_timestamp)
        for stream in machine.streams.values()
        if (row := stream.segments.newest()) is not None and stream.last_timestamp is not None
    )
    log_ms, wall_ms = max(appends, default=(0, 0))
    return max(at_least_ms, wall_ms + machine.log_time - log_ms)


class LogTimeLag:
    """The lag of log time behind the log's timestamps, which grows with each outage.

    It is cached, because an estimate visits all streams.
    """

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._lag_ms = 0
        self._term: int | None = None
        self._expires_at = 0.0

    def estimate_ms(self) -> int:
        machine = self._machine
        if machine.applied_term != self._term or clock.now() >= self._expires_at:
            self._lag_ms = wall_time_of(machine) - machine.log_time
            self._term = machine.applied_term
            self._expires_at = clock.now() + LAG_KEPT_S
        return self._lag_ms


class Clocks:
    """This node's wall time and log time, and its recent readings of the peers' clocks."""

    def __init__(
        self,
        *,
        own_ms: Callable[[], int],
        offset_max_ms: int,
        core: RaftCore,
        machine: StateMachine,
        log_lag_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self._log_lag_ms = log_lag_ms
        self._own_ms = own_ms
        self.offset_max_ms = offset_max_ms
        self._core = core
        self._machine = machine
        self._readings: dict[str, Reading] = {}
        self._chosen_ms = 0
        """The majority's clock at the last update, as ms ahead of the monotonic clock."""
        self._agreed_ms: int | None = None
        """The last `_chosen_ms` with which a majority of the members agreed; None if none has."""
        self.has_majority = False
        """True if a majority of the members agreed with `_chosen_ms`."""
        self._check_at = float("-inf")
        self._reported_ms: int | None = None
        """The state machine's log time when `log_ms` last read it."""
        self._log_ahead_ms = 0
        """Log time, as ms ahead of the monotonic clock."""
        self._from_leader: tuple[int, Reading] | None = None
        """The newest term whose leader has reported its log time, and the reading of that."""

    # ---- the time

    def own_ms(self) -> int:
        """Return this node's wall clock, right or wrong, in ms since the epoch."""
        return max(0, self._own_ms())

    def wall_ms(self) -> int:
        """Return wall time in ms since the epoch."""
        own_ms = self._own_ms()
        ahead_ms = own_ms - clock.now() * 1000
        if self.has_majority and abs(ahead_ms - self._chosen_ms) <= self.offset_max_ms:
            return own_ms
        # Choose again: since the last update, this clock may have been set, or the log replayed.
        error_ms = round(ahead_ms) - self._choose_clock(round(ahead_ms))
        return own_ms if abs(error_ms) <= self.offset_max_ms else own_ms - error_ms

    def log_ms(self) -> int:
        """Return the current log time; at feature level 1, wall time."""
        if self._machine.feature_level < levels.LOG_TIME:
            return self.wall_ms()
        now_ms, reported_ms = int(clock.now() * 1000), self._machine.log_time
        if reported_ms != self._reported_ms:
            is_ahead = reported_ms > now_ms + self._log_ahead_ms
            # A leader's own ticks are applied late: following them would lose that time.
            if self._reported_ms is None or is_ahead or self._follows_ticks():
                self._log_ahead_ms = reported_ms - now_ms
            self._reported_ms = reported_ms
        return now_ms + self._log_ahead_ms

    def _follows_ticks(self) -> bool:
        is_reported = self._from_leader is not None and self._from_leader[0] >= self._core.term()
        return not (self._core.is_leader or is_reported)

    def leader_time(self) -> tuple[int, int] | None:
        """Return the term and the log time for a report; None unless this node leads."""
        has_log_time = self._machine.feature_level >= levels.LOG_TIME
        return (self._core.term(), self.log_ms()) if self._core.is_leader and has_log_time else None

    def offsets_ms(self) -> dict[str, int]:
        """Return how far each known clock is ahead of the majority's, by node id."""
        now_ms = int(clock.now() * 1000)
        ahead_ms = {peer: reading.ahead_ms for peer, reading in self._readings.items()}
        ahead_ms[self._core.node_id] = self._own_ms() - now_ms
        majority_ms = self._choose_clock(ahead_ms[self._core.node_id])
        return {node: each - majority_ms for node, each in ahead_ms.items()}

    @property
    def is_skewed(self) -> bool:
        """True if this node's clock is more than `offset_max_ms` from the majority's."""
        return abs(self.offsets_ms()[self._core.node_id]) > self.offset_max_ms

    def has_quorum_of_readings(self) -> bool:
        """Return whether this node knows the clocks of a majority of the voters."""
        voters = self._core.members.newest.voters().keys()
        known = voters & {self._core.node_id, *self._readings}
        return 2 * len(known) > len(voters)

    # ---- the others' clocks

    def record_reading(self, peer: str, wall_ms: int) -> None:
        """Record a reading of the peer's wall clock."""
        now = clock.now()
        ahead_ms = wall_ms - int(now * 1000)
        if peer in self._readings:
            self._readings[peer].update(ahead_ms, now)
        else:
            self._readings[peer] = Reading(ahead_ms, now)
        self._update_majority(now)

    def record_leader_time(self, term: int, log_ms: int) -> None:
        """Continue from the log time that the leader of `term` has reported."""
        known_term, reading = self._from_leader or (0, None)
        if self._core.is_leader or term < max(known_term, self._core.term()):
            return
        now = clock.now()
        ahead_ms = log_ms - int(now * 1000)
        if reading is None or term > known_term:
            reading = Reading(ahead_ms, now)
        reading.update(ahead_ms, now)
        self._from_leader, self._log_ahead_ms = (term, reading), reading.ahead_ms
        self._reported_ms = -1
        self.log_ms()  # checks that no applied `Tick` is ahead, while this term is current

    def poll(self, now: float) -> None:
        """Track log time, and choose the majority's clock every `CHECK_S`."""
        self.log_ms()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        self._update_majority(now)

    def _update_majority(self, now: float) -> None:
        """Drop stale readings, and choose the majority's clock."""
        members = {member.id for member in self._core.members.newest.members}
        for peer, reading in list(self._readings.items()):
            if reading.heard_at < now - FORGET_S or peer not in members:
                del self._readings[peer]
        own_ahead_ms = self._own_ms() - int(clock.now() * 1000)
        self._chosen_ms = self._choose_clock(own_ahead_ms)
        self.has_majority = self._is_agreed(self._chosen_ms, self._sorted_clocks(own_ahead_ms))
        if self.has_majority and self._readings:  # a joining node may know no other member yet
            self._agreed_ms = self._chosen_ms

    # ---- the majority's clock; all clocks are in ms ahead of the monotonic clock

    def _choose_clock(self, own_ahead_ms: int) -> int:
        """Return the majority's clock, or the one that stands for it."""
        clocks = self._sorted_clocks(own_ahead_ms)
        earlier, later = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
        if self._agreed_ms is not None:
            median = _nearest([earlier, later], self._agreed_ms)
            return median if self._is_agreed(median, clocks) else _nearest(clocks, self._agreed_ms)
        if later - earlier <= self.offset_max_ms or self._machine.feature_level < levels.LOG_TIME:
            return earlier
        estimate_ms = self.log_ms() + self._log_lag_ms()
        return _nearest([earlier, later], estimate_ms - int(clock.now() * 1000))

    def _sorted_clocks(self, own_ahead_ms: int) -> list[int]:
        return sorted([own_ahead_ms, *(reading.ahead_ms for reading in self._readings.values())])

    def _is_agreed(self, candidate_ms: int, clocks: list[int]) -> bool:
        """Return whether the clocks of a majority of all members are close to the candidate."""
        agreeing = sum(abs(ahead_ms - candidate_ms) <= self.offset_max_ms for ahead_ms in clocks)
        return 2 * agreeing > len(self._core.members.newest.members)


def _nearest(clocks: list[int], reference_ms: int) -> int:
    return min(clocks, key=lambda ahead_ms: abs(ahead_ms - reference_ms))
