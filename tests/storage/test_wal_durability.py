"""Whatever step a fault interrupts, the write-ahead log keeps all that it called durable."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from cute_logger.storage.wal.wal import Entry, Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped

from .disks import FAULTS, failing_disks, new_disk, restart, synced_copy
from .wals import flush

pytestmark = pytest.mark.quick_core

FOLDER = "/wal"


class State(NamedTuple):
    entries: tuple[Entry, ...] = ()
    term: int = 0
    vote: str | None = None


class Scenario:
    """Changes to a log, with the state that is expected after each of them."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.states = [State()]
        """The state at the end of the last flush, and each later one."""
        self.checkpoint = (0, 0)

    def open(self, disk: SimDisk) -> Wal:
        after, after_term = self.checkpoint
        return Wal.open(FOLDER, files=disk, after=after, after_term=after_term, cache_bytes_max=100)

    def run(self) -> None:
        self.wal = self.open(self.disk)
        self.vote(1, "n1")
        self.append(3, term=1)
        self.flush()
        self.append(2, term=1)
        self.vote(2, None)
        self.append(2, term=2)
        self.flush(rolls=True)
        self.truncate(6)
        self.vote(3, "n2")
        self.append(3, term=3)
        self.flush(rolls=True)
        self.drop_through(3)
        self.append(1, term=3)
        self.flush(rolls=True)  # into the dropped file
        self.truncate(5)  # back into a sealed segment
        self.vote(4, "n3")
        self.append(2, term=4)
        self.flush()
        self.append(1, term=4)
        self.flush(rolls=True)
        self.drop_through(6)
        self.wal.close()

    def vote(self, term: int, vote: str | None) -> None:
        self.wal.set_hard_state(term, vote)
        self.states.append(self.states[-1]._replace(term=term, vote=vote))

    def append(self, count: int, *, term: int) -> None:
        for _ in range(count):
            state = self.states[-1]
            index = len(state.entries) + 1
            entry = Entry(f"{term}/{index}".encode() * index, index, term)
            self.wal.append(index, term, entry.payload)
            self.states.append(state._replace(entries=(*state.entries, entry)))

    def truncate(self, from_index: int) -> None:
        self.wal.truncate(from_index)
        state = self.states[-1]
        self.states.append(state._replace(entries=state.entries[: from_index - 1]))

    def flush(self, *, rolls: bool = False) -> None:
        if rolls:
            self.wal.roll()
        flush(self.wal)
        self.states = self.states[-1:]
        assert self.find_state(self.wal) == self.states[0]

    def drop_through(self, index: int) -> None:
        self.checkpoint = (index, self.wal.term_at(index))
        self.wal.drop_before(index + 1)()

    def find_state(self, wal: Wal) -> State:
        """Return the one of `states` that `wal` is in."""
        assert wal.first_index <= self.checkpoint[0] + 1
        assert wal.durable_index == wal.last_index
        entries: list[Entry] = []
        for index in range(wal.first_index, wal.last_index + 1):
            (entry,) = wal.load(index, 0)()
            assert wal.term_at(index) == entry.term
            entries.append(entry)
        found = State(tuple(entries), wal.term, wal.vote)
        expected = [
            state._replace(entries=state.entries[wal.first_index - 1 :]) for state in self.states
        ]
        assert found in expected
        return self.states[expected.index(found)]


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_at_any_step_loses_no_flushed_change_and_recovery_is_durable(fault: str) -> None:
    for disk in failing_disks(fault):
        scenario = Scenario(disk)
        try:
            scenario.run()
        except Stopped, OSError:
            restart(disk, fault)
        else:
            break
        scenario.wal = scenario.open(disk)
        recovered = scenario.find_state(scenario.wal)
        assert scenario.find_state(scenario.open(synced_copy(disk))) == recovered

        scenario.states = [recovered]
        for rolls in (False, True):
            scenario.append(1, term=5)
            scenario.flush(rolls=rolls)
            scenario.find_state(scenario.open(synced_copy(disk)))
    assert disk.changes > 30
    assert not disk.failures, "a disk error was not raised"


def test_every_flush_is_durable_when_it_ends() -> None:
    class CheckedScenario(Scenario):
        def flush(self, *, rolls: bool = False) -> None:
            super().flush(rolls=rolls)
            self.find_state(self.open(synced_copy(self.disk)))

    CheckedScenario(new_disk()).run()
