"""The order of waiting writes, in simulated time."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from cute_logger.node.requests.admission.fair_queue import IMPATIENT_S, FairQueue

pytestmark = pytest.mark.slow

SERVICE_S = 0.1


@dataclass(eq=False)
class Request:
    flow: str = "logs"
    cost: int = 1000
    arrived_at: float = 0.0
    timeout_s: float = 0.0


def queue_of(requests: list[Request]) -> FairQueue[Request]:
    queue = FairQueue[Request]()
    for request in requests:
        queue.add(request)
    return queue


def test_flows_share_by_cost_and_not_by_count() -> None:
    queue = queue_of([Request(*each) for each in 500 * [("large", 1000), ("small", 100)]])
    assert Counter(queue.pop(0).flow for _ in range(220)) == {"large": 20, "small": 200}


@pytest.mark.parametrize("streams", [1, 50])
def test_small_request_overtakes_the_bulk_of_other_streams(streams) -> None:
    queue = queue_of([Request(f"logs-{number % streams}") for number in range(1000)])
    for _ in range(500):
        queue.pop(0)
        queue.add(small := Request("orders", 10))
        assert queue.pop(0) is small


def test_ever_new_flows_do_not_starve_a_large_request() -> None:
    queue, served = queue_of([large := Request()]), []
    for number in range(500):
        queue.add(Request(str(number), 10))
        served.append(queue.pop(0))
    assert large in served


def test_patient_senders_are_served_in_arrival_order_however_old_the_queue() -> None:
    requests = [Request(arrived_at=at) for at in range(100)]
    queue = queue_of(requests)
    assert [queue.pop(1000) for _ in requests] == requests
    assert not queue


def test_newest_goes_first_only_for_a_while_after_a_sender_gave_up() -> None:
    gone, oldest, _, newest = requests = [Request(arrived_at=at) for at in (0, 50, 51, 52)]
    queue = queue_of(requests)
    queue.record_departure(gone, 60)
    queue.remove(gone)
    assert queue.pop(60) is newest
    assert queue.pop(60 + IMPATIENT_S) is oldest


@pytest.mark.parametrize("streams", [1, 20, 10_000])
@pytest.mark.parametrize("timeouts", [[5], [3, 10], [2, 4, 6, 8]])
def test_five_times_the_capacity_wastes_little_and_spares_patient_senders(
    timeouts, streams
) -> None:
    queue, waiting, useful, steps = FairQueue[Request](), [], 0, 1000
    choose, flows = random.Random(0).choice, itertools.cycle(map(str, range(streams)))
    for step in range(steps):
        now = step * SERVICE_S
        for timeout_s in [choose(timeouts) for _ in range(5)] + [15] * (step % 10 == 0):
            waiting.append(Request(next(flows), arrived_at=now, timeout_s=timeout_s))
            queue.add(waiting[-1])
        for gone in [each for each in waiting if now - each.arrived_at >= each.timeout_s]:
            assert gone.timeout_s in timeouts
            queue.record_departure(gone, now)
            queue.remove(gone)
            waiting.remove(gone)
        waiting.remove(served := queue.pop(now))
        useful += now + 2 * SERVICE_S - served.arrived_at < served.timeout_s
    assert useful > 0.95 * steps


def closed_loop_timeouts(
    senders: int, timeout_s: float, burst: int, *, has_own_streams: bool
) -> list[float]:
    """Return the times of timeouts, if senders with one request each are joined by a burst.

    The burst arrives at second 10, and does not retry. The others send again at once.
    """
    queue, waiting, timeouts = FairQueue[Request](), dict[Request, bool](), []
    numbers = itertools.count()

    def send(now: float, is_steady: bool) -> None:
        flow = str(next(numbers)) if has_own_streams else "logs"
        waiting[request := Request(flow, arrived_at=now, timeout_s=timeout_s)] = is_steady
        queue.add(request)

    for _ in range(senders):
        send(0, is_steady=True)
    for step in range(1, 1500):
        now = step * SERVICE_S
        for _ in range(burst if step == 100 else 0):
            send(now, is_steady=False)
        ended = [each for each in waiting if now - each.arrived_at >= timeout_s]
        for gone in ended:
            queue.record_departure(gone, now)
            queue.remove(gone)
            timeouts.append(now)
        for each in [*ended, *([queue.pop(now)] if queue else [])]:
            if waiting.pop(each):
                send(now, is_steady=True)
    return timeouts


@pytest.mark.parametrize(("burst", "own"), [(100, False), (500, False), (500, True)])
@pytest.mark.parametrize(("senders", "timeout_s"), [(3, 8), (8, 8), (30, 8), (55, 8), (20, 3)])
def test_timeouts_end_after_a_burst_if_arrival_order_serves_all(
    senders, timeout_s, burst, own
) -> None:
    assert not closed_loop_timeouts(senders, timeout_s, 0, has_own_streams=own)
    timeouts = closed_loop_timeouts(senders, timeout_s, burst, has_own_streams=own)
    assert timeouts
    assert max(timeouts) < 10 + 5 * timeout_s


@pytest.mark.parametrize("load", [1.2, 1.5, 2, 3])
def test_mild_overload_wastes_little(load) -> None:
    queue, waiting, useful, steps, sent = FairQueue[Request](), [], 0, 2000, 0
    for step in range(steps):
        now = step * SERVICE_S
        while sent < (step + 1) * load:
            waiting.append(Request(arrived_at=now, timeout_s=5))
            queue.add(waiting[-1])
            sent += 1
        while now - waiting[0].arrived_at >= 5:
            queue.record_departure(waiting[0], now)
            queue.remove(waiting.pop(0))
        waiting.remove(served := queue.pop(now))
        useful += now + 2 * SERVICE_S - served.arrived_at < served.timeout_s
    assert useful > 0.95 * steps
