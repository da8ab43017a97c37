"""The recorders keep to a topic's first partition, whose offsets are their positions."""

from __future__ import annotations

from uuid import UUID

import pytest
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.persistence import IntegrityError, StoredEvent, Tracking

from cute_logger.client.eventsourcing.applications import CuteProcessRecorder
from cute_logger.client.eventsourcing.dcb import CuteDCBRecorder
from cute_logger.testing import CuteCluster

pytestmark = pytest.mark.quick


def test_process_recorder_uses_the_first_partitions(cluster: CuteCluster) -> None:
    log = cluster.client()
    for name in "events", "tracking":
        log.create_stream(name, partitions=3)
    recorder = CuteProcessRecorder(log, "events", "tracking")
    events = [StoredEvent(UUID(int=n), 1, "Created", b"{}") for n in range(9)]
    for n, event in enumerate(events):
        assert recorder.insert_events([event], tracking=Tracking(f"app-{n}", 5)) == [n + 1]
    assert recorder.insert_events([StoredEvent(UUID(int=4), 2, "Changed", b"{}")]) == [10]
    with pytest.raises(IntegrityError):
        recorder.insert_events([events[4]])
    assert len(recorder.select_events(UUID(int=4))) == 2
    assert [each.id for each in recorder.select_notifications(3, 20)] == [*range(3, 11)]
    assert (recorder.max_notification_id(), recorder.max_tracking_id("app-7")) == (10, 5)
    with recorder.subscribe(gt=9) as subscription:
        assert next(subscription).id == 10
    assert {record.stream for record in log.read_log("events,tracking")} == {
        "events@0",
        "tracking@0",
    }


def test_dcb_recorder_uses_the_first_partition(cluster: CuteCluster) -> None:
    log = cluster.client()
    log.create_stream("dcb", partitions=3)
    recorder = CuteDCBRecorder(log, "dcb")
    query, event = DCBQuery([DCBQueryItem(tags=["a"])]), DCBEvent("Joined", b"{}", ["a"])
    assert recorder.append([event]) == 1
    condition = DCBAppendCondition(query, recorder.read(query).head)
    assert recorder.append([event], condition) == 2
    with pytest.raises(IntegrityError):
        recorder.append([event], condition)
    assert [each.position for each in recorder.read(query, after=1, limit=5)] == [2]


def test_tracking_key_in_another_partition_is_an_error(cluster: CuteCluster) -> None:
    log = cluster.client()
    log.create_stream("tracking", partitions=3)
    recorder = CuteProcessRecorder(log, "events", "tracking")
    log.produce("tracking@1", "9", key="app")
    with pytest.raises(IntegrityError, match="tracking@1"):
        recorder.insert_tracking(Tracking("app", 5))
