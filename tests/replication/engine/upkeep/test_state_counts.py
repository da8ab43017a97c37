"""The counts behind the limits and the state's size are taken in bounded steps."""

import pytest

from cute_logger.replication.api.limits import limit_usage
from cute_logger.replication.engine.upkeep import state_counts
from cute_logger.replication.engine.upkeep.state_counts import PAUSE_S, StateCounter
from cute_logger.replication.engine.upkeep.state_size import StateSize
from cute_logger.replication.runtime import clock
from cute_logger.replication.state.commands import CreateStream, DeleteStream, OfferJobs
from cute_logger.replication.state.stream import Stream
from support.group_feed import GroupFeed

pytestmark = pytest.mark.slow

STEP = 3
NAMES = ["s", "t", "wide", *(f"wide@{number}" for number in range(1, 8))]


@pytest.fixture
def feed(monkeypatch):
    """Ten streams, each with a segment, a key and a queue. The last has the most of all."""
    feed = GroupFeed()
    monkeypatch.setattr(state_counts, "STEP_STREAMS", STEP)
    monkeypatch.setattr(state_counts, "STEP_QUEUES", STEP)
    monkeypatch.setattr(clock, "now", lambda: feed.now / 1000)
    feed(CreateStream("wide", {}, feed.now, 8))
    for count, name in enumerate(NAMES, 1):
        feed.append(*[b"x"] * count, stream=name, key="first")
        jobs = [(offset, 0, 0) for offset in range(count)]
        feed(OfferJobs("g", name, feed.machine.streams[name].id, 0, count, jobs, feed.now))
    feed.append(b"x", stream="wide@7", key="second")
    feed.commit(0, group="other", stream="wide@7")
    return feed


def finish_pass(feed, counter):
    before = counter.pass_count
    for _ in NAMES:
        feed.now += int(1000 * PAUSE_S)
        counts = counter.latest()
        if counter.pass_count > before:
            return counts
    pytest.fail("the pass does not end")


def test_many_callers_visit_only_the_streams_of_one_step(feed, monkeypatch):
    visited = set()

    def visit(stream, name):
        visited.add(id(stream))
        return object.__getattribute__(stream, name)

    size = StateSize(feed.machine)
    monkeypatch.setattr(Stream, "__getattribute__", visit)
    for _ in range(40):
        size.parts()
        list(limit_usage(feed.machine, size.counter.latest()))
    assert len(visited) == STEP


def test_pass_reaches_the_last_stream_and_queue(feed):
    counts = finish_pass(feed, StateCounter(feed.machine))
    used = {each.name: (each.used, each.owner) for each in limit_usage(feed.machine, counts)}
    assert used["partitions"] == (8, {"stream": "wide"})
    assert used["idempotency_keys"] == used["positions"] == (2, {"stream": "wide@7"})
    assert used["open_jobs"] == (10, {"group": "g", "stream": "wide@7"})
    assert (counts.segment_count, counts.largest_key_table) == (10, "wide")


def test_last_counts_stay_until_the_next_pass_ends(feed):
    counter = StateCounter(feed.machine)
    finish_pass(feed, counter)
    feed(DeleteStream("s", feed.now))
    counter.step()
    assert counter.latest().segment_count == 10
    assert finish_pass(feed, counter).segment_count == 9


@pytest.mark.parametrize("steps", range(1, 7))
def test_deletion_during_a_pass_is_counted_by_the_next(feed, steps):
    counter = StateCounter(feed.machine)
    for _ in range(steps):
        counter.step()
    feed(DeleteStream("wide", feed.now))
    finish_pass(feed, counter)
    counts = finish_pass(feed, counter)
    assert (counts.segment_count, counts.most_open_jobs) == (2, (2, ("g", "t")))


def test_positions_in_a_global_order_are_counted(feed, monkeypatch):
    for group in ("a", "b", "c"):
        feed.commit(0, group=group, stream="@*")
    monkeypatch.setattr(state_counts, "STEP_CONSUMED", len(NAMES))
    assert finish_pass(feed, StateCounter(feed.machine)).most_positions == (3, "@*")
