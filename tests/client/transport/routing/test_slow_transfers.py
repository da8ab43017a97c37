"""The rules by which a transfer gets more time, another size or another node."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.client import ClusterUnreachable, OutOfOrderSequence
from cute_logger.client.producer import send_window
from cute_logger.client.producer.config import ProducerConfig
from cute_logger.client.producer.producer import BatchingProducer
from cute_logger.client.producer.producer_pool import RegisteredProducer
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls import transfer_size
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.calls.transfer_size import TransferSize, TransferWindow
from cute_logger.client.transport.links.progress import Download, Upload
from cute_logger.client.transport.routing.leader_watch import View, Waiting, is_saved_by
from cute_logger.client.transport.routing.slow_links import DownloadRate, SlowNodes
from cute_logger.client.transport.silence import overtime
from cute_logger.client.transport.silence.diagnosis import Arrival, Cause
from cute_logger.client.transport.silence.hedging import HedgedRead, Hedging
from cute_logger.client.transport.silence.overtime import Overtime, OvertimeRules
from cute_logger.common.units import KiB, MiB
from support.routing import N1, N2, N3, topology
from support.waiting import DEADLINE_S


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=10.0)
    for module in overtime, transfer_size:
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


def end_of(
    clock: Any,
    progress: Any,
    attempts: Attempts,
    cause: Cause | None = None,
    url: str = "node",
    arrival: Any = lambda _: Arrival(),
    has_copy: bool = False,
) -> float:
    """Return the time at which an attempt ends whose timeout passes at 10 s."""
    diagnosis: Any = SimpleNamespace(
        poll=lambda _: cause, track_upload=lambda *_: arrival(clock.now)
    )
    rules = OvertimeRules(diagnosis, "balancer".__eq__, has_copy=lambda _: has_copy)
    extension = Overtime(rules, url, attempts, 10)
    while extra_s := extension.extra_s(progress(clock.now)):
        clock.now += extra_s
    return clock.now


@pytest.mark.parametrize(
    ("stops_at", "is_patient", "end"),
    [(2, False, 10), (20, False, 23), (99, False, 30), (99, True, 102)],
)
def test_download_ends_at_a_pause_or_the_users_deadline(clock, stops_at, is_patient, end) -> None:
    def download(now: float) -> Download:
        moved_at = min(now, stops_at)
        return Download(int(2 * KiB * moved_at), MiB, moved_at)

    attempts = Attempts(30, is_patient=is_patient)
    assert end_of(clock, download, attempts) == end
    assert (attempts.slow_transfer is not None) == (end == 30)
    assert (attempts.deadline > end) == (end != 30)


@pytest.mark.parametrize(("first_bytes", "end"), [(0, 30), (MiB, 40)])
def test_trickle_does_not_hold_a_patient_call(clock, first_bytes: int, end: int) -> None:
    def trickle(now: float) -> Download:
        return Download(first_bytes + int(now), 2 * MiB, min(now, 1000))

    attempts = Attempts(30, is_patient=True)
    assert end_of(clock, trickle, attempts) == end
    assert attempts.remaining_s(end) > 10, "another node gets its turn"
    assert attempts.slow_transfer is None

    attempts.unanswered = True
    clock.now += 10
    assert end_of(clock, trickle, attempts) == 2 * end
    assert attempts.slow_transfer is not None


@pytest.mark.parametrize(
    ("url", "cause", "end"),
    [
        ("node", Cause.SILENT_FOLLOWER, 42),
        ("balancer", Cause.UNEXPLAINED, 42),
        ("balancer", Cause.SILENT_FOLLOWER, 10),
        ("balancer", Cause.SLOW_CLUSTER, 10),
    ],
)
def test_upload_gets_time_by_size_unless_it_may_be_at_a_failed_node(clock, url, cause, end) -> None:
    assert end_of(clock, lambda _: Upload(None, MiB), Attempts(60), cause, url) == end


@pytest.mark.parametrize(
    ("size", "is_resent", "cause", "deadline", "end"),
    [
        (MiB, True, Cause.UNEXPLAINED, 200, 84),
        (MiB, True, Cause.UNEXPLAINED, 60, 60),
        (MiB, True, Cause.SILENT_FOLLOWER, 200, 10),
        (MiB, False, Cause.UNEXPLAINED, 200, 42),
        (256 * KiB, True, Cause.UNEXPLAINED, 200, 18),
    ],
)
def test_large_resent_upload_with_a_copy_gets_twice_its_time(
    clock, size: int, is_resent: bool, cause: Cause, deadline: int, end: int
) -> None:
    attempts = Attempts(deadline, unanswered=is_resent)
    upload = Upload(None, size, first_bytes=size)
    assert end_of(clock, lambda _: upload, attempts, cause, "balancer", has_copy=True) == end


@pytest.mark.parametrize("cause", [None, Cause.UNEXPLAINED])
def test_stalled_upload_blames_the_link_only_if_the_node_responds(clock, cause) -> None:
    attempts, upload = Attempts(30), Upload(128 * KiB, MiB, 0, is_on_the_wire=True)
    assert end_of(clock, lambda _: upload, attempts, cause) == 30
    assert (attempts.slow_transfer is None) == (cause is None)


@pytest.mark.parametrize("is_patient", [False, True])
def test_missing_upload_is_resent_once_and_then_gets_time_by_size(clock, is_patient) -> None:
    def missing(_: float) -> Arrival:
        return Arrival(is_missing=True)

    attempts = Attempts(60, is_patient=is_patient)
    ends = [
        end_of(clock, lambda _: Upload(MiB, MiB), attempts, Cause.UNEXPLAINED, arrival=missing)
        for _ in range(2)
    ]
    assert ends == [10, 42]


@pytest.mark.parametrize("arrived", [None, 128 * KiB, MiB])
@pytest.mark.parametrize(("deadline", "end"), [(10, 10), (11, 10), (20, 10), (30, 20), (99, 42)])
def test_unconfirmed_upload_leaves_an_attempts_time_for_a_resend(
    clock, arrived, deadline: int, end: int
) -> None:
    def probed(_: float) -> Arrival:
        return Arrival(is_probed=True)

    attempts, upload = Attempts(deadline), Upload(arrived, MiB)
    assert end_of(clock, lambda _: upload, attempts, Cause.UNEXPLAINED, arrival=probed) == end
    assert (attempts.slow_transfer is not None) == (end == deadline)


@pytest.mark.parametrize(("deadline", "end"), [(15, 13), (30, 20)])
def test_upload_is_resent_although_no_probe_gets_a_response(clock, deadline, end) -> None:
    assert end_of(clock, lambda _: Upload(None, MiB), Attempts(deadline)) == end


def test_upload_with_a_short_timeout_waits_for_its_first_probe(clock) -> None:
    def arriving(now: float) -> Arrival:
        return Arrival(is_probed=True, confirmed_at=now) if now > 11 else Arrival()

    assert end_of(clock, lambda _: Upload(None, MiB), Attempts(15), arrival=arriving) == 15


@pytest.mark.parametrize("cause", Cause)
def test_upload_continues_while_its_node_receives_it(clock, cause: Cause) -> None:
    def arriving(now: float) -> Arrival:
        return Arrival(confirmed_at=now - 1)

    assert (
        end_of(clock, lambda _: Upload(None, MiB), Attempts(99), cause, "balancer", arriving) == 99
    )


def test_patient_upload_keeps_its_deadline_if_no_probe_is_answered(clock) -> None:
    assert end_of(clock, lambda _: Upload(None, MiB), Attempts(30, is_patient=True)) == 30


@pytest.mark.parametrize(
    ("progress", "view", "is_saved"),
    [
        (Download(1, 2, 9.9), View("b", 1, "a"), True),
        (Download(1, 2, 8.5), View("b", 1, "a"), False),
        (Download(1, 2, 8.5), View("b", 1, "a", latency_s=0.25), True),
        (Download(1, 2, 9.9), View("b", 2, "b"), True),
        (Download(1, 2, 9.9), View("b", 2, "b", ["a"]), False),
        (Upload(1, 2, 9.9), View("b", 1, "a"), True),
        (Upload(1, 2, 9.9), View("b", 2, "b"), False),
        (Upload(1, 2, 9.9), View("b", 1, "b", ["a"]), False),
    ],
)
def test_moving_bytes_outweigh_silence_until_the_leader_loses_the_node(
    progress, view, is_saved
) -> None:
    waiting = Waiting("a", 0, 1, isinstance(progress, Upload), pytest.fail)
    assert is_saved_by(progress, waiting, view, 0, 10) == is_saved


@pytest.mark.parametrize(
    ("latency_s", "silent_s", "spared"),
    [(0.2, 0.5, {N2, N3}), (0.2, 0.7, set()), (0.001, 0.5, set())],
)
def test_slow_link_carries_probes_of_other_nodes_only_in_doubt(latency_s, silent_s, spared) -> None:
    watch = ClusterCaller(topology())._watch
    watch._waiting[Waiting(N1, 0, 1, True, pytest.fail)] = None
    watch._steady_views = dict.fromkeys([N1, N2, N3], (10.0, latency_s))
    assert watch._spared_nodes(10 + silent_s) == spared


@pytest.mark.parametrize(("heard", "spared"), [([N1], {N1}), ([N1, N2], set())])
def test_only_reachable_node_is_probed_rarely_over_a_slow_link(heard, spared) -> None:
    watch = ClusterCaller(topology())._watch
    watch._waiting[Waiting(N1, 0, 1, True, pytest.fail)] = None
    watch._heard_at = dict.fromkeys(heard, 10.0)
    watch._steady_views = {N1: (10.0, 0.2)}
    assert watch._spared_nodes(13) == spared
    assert not watch._spared_nodes(15)


async def test_redundant_copies_of_all_reads_end_without_a_budget(monkeypatch) -> None:
    hedging = Hedging(pytest.fail)
    monkeypatch.setattr(hedging.budget, "take", lambda _: False)
    copies = [asyncio.create_task(asyncio.Event().wait()) for _ in range(4)]
    for copy in copies:
        read = HedgedRead(N1, -99, pytest.fail, lambda: True, pytest.fail, lambda: 2, tasks=(copy,))
        hedging.begin(read)
    await asyncio.wait(copies[:1], timeout=DEADLINE_S)
    hedging.close()
    assert all(copy.cancelled() for copy in copies)


def test_download_restarts_only_early_and_at_one_node() -> None:
    rate = DownloadRate(0, 0)
    rate.update(Download(100, 1000, 1), 1)
    assert rate.is_worth_restarting(1)
    rate.update(Download(500, 1000, 5), 5)
    assert not rate.is_worth_restarting(5)
    slow = SlowNodes()
    assert [slow.add(node, 0) for node in "aaba"] == [True, True, False, False]
    assert slow.add("a", 1000)


def test_size_shrinks_after_a_timeout_and_grows_again(clock) -> None:
    size = TransferSize(4 * MiB, 30)
    with suppress(ClusterUnreachable), size.measuring():
        raise ClusterUnreachable("no node")
    assert size.bytes == 4 * MiB
    with suppress(ClusterUnreachable), size.measuring():
        raise ClusterUnreachable("slow", facts={"arrived_bytes": 3 * MiB, "total_bytes": 4 * MiB})
    sizes = []
    for seconds in 10, 40, 1, 1, 1, 1, 1:
        with size.measuring():
            clock.now += seconds
        sizes.append(size.bytes // KiB)
    assert sizes == [1024, 256, 512, 1024, 2048, 4096, 4096]


@pytest.mark.parametrize(("seconds", "concurrency"), [(0, 8), (5, 1)])
async def test_window_widens_only_on_a_fast_link(clock, seconds: int, concurrency: int) -> None:
    window, running, counts = TransferWindow(), set(), []

    async def fetch(name: int) -> None:
        for _ in range(10):
            async with window.hold(MiB):
                running.add(name)
                for _ in range(30):
                    await asyncio.sleep(0)
                counts.append(len(running))
                clock.now += seconds
                running.remove(name)

    await asyncio.gather(*map(fetch, range(8)))
    assert max(counts) == concurrency


async def test_producer_narrows_its_window_if_slow_batches_overtake(monkeypatch) -> None:
    monkeypatch.setattr(send_window, "SLOW_UPLOAD_S", 0)
    values = [b"batch %03d" % number + bytes(40_000) for number in range(50)]
    sent, stored = [], []

    async def append(stream: str, body: bytes, attempts: Attempts) -> Any:
        number = int(body.partition(b"batch ")[2][:3])
        sent.append(number)
        for _ in range(100 - 15 * (number - len(stored))):  # the newest batch arrives first
            await asyncio.sleep(0)
        if number != len(stored):
            raise OutOfOrderSequence("it has overtaken another")
        stored.append(number)
        return SimpleNamespace(first_offset=number)

    async def register(_: float) -> RegisteredProducer:
        return RegisteredProducer(1, 0, None)

    config = ProducerConfig(batch_records=1)
    async with BatchingProducer(
        "s", config, append=append, register=register, find_route=id, on_close=id
    ) as producer:
        await producer.send_many(values)
    assert stored == [*range(50)]
    assert len(sent) <= 60


class NarrowedProducer:
    """A producer that sends one batch at a time, and whose node responds only when told to."""

    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        self.responds = asyncio.Event()
        config = ProducerConfig(linger_ms=0)
        self.producer = BatchingProducer(
            "s", config, append=self._append, register=self._register, find_route=id, on_close=id
        )
        self.producer._window._width = 1.5

    async def _append(self, stream: str, body: bytes, attempts: Attempts) -> Any:
        self.bodies.append(body)
        await self.responds.wait()
        return SimpleNamespace(first_offset=0)

    async def _register(self, _: float) -> RegisteredProducer:
        return RegisteredProducer(1, 0, None)


async def test_narrowed_window_fills_one_batch_while_it_waits() -> None:
    narrowed = NarrowedProducer()
    async with narrowed.producer as producer:
        for _ in range(10):
            await producer.send(b"record")
            producer.end_linger()
        narrowed.responds.set()
    assert [body.count(b"record") for body in narrowed.bodies] == [1, 9]


async def test_narrowed_window_accepts_the_last_record_of_a_cancelled_task() -> None:
    narrowed = NarrowedProducer()

    async def clean_up() -> None:
        await narrowed.producer.send(b"first")
        narrowed.producer.end_linger()
        task.cancel()  # it takes effect as soon as the task yields
        await narrowed.producer.send(b"last")

    async with narrowed.producer:
        task = asyncio.create_task(clean_up())
        await asyncio.wait([task])
        narrowed.responds.set()
    assert b"last" in narrowed.bodies[-1]
