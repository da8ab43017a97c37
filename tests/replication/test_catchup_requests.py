"""The contents and timing of a node's requests while it fetches a snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cute_logger.replication.raft.messages import (
    NO_SNAPSHOT,
    Message,
    Reach,
    SnapshotData,
    SnapshotOffer,
    SnapshotRead,
)
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.snapshots import catchup
from cute_logger.replication.streams.snapshots.catchup import PIECES_IN_FLIGHT, Catchup
from cute_logger.replication.streams.snapshots.source_choice import PeerDistance, SourceChooser
from cute_logger.replication.streams.snapshots.staging import Staging
from cute_logger.replication.transport.fetcher import PIECE_BYTES, RESPONSE_S, Pause
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import DataFolder
from support.in_turn import Ringing

pytestmark = pytest.mark.slow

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
        self.catchup.on_offer("n1", OFFER)

    def _send(self, peer: str, message: Message) -> None:
        assert isinstance(message, SnapshotRead)
        self.asked.append(message)

    def answer(self, asked: SnapshotRead) -> None:
        data = bytes([asked.position // PIECE_BYTES]) * asked.length
        self.catchup.on_data("n1", SnapshotData(asked.request, data))


@pytest.fixture
def times(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """A fake clock: the list's last item is the current time."""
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
    fetch.catchup.on_offer("n1", OFFER)
    assert fetch.asked[PIECES_IN_FLIGHT:] == [first[0], *first[2:]]


def test_short_response_ends_the_fetch(folder: DataFolder, times: list[float]) -> None:
    fetch = Fetch(folder, 1 << 40)
    fetch.catchup.on_data("n1", SnapshotData(fetch.asked[0].request, b"short"))
    assert fetch.catchup.index is None


def fetch_all(fetch: Fetch, times: list[float], late_s: float = 0.0) -> Iterator[float]:
    """Answer each request at once, with timers firing `late_s` late. Yield the elapsed seconds."""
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
    """At 100 pieces a second, a timer that always fires 5 ms late would
    cost a third of the rate."""
    fetch = Fetch(folder, 100 * PIECE_BYTES)
    *_, seconds = fetch_all(fetch, times, late_s=0.005)
    assert seconds < 0.2 + 0.01


def small_fetch(folder: DataFolder, count: int) -> tuple[Fetch, list[int]]:
    """Begin a fetch of one byte from each of `count` streams; also return a list of the writes."""
    fetch, written = Fetch(folder, 1 << 80), list[int]()
    fetch.asked.clear()
    wanted = (
        (
            lambda position, data, stream=stream: written.append(stream),
            catchup.ByteRange(stream, 0, 0, 1),
        )
        for stream in range(count)
    )
    fetch.steps = fetch.catchup._receive(wanted)
    return fetch, written


def test_many_small_requests_are_in_flight(folder: DataFolder, times: list[float]) -> None:
    fetch, written = small_fetch(folder, 1000)
    fetch.catchup._fetcher.begin(fetch.steps)
    assert len(fetch.asked) == catchup.REQUESTS_IN_FLIGHT
    answered = round_trips = 0
    while answered < len(fetch.asked):
        round_trips += 1
        for asked in fetch.asked[answered:][::-1]:
            fetch.answer(asked)
            answered += 1
    assert (sorted(written), round_trips) == ([*range(1000)], 4)


def test_small_file_waits_for_a_whole_block(folder: DataFolder, times: list[float]) -> None:
    fetch, written = small_fetch(folder, 1)
    fetch.catchup._room_bytes = lambda: 4095
    fetch.catchup._fetcher.begin(fetch.steps)
    fetch.answer(fetch.asked[0])
    assert written == []
    fetch.catchup._room_bytes = lambda: 1 << 20
    _, ring = fetch.runtime.timers.pop()
    ring()
    assert written == [0]


def test_responses_for_one_file_share_a_write_that_recovery_covers(
    folder: DataFolder, times: list[float]
) -> None:
    fetch = Fetch(folder, 1 << 80)
    fetch.asked.clear()
    written: dict[int, list[tuple[int, bytes]]] = {0: [], 50: []}
    ranges = (
        (lambda *write, base_offset=base_offset: written[base_offset].append(write), byte_range)
        for base_offset, size in [(0, 5 * PIECE_BYTES + 1), (50, 2 * PIECE_BYTES)]
        for byte_range in catchup._byte_ranges(1, base_offset, 0, size)
    )
    fetch.catchup._fetcher.begin(fetch.catchup._receive(ranges))
    for request in fetch.asked[::-1]:
        fetch.answer(request)
    content = b"".join(bytes([number]) * PIECE_BYTES for number in range(5)) + b"\5"
    rewritten = 1 << 20  # by every release, when it resumes a fetch
    assert written[0] == [(0, content[:rewritten]), (rewritten, content[rewritten:])]
    assert written[50] == [(0, content[: 2 * PIECE_BYTES])]


def test_all_requests_move_to_the_leader_when_a_neighbour_fails(
    folder: DataFolder, times: list[float]
) -> None:
    fetch, written = small_fetch(folder, 100)
    peers = {"n1": PeerDistance(0.1, None), "n3": PeerDistance(0.001, Reach(OFFER.index, None, {}))}
    fetch.catchup._neighbours = SourceChooser("n2", lambda: peers)
    fetch.catchup._fetcher.begin(fetch.steps)
    assert [each.index for each in fetch.asked] == [NO_SNAPSHOT] * 100
    fetch.catchup.on_data("n3", SnapshotData(fetch.asked[5].request, b"x"))
    times.append(times[-1] + RESPONSE_S + 0.1)
    fetch.catchup.on_offer("n1", OFFER)
    again = fetch.asked[100:]
    assert [(each.index, each.stream_id) for each in again] == [
        (OFFER.index, stream) for stream in range(100) if stream != 5
    ]
    for asked in again:
        fetch.answer(asked)
    assert sorted(written) == [*range(100)]


@pytest.mark.parametrize("is_full", [False, True])
def test_busy_fetch_keeps_the_snapshot_unless_its_disk_is_full(
    folder: DataFolder, times: list[float], is_full: bool
) -> None:
    """Verifying a large snapshot takes longer than the leader keeps an unread snapshot."""
    fetch = Fetch(folder, 1 << 80)
    fetch.catchup._room_bytes = lambda: 0
    waiting = (
        fetch.catchup._wait_for_space(1) if is_full else (each for each in [Pause(float("inf"))])
    )
    fetch.catchup._fetcher.begin(waiting)
    fetch.asked.clear()
    times.append(times[-1] + catchup.KEEP_ALIVE_S)
    for _ in range(3):
        fetch.catchup.on_offer("n1", OFFER)
    assert [each.index for each in fetch.asked] == ([] if is_full else [OFFER.index])


async def test_request_for_bytes_does_not_poll_all_background_work(make_cluster) -> None:
    """Followers send hundreds a second, and the end of each read polls anyway."""
    cluster = await make_cluster()
    engine = (leader := await cluster.leader())._engine
    peer = next(name for name in cluster.running if name != leader.id)
    engine.background.poll_at = due = 1.0
    engine.receive(peer, SnapshotRead(1, 1, None, 0, 0, 100))
    assert engine.background.poll_at == due
