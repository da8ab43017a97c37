"""What a node that fetches a snapshot asks for, and when."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cute_logger.replication.raft.messages import (
    Message,
    SnapshotData,
    SnapshotOffer,
    SnapshotRead,
)
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.snapshots import catchup
from cute_logger.replication.streams.snapshots.catchup import PIECES_IN_FLIGHT, Catchup
from cute_logger.replication.streams.snapshots.staging import Staging
from cute_logger.replication.transport.fetcher import PIECE_BYTES, RESPONSE_S
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import DataFolder
from support.in_turn import Ringing

SIZE = 20 * PIECE_BYTES + 5
OFFER = SnapshotOffer(1, 1, 100, 1, SIZE)


class Fetch:
    def __init__(self, folder: DataFolder, bytes_per_s: int) -> None:
        self.asked: list[SnapshotRead] = []
        self.runtime = Ringing()
        self.staging = Staging(OS_FILES, folder)
        self.catchup = Catchup(
            self.staging,
            StreamFiles(folder, OS_FILES),
            Jobs(self.runtime, lambda step, *args: step(*args)),
            self._send,
            lambda: None,
            bytes_per_s,
        )
        self.catchup.offered("n1", OFFER)

    def _send(self, peer: str, message: Message) -> None:
        assert isinstance(message, SnapshotRead)
        self.asked.append(message)

    def answer(self, asked: SnapshotRead) -> None:
        data = bytes([asked.position // PIECE_BYTES]) * asked.length
        self.catchup.arrived("n1", SnapshotData(asked.request, data))


@pytest.fixture
def times(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time; the last item counts."""
    times = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: times[-1])
    return times


@pytest.fixture
def folder(tmp_path: Path) -> Any:
    with DataFolder.open(str(tmp_path), "n2") as folder:
        yield folder


def test_fetch_requests_in_flight_are_bounded_and_late_ones_awaited(
    folder: DataFolder, times: list[float]
) -> None:
    fetch = Fetch(folder, 1 << 40)
    first = list(fetch.asked)
    assert [each.position for each in first] == [n * PIECE_BYTES for n in range(PIECES_IN_FLIGHT)]
    for asked in first[:0:-1]:
        fetch.answer(asked)
    assert fetch.asked == first
    times.append(times[-1] + 0.01)
    fetch.answer(first[0])
    assert len(fetch.asked) == 2 * PIECES_IN_FLIGHT


def test_lost_fetch_request_is_retried(folder: DataFolder, times: list[float]) -> None:
    fetch = Fetch(folder, 1 << 40)
    first = list(fetch.asked)
    fetch.answer(first[1])
    times.append(times[-1] + RESPONSE_S + 0.1)
    fetch.catchup.offered("n1", OFFER)
    assert fetch.asked[PIECES_IN_FLIGHT:] == [first[0], *first[2:]]


def test_short_response_ends_the_fetch(folder: DataFolder, times: list[float]) -> None:
    fetch = Fetch(folder, 1 << 40)
    fetch.catchup.arrived("n1", SnapshotData(fetch.asked[0].request, b"short"))
    assert fetch.catchup.index is None


def fetch_all(fetch: Fetch, times: list[float], late_s: float = 0.0) -> Iterator[float]:
    """Answer at once what is asked for; timers ring so late. Yields the seconds so far."""
    started, answered = times[-1], 0
    while sum(each.length for each in fetch.asked) < SIZE:
        for asked in fetch.asked[answered:]:
            answered += 1
            fetch.answer(asked)
        when, ring = fetch.runtime.timers.pop(0)
        times.append(max(times[-1], when) + late_s)
        ring()
        yield times[-1] - started


def test_fetch_is_rate_limited(folder: DataFolder, times: list[float]) -> None:
    fetch = Fetch(folder, PIECE_BYTES)
    for seconds in fetch_all(fetch, times):
        allowed = PIECE_BYTES * (1 + seconds + catchup.PACE_SLACK_S)
        assert sum(each.length for each in fetch.asked) <= allowed + 1
    assert seconds >= 19.9


def test_fetch_pacing_compensates_for_short_delays(folder: DataFolder, times: list[float]) -> None:
    """At 100 pieces a second a timer that rings 5 ms late each time would cost a third."""
    fetch = Fetch(folder, 100 * PIECE_BYTES)
    *_, seconds = fetch_all(fetch, times, late_s=0.005)
    assert seconds < 0.2 + 0.01
