"""Entries that a truncation or a checkpoint has replaced never return, from memory or from disk."""

from __future__ import annotations

import pytest

from cute_logger.storage.wal.frame import LOCATION_BYTES, frame_size
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .disks import new_disk, synced_copy
from .wals import append, entries, flush

pytestmark = pytest.mark.quick_core

FOLDER = "/wal"
CACHE_SIZES = [0, 120, 10**6]
"""Room for no entries, for two, and for all."""


def assert_terms(wal: Wal, terms: dict[int, int]) -> None:
    """Check that the log ends with exactly the entries whose indexes and terms are given."""
    expected = [
        (f"{term}/{index}".encode().ljust(10, b"."), index, term) for index, term in terms.items()
    ]
    assert entries(wal)[min(terms) - wal.first_index :] == expected
    for entry in expected:
        _, index, term = entry
        assert wal.load(index, 0)() == [entry]
        assert wal.term_at(index) == term
    assert (wal.last_index, wal.last_term) == expected[-1][1:]


def assert_terms_survive_restarts(disk: SimDisk, wal: Wal, terms: dict[int, int]) -> None:
    """Check the entries as the frames describe them, and as a later segment's header does."""
    after = min(terms) - 1
    checkpoints = [(after, wal.term_at(after))]
    for _ in range(2):
        assert_terms(wal, terms)
        for after, after_term in checkpoints:
            for cache_bytes_max in CACHE_SIZES:
                reopened = Wal.open(
                    FOLDER,
                    files=synced_copy(disk),
                    after=after,
                    after_term=after_term,
                    cache_bytes_max=cache_bytes_max,
                )
                assert_terms(reopened, terms)
        wal.roll()
        wal.vouch()
        flush(wal)
        checkpoints.append((wal.last_index, wal.last_term))


@pytest.mark.parametrize("cache_bytes_max", CACHE_SIZES)
@pytest.mark.parametrize("from_index", [1, 2, 3, 4])
def test_truncated_entries_never_return(from_index: int, cache_bytes_max: int) -> None:
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=cache_bytes_max)
    for term in (1, 2):
        wal.roll()
        append(wal, 2, term=term)
        flush(wal)
    wal.truncate(from_index)
    append(wal, 2, term=3)
    kept = {index: term for index, term in {1: 1, 2: 1, 3: 2}.items() if index < from_index}
    terms = kept | {from_index: 3, from_index + 1: 3}
    assert_terms(wal, terms)
    flush(wal)
    assert_terms_survive_restarts(disk, wal, terms)


@pytest.mark.parametrize("term", [1, 2])
def test_truncation_is_written_between_the_entries_of_one_flush(term: int) -> None:
    """A new leader's entries may have a lower term than the truncated ones, or the same."""
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    append(wal, 1, term=1)
    append(wal, 3, term=2, size=50)
    wal.truncate(2)
    append(wal, 1, term=term)
    flush(wal)
    assert_terms_survive_restarts(disk, wal, {1: 1, 2: term})


@pytest.mark.parametrize("cache_bytes_max", CACHE_SIZES)
@pytest.mark.parametrize("after", [2, 4, 9])
def test_entries_from_before_an_installed_checkpoint_never_return(
    after: int, cache_bytes_max: int
) -> None:
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk)
    append(wal, 4, term=1)
    flush(wal)
    wal.close()

    wal = Wal.open(FOLDER, files=disk, after=after, after_term=2, cache_bytes_max=cache_bytes_max)
    assert (wal.first_index, wal.last_index, wal.durable_index) == (after + 1, after, after)
    append(wal, 3, term=3)
    flush(wal)
    assert_terms_survive_restarts(disk, wal, {after + 1: 3, after + 2: 3, after + 3: 3})


def test_truncated_entries_never_return_after_an_older_segment_is_dropped() -> None:
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    for _ in range(2):
        wal.roll()
        append(wal, 2)
        flush(wal)
    wal.truncate(4)
    flush(wal)
    wal.drop_before(3)()
    append(wal, 1, term=2)
    flush(wal)
    assert_terms_survive_restarts(disk, wal, {3: 1, 4: 2})


def test_log_continues_after_all_its_entries_are_dropped() -> None:
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    append(wal, 2)
    flush(wal)
    wal.roll()
    wal.vouch()
    flush(wal)
    wal.drop_before(3)()
    assert wal.first_index == 3
    wal.drop_before(1)()
    append(wal, 1, term=2)
    flush(wal)
    assert_terms_survive_restarts(disk, wal, {3: 2})


def test_large_entries_before_a_truncation_are_read_from_disk() -> None:
    """The log has cached the position of each entry, and so of the first truncated one."""
    wal = Wal.open(FOLDER, files=new_disk(), cache_bytes_max=0)
    append(wal, 3, size=LOCATION_BYTES)
    flush(wal)
    wal.truncate(3)
    append(wal, 1, term=2)
    flush(wal)
    assert [entry.term for entry in entries(wal)] == [1, 1, 2]


def test_size_limit_of_a_read_holds_for_entries_that_are_rewritten_during_a_flush() -> None:
    wal = Wal.open(FOLDER, files=new_disk(), cache_bytes_max=0)
    append(wal, 3)
    in_flight = wal.begin_flush()
    assert in_flight is not None
    wal.truncate(1)
    append(wal, 4, term=2)
    in_flight.run()
    wal.end_flush(in_flight)
    for start in (1, 2):
        assert wal.read(start, 2 * frame_size(10)) == entries(wal)[start - 1 : start + 1]
