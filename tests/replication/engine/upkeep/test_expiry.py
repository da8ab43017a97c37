"""The leader's scans for what has expired are bounded, resume, and reach every stream."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.upkeep import expiry, idle_deletions, stream_scan
from cute_logger.replication.engine.upkeep.expiry import Expiry
from cute_logger.replication.runtime import clock
from cute_logger.replication.state.commands import AcquireLease, CreateStream, DeleteStream
from support.applied import Applied

STEP = 4
NAMES = [f"s{number}" for number in range(5 * STEP)]


@pytest.fixture(autouse=True)
def _short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "TRIM_COST", 0)
    monkeypatch.setattr(stream_scan, "STEP_COST", STEP * stream_scan.STREAM_COST)


class Leader(Applied):
    """A state machine with `Expiry`; the test decides when its proposals are applied."""

    is_skewed = False

    def __init__(self, config: dict[str, int]) -> None:
        super().__init__()
        self.proposed: list[Any] = []
        self._polled_at = clock.now()
        context = SimpleNamespace(
            machine=self.machine, limits=Limits(), propose=lambda *call: self.proposed.append(call)
        )
        deletions = idle_deletions.IdleDeletions(self.machine, self)
        deletions.poll(clock.now(), is_leading=True)
        self._expiry = Expiry(context, self, deletions)
        self(*(CreateStream(name, config, 0) for name in NAMES))

    def log_ms(self) -> int:
        return self.now

    wall_ms = log_ms

    def begin_period(self, after_ms: int) -> None:
        self.now += after_ms
        self._polled_at += 3600

    def poll(self) -> None:
        self._expiry.poll(self._polled_at)

    def commit(self) -> list[Any]:
        proposed, self.proposed = self.proposed, []
        for command, _, then in proposed:
            then(self(command))
        return [command for command, _, _ in proposed]

    def run_period(self, after_ms: int) -> list[list[Any]]:
        """Return the commands of each poll of one period."""
        self.begin_period(after_ms)
        steps = []
        for _ in NAMES:
            self.poll()
            steps.append(self.commit())
        return steps


def test_trims_wait_for_the_previous_step_and_do_not_starve_the_last_streams() -> None:
    leader = Leader({"retention.ms": 1})
    trimmed = []
    for _ in range(len(NAMES) // STEP):
        leader(*(leader.batch(b"x", stream=name) for name in NAMES))
        leader.begin_period(10)
        leader.poll()
        assert len(leader.proposed) == STEP
        leader.poll()
        trimmed += [trim.name for trim in leader.commit()]
    assert trimmed == NAMES


def test_step_decides_by_the_current_state() -> None:
    leader = Leader({"retention.ms": 1})
    leader(*(leader.batch(b"x", stream=name) for name in NAMES))
    leader.begin_period(10)
    leader.poll()
    leader(DeleteStream(NAMES[-2], 0), DeleteStream(NAMES[-1], 0), CreateStream(NAMES[-1], {}, 0))
    leader.append(b"kept", stream=NAMES[-1])
    assert [trim.name for step in leader.run_period(10) for trim in step] == NAMES[:-2]


@pytest.mark.parametrize("name", [NAMES[0], NAMES[-1]])
def test_idle_leader_wakes_for_a_stream_of_any_step(name: str) -> None:
    leader = Leader({"retention.ms": 100})
    leader.append(b"x", stream=name)
    for _ in range(4):
        assert not any(leader.run_period(25))
    assert [trim.name for step in leader.run_period(1) for trim in step] == [name]


def test_keys_of_all_streams_expire_in_one_period() -> None:
    leader = Leader({"dedupe.window.ms": 100})
    leader(*(leader.batch(b"x", stream=name, key="k") for name in NAMES))
    sizes = [len(command.streams) for step in leader.run_period(200) for command in step]
    assert sizes == [STEP] * 5
    assert not any(stream.keys.count for stream in leader.machine.streams.values())


def test_idle_streams_are_deleted_in_steps_unless_in_use() -> None:
    leader = Leader({"delete.idle.ms": 1000})
    leader(AcquireLease("g", NAMES[-1], "m", 30_000, 0))
    assert max(map(len, leader.run_period(2000))) == STEP
    assert list(leader.machine.streams) == NAMES[-1:]


def test_uses_of_all_streams_are_saved_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_deletions, "COMMANDS_MAX", 7)
    leader = Leader({"delete.idle.ms": 1000})
    leader(*(AcquireLease("g", name, "m", 30_000, 0) for name in NAMES))
    saved = [[save.name for step in leader.run_period(500) for save in step] for _ in range(4)]
    assert saved == [NAMES[:7], NAMES[7:14], NAMES[14:], NAMES[:7]]
