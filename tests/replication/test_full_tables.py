"""Full tables of producers and jobs stay small, and their work comes in bounded steps."""

from __future__ import annotations

import pytest

from cute_logger.replication import levels
from cute_logger.replication.model.open_jobs import JobCounts
from cute_logger.replication.state import producers, sections
from cute_logger.replication.state.commands import DeleteStream, OfferJobs, RegisterProducer
from cute_logger.replication.state.jobs.queue import JobQueue
from support.group_feed import GroupFeed, saved

from .test_idempotency_keys import NOW, appended, retained_bytes


def with_producers(level: int = levels.NEWEST_LEVEL) -> GroupFeed:
    """Return a state in which six producers have sent ten batches to each of two streams."""
    feed = GroupFeed(level)
    for sequence in range(10):
        for number in range(1, 7):
            for stream in "st":
                receipt = feed.append(b"x", stream=stream, producer=(number, 0, sequence))
                assert not receipt.duplicate
    return feed


def test_encoded_receipts_give_the_same_results(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = saved(with_producers().machine)
    monkeypatch.setattr(producers, "UNPACKED_PAIRS_MAX", 1)
    original = with_producers()
    for feed in (original, original.copy()):
        assert saved(feed.machine) == expected
        again = feed.append(b"x", producer=(1, 0, 2))
        assert (again.duplicate, again.first_offset) == (True, 12)
        assert feed.machine.producers.kafka_duplicate((1, 0, 2), 1, 1).first_offset == 12
        feed(DeleteStream("s", feed.now))
        assert feed.machine.producers.pair_count == 6


@pytest.mark.real
def test_producer_stream_pair_takes_under_900_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producers, "UNPACKED_PAIRS_MAX", 10)
    table = producers.ProducerTable()

    def fill() -> None:
        for sequence in range(producers.WINDOW_BATCHES):
            for pair in range(900):
                table.remember((pair // 30, 0, sequence), pair % 30, appended(pair), NOW)

    assert retained_bytes(fill) < 900 * table.pair_count


def test_producer_sections_are_bounded_by_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sections, "ROWS_PER_SECTION", 6)
    found = map(sections.decode_section, saved(with_producers().machine))
    assert [len(each.rows) for each in found if isinstance(each, sections.ProducerRows)] == [2] * 3


@pytest.mark.parametrize(
    ("level", "pairs"),
    [(levels.GRADUAL_PRODUCER_EXPIRY, [8, 4, 0]), (levels.GRADUAL_PRODUCER_EXPIRY - 1, [0])],
)
def test_idle_producers_expire_in_steps(
    level: int, pairs: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producers, "EXPIRY_STEP", 6)
    feed = with_producers(level)
    feed.now += producers.PRODUCER_IDLE_MS + 1
    for left in pairs:
        feed(RegisterProducer(None, feed.now))
        assert feed.machine.producers.pair_count == left
    assert feed(DeleteStream("s", feed.now)) is None


@pytest.mark.parametrize("due", [0, 3, 80])
def test_job_counts_are_the_same_by_look_up_and_by_scan(due: int) -> None:
    """The last ten jobs are blocked by the first ten."""
    rows = [(at, 1 + at % 90, 10 if at % 90 < due else 20) for at in range(100)]
    queue = JobQueue(0)
    queue.offer(OfferJobs("g", "s", 1, 0, 100, rows, 0), 100, 0)
    assert queue.counts(10) == JobCounts(due, 0, 90 - due, 10)
    queue.free_due_jobs(10)
    assert queue.counts(10) == JobCounts(due, 0, 90 - due, 10)
    assert (queue.free_count, queue.free_at()) == (due, 20)
