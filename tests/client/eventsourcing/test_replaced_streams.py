"""Applications that keep running while their streams are replaced by ones with other events."""

from __future__ import annotations

import pytest
from eventsourcing.application import Application
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import IntegrityError, Tracking
from eventsourcing.utils import Environment

from cute_logger import Client
from cute_logger.client.eventsourcing import Factory
from cute_logger.testing import CuteCluster

pytestmark = pytest.mark.quick


class Counter(Aggregate):
    def __init__(self) -> None:
        self.steps: list[str] = []

    @event("Counted")
    def count(self, step: str) -> None:
        self.steps.append(step)


def count(app: Application, counter: Counter, *steps: str) -> Counter:
    loaded = app.repository.get(counter.id)
    for step in steps:
        loaded.count(step)
    app.save(loaded)
    return loaded


def rewind(cluster: CuteCluster, stream: str, kept: int) -> None:
    """Replace the stream with one that has only its first `kept` records, as a restore does."""
    with Client(cluster.urls) as log:
        records = log.read(stream, consistency="linearizable")[:kept]
        indexes = log.indexes(stream)
        log.delete_stream(stream)
        log.create_stream(stream)
        for index in indexes:
            log.create_index(stream, index.name, index.on)
        if records:
            log.produce(stream, records)


@pytest.mark.parametrize("new_steps", ["", "xy", "xyz"], ids=["shorter", "as_long", "longer"])
def test_aggregate_from_the_old_stream_is_not_saved(cluster: CuteCluster, new_steps: str) -> None:
    cached, plain = Application({"AGGREGATE_CACHE_MAXSIZE": "10"}), Application()
    plain.save(counter := Counter())
    held = count(plain, counter, "a", "b")
    cached.repository.get(counter.id)
    rewind(cluster, "application-events", 1)
    count(Application(), counter, *new_steps)
    for _ in range(2):
        with pytest.raises(IntegrityError):
            count(cached, counter, "stale")
    held.count("stale")
    with pytest.raises(IntegrityError):
        plain.save(held)

    count(plain, counter, "loaded again")
    assert Application().repository.get(counter.id).steps == [*new_steps, "loaded again"]
    cached.save(created := Counter())
    count(cached, created, "a")
    assert count(cached, created, "b").steps == ["a", "b"]


def test_aggregate_loaded_from_a_snapshot_is_saved(cluster: CuteCluster) -> None:
    app = Application({"IS_SNAPSHOTTING_ENABLED": "y"})
    app.save(counter := Counter())
    count(app, counter, "a")
    app.take_snapshot(counter.id)
    count(app, counter, "lost")
    rewind(cluster, "application-events", 2)
    app.save(Counter())
    assert count(app, counter, "b").steps == ["a", "b"]
    app.take_snapshot(counter.id)


def test_dcb_position_from_the_old_stream_is_refused(cluster: CuteCluster) -> None:
    recorder, other = (Factory(Environment("School")).dcb_recorder() for _ in "12")
    course, joined = DCBQuery([DCBQueryItem(tags=["course"])]), DCBEvent("Joined", b"", ["course"])
    recorder.append([joined] * 2)
    old = recorder.read(course).head
    rewind(cluster, "school-dcb", 0)
    other.append([joined, *[DCBEvent("Other", b"", [])] * 3])
    for _ in range(2):
        with pytest.raises(IntegrityError):
            recorder.append([joined], DCBAppendCondition(course, old))
        assert recorder.read(course).head == 4
    with pytest.raises(IntegrityError):
        recorder.read(course, after=old)
    (last,) = recorder.read(course)
    assert recorder.append([joined], DCBAppendCondition(course, last.position)) == 5
    assert recorder.append([joined], DCBAppendCondition(course, other.read(course).head)) == 6


def test_tracking_reads_the_new_stream_again(cluster: CuteCluster) -> None:
    recorder, other = (Factory(Environment("View")).tracking_recorder() for _ in "12")
    recorder.insert_tracking(Tracking("bank", 1))
    rewind(cluster, "view-tracking", 0)
    other.insert_tracking(Tracking("bank", 5))
    with pytest.raises(IntegrityError):
        recorder.insert_tracking(Tracking("bank", 2))
    recorder.insert_tracking(Tracking("bank", 6))
