"""The leader deletes a stream `delete.idle.ms` after its last use, not after it became empty."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cute_logger.replication.engine.upkeep.idle_deletions import GRACE_MS, SAVES, IdleDeletions
from cute_logger.replication.runtime import clock
from cute_logger.replication.state.commands import (
    AcquireLease,
    CommitOffset,
    CreateStream,
    DeleteGroup,
    ReleaseLease,
    WorkJobs,
)
from support.applied import Applied

from ...test_idle_streams import restarted

IDLE_MS = 60_000
STEP_MS = 1_000


class Leader:
    """A fake leader that applies the commands of `IdleDeletions`, and provides its clock."""

    def __init__(self, applied: Applied) -> None:
        self.applied = applied
        self.deletions = IdleDeletions(applied.machine, self)
        self.elect()

    def log_ms(self) -> int:
        return self.applied.now

    wall_ms = log_ms

    def elect(self) -> None:
        now = clock.now()
        for is_leading in (False, True):
            self.deletions.poll(now, is_leading=is_leading)

    def run(self, for_ms: int, step_ms: int = STEP_MS) -> int | None:
        """Let time pass; return the ms after which the stream was deleted, if it was."""
        for passed_ms in range(step_ms, for_ms + 1, step_ms):
            self.applied.now += step_ms
            for command in self.deletions.due(self.applied.now):
                self.applied(command)
            if "s" not in self.applied.machine.streams:
                return passed_ms
        return None


def created(idle_ms: int = IDLE_MS) -> Leader:
    leader = Leader(Applied())
    leader.applied(CreateStream("s", {"delete.idle.ms": idle_ms}, 0, 2))
    return leader


def test_stream_that_was_never_used_is_deleted_on_time() -> None:
    assert created().run(2 * IDLE_MS) == IDLE_MS


def _short_lease(leader: Leader) -> None:
    leader.applied(AcquireLease("g", "s@1", "m", 30_000, 0))
    leader.applied(ReleaseLease("g", "s@1", None, None, 0))


def _expired_lease(leader: Leader) -> None:
    leader.applied(AcquireLease("g", "s", "m", 3 * IDLE_MS, 0))
    assert leader.run(3 * IDLE_MS) is None


def _removed_workers(leader: Leader) -> None:
    leader.applied(WorkJobs("g", "s", "m", [], [], [], 1, 1_000, 0))
    assert leader.run(3 * IDLE_MS) is None
    assert leader.applied(DeleteGroup("g", 0)) is None


def _dead_letters(leader: Leader) -> None:
    leader.deletions.record_use("s", 3 * IDLE_MS)
    assert leader.run(3 * IDLE_MS) is None


USES: dict[str, Callable[[Leader], object]] = {
    "lease between two scans": _short_lease,
    "expired lease": _expired_lease,
    "commit": lambda leader: leader.applied(CommitOffset("g", "s@1", 0, None, 0)),
    "removed workers": _removed_workers,
    "dead letters": _dead_letters,
}


@pytest.mark.parametrize("use", USES)
def test_idle_time_begins_with_the_end_of_the_last_use(use: str) -> None:
    leader = created()
    assert leader.run(IDLE_MS - STEP_MS) is None
    USES[use](leader)
    assert leader.run(2 * IDLE_MS) in (IDLE_MS, IDLE_MS + STEP_MS)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_clients_get_the_idle_time_to_return_after_an_outage(is_restarted: bool) -> None:
    leader = created()
    leader.applied(AcquireLease("g", "s", "m", 30_000, 0))
    leader.applied.now += 100 * IDLE_MS
    if is_restarted:
        leader = Leader(restarted(leader.applied))
    leader.elect()
    assert leader.run(2 * IDLE_MS) == IDLE_MS


def test_last_use_survives_restarts_that_do_not_keep_the_stream_forever() -> None:
    idle_ms, step_ms = 32 * GRACE_MS, GRACE_MS // 2
    leader = created(idle_ms)
    leader.deletions.record_use("s", 3 * idle_ms)
    assert leader.run(3 * idle_ms, step_ms) is None
    unused_since = leader.applied.now
    for _ in range(20):
        leader = Leader(restarted(leader.applied))
        if leader.run(3 * GRACE_MS, step_ms) is not None:
            break
    assert idle_ms <= leader.applied.now - unused_since <= idle_ms + idle_ms // SAVES + GRACE_MS
