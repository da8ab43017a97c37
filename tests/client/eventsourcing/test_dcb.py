"""The DCB recorder matches the library's in-memory one,
and enforces conditions across a failover."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from unittest.mock import AsyncMock

import pytest
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem, DCBRecorder
from eventsourcing.dcb.popo import InMemoryDCBRecorder
from eventsourcing.persistence import IntegrityError, OperationalError, ProgrammingError
from eventsourcing.utils import Environment

from cute_logger import Unavailable
from cute_logger.client.eventsourcing import CuteDCBRecorder, Factory, dcb
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.testing import CuteCluster
from support.extent import extent

WORDS = ["a", "a b", "4711", "null", '"a"', '["a"]', "", "ü😀", "\\", "\0", "x" * 600, "x" * 601]


@pytest.fixture
def recorder(cluster: CuteCluster) -> CuteDCBRecorder:
    return Factory(Environment("School")).dcb_recorder()


def tagged(tag: str) -> DCBQuery:
    return DCBQuery([DCBQueryItem(tags=[tag])])


def appended(
    recorder: DCBRecorder, events: list[DCBEvent], condition: DCBAppendCondition
) -> int | None:
    with suppress(IntegrityError):
        return recorder.append(events, condition)
    return None


def test_dcb_recorder_matches_the_in_memory_recorder_on_random_queries(
    recorder: CuteDCBRecorder,
) -> None:
    model, dice, head = InMemoryDCBRecorder(), random.Random(1), 0

    def some(most: int) -> list[str]:
        return dice.choices(WORDS, k=dice.randint(0, most))

    for _ in range(extent(120, 1000)):
        query = DCBQuery([DCBQueryItem(some(3), some(2)) for _ in range(dice.randint(0, 3))])
        after = dice.choice([None, 0, head, head + 2, dice.randint(0, head)])
        limit = dice.choice([None, None, 0, 1, 5])
        ours, theirs = (each.read(query, after=after, limit=limit) for each in (recorder, model))
        assert (list(ours), ours.head) == (list(theirs), theirs.head), (query, after, limit)

        events = [DCBEvent(dice.choice(WORDS), dice.randbytes(2), some(4)) for _ in range(2)]
        condition = DCBAppendCondition(query, after)
        # The library's recorder accepts a position that does not exist.
        position = None if (after or 0) > head else appended(model, events, condition)
        assert appended(recorder, events, condition) == position, condition
        head = position or head

    query = DCBQuery([DCBQueryItem(WORDS[:3], ["a"]), DCBQueryItem(tags=["4711", ""])])
    wanted = list(model.read(query, after=3))
    with recorder.subscribe(query, after=3) as subscription:
        assert [*islice(subscription, len(wanted))] == wanted != []


def test_long_dcb_read_is_a_complete_snapshot(recorder: CuteDCBRecorder) -> None:
    count = extent(12_000, 100_000)
    for _ in range(count // 4000):
        recorder.append([DCBEvent("Joined", b"", ["course"])] * 4000)
    response = recorder.read(tagged("course"))
    recorder.append([DCBEvent("Joined", b"", ["course"])])
    assert [each.position for each in response] == [*range(1, count + 1)]
    assert response.head == count
    limited = recorder.read(tagged("course"), after=1, limit=10_001)
    assert (len(list(limited)), limited.head) == (10_001, 10_002)


def test_dcb_recorder_refuses_invalid_tags_and_oversized_queries(recorder: CuteDCBRecorder) -> None:
    for tags in ("course", [17]):
        with pytest.raises(TypeError, match="tags"):
            recorder.append([DCBEvent("Joined", b"", tags)])
    with pytest.raises(ProgrammingError, match="100"):
        recorder.read(DCBQuery([DCBQueryItem(tags=[str(number)]) for number in range(101)]))


@pytest.mark.beyond_sample
def test_dcb_boundary_holds_across_leader_failure(
    cluster: CuteCluster, recorder: CuteDCBRecorder
) -> None:
    seats, has_begun = extent(30, 300), threading.Event()

    def book() -> list[int]:
        own, positions = Factory(Environment("School")).dcb_recorder(), []
        while (taken := len(list(seen := own.read(tagged("course"))))) < seats:
            event = DCBEvent("Joined", b"%d" % taken, ["course"])
            if position := appended(own, [event], DCBAppendCondition(tagged("course"), seen.head)):
                positions.append(position)
                has_begun.set()
        return positions

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(book) for _ in range(3)]
        assert has_begun.wait(60)
        cluster.kill_leader()
        assert sorted(each for writer in writers for each in writer.result()) == [
            *range(1, seats + 1)
        ]
    assert [int(each.event.data) for each in recorder.read()] == [*range(seats)]


def test_subscription_beyond_the_end_is_refused_even_after_new_events(
    recorder: CuteDCBRecorder,
) -> None:
    with recorder.subscribe(after=2) as subscription:
        recorder.append([DCBEvent("a", b"", [])] * 3)
        for _ in range(2):
            with pytest.raises(OperationalError, match="beyond_high_watermark"):
                next(subscription)


def test_read_resumes_after_an_outage(
    recorder: CuteDCBRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dcb, "PAGE_RECORDS", 2)
    recorder.append([DCBEvent("a", b"", [])] * 5)
    events, found = recorder.read(), []
    with monkeypatch.context() as outage:
        outage.setattr(ClusterCaller, "call", AsyncMock(side_effect=Unavailable("timed out")))
        with pytest.raises(OperationalError):
            found.extend(events)
    assert [event.position for event in [*found, *events]] == [1, 2, 3, 4, 5]
