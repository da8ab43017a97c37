"""Splitting a benchmark case into jobs, and merging their results into an outcome."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from cute_logger.commands.bench.case import (
    Assignment,
    Case,
    Kind,
    build_assignments,
    prefill_assignment,
)
from cute_logger.commands.bench.results import WorkerResult, aggregate_counts

SERVERS = ["http://a", "http://b", "http://c"]
FIXED = Case(Kind.FIXED_RATE, rate=300, producers=3, processes=2, streams=3)


def test_producers_and_their_rate_are_spread_over_processes_and_streams() -> None:
    jobs = build_assignments(FIXED, SERVERS, ["s0", "s1", "s2"])
    assert [job.streams for job in jobs] == [["s0", "s2"], ["s1"]]
    assert [job.rate for job in jobs] == [200, 100]
    assert [job.servers[0] for job in jobs] == ["http://a", "http://b"]
    assert all(sorted(job.servers) == SERVERS for job in jobs)


def test_every_process_gets_work() -> None:
    assert len(build_assignments(replace(FIXED, processes=8), SERVERS, ["s0"])) == 3


def test_each_reader_of_a_tail_waits_for_all_that_is_appended_to_its_stream() -> None:
    case = Case(Kind.TAIL, rate=10, readers=3, streams=2, processes=3, seconds=2, warm_up_s=1)
    pace, *reading = build_assignments(case, SERVERS, ["s0", "s1"])
    assert (pace.role, pace.streams, pace.rate) == ("produce", ["s0", "s1"], 10)
    assert [job.streams for job in reading] == [["s0"], ["s1"], ["s0"]]
    assert {job.records for job in reading} == {15}


def test_catch_up_case_fills_its_stream_first() -> None:
    case = Case(Kind.CATCH_UP, records=700, readers=2)
    fill = prefill_assignment(case, SERVERS, ["s"])
    assert fill is not None
    assert (fill.role, fill.records) == ("produce", 700)
    assert [job.records for job in build_assignments(case, SERVERS, ["s"])] == [700]
    assert prefill_assignment(FIXED, SERVERS, ["s"]) is None


def test_job_round_trips_to_its_worker() -> None:
    (job, _) = build_assignments(FIXED, SERVERS, ["s0", "s1", "s2"])
    assert Assignment.from_dict(json.loads(json.dumps(job.to_dict()))) == job


@pytest.mark.parametrize(
    "wrong",
    [{"value_bytes": 0}, {"producers": 0}, {"seconds": 0}, {"rate": 0}, {"streams": 4}],
    ids=str,
)
def test_invalid_settings_are_named_in_the_error(wrong: dict[str, int]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        replace(FIXED, **wrong)


def test_worker_results_sum_to_rates_cost_and_latencies() -> None:
    case = Case(Kind.PIPELINED, value_bytes=100, seconds=2)
    shares = [
        WorkerResult(records=600, total=800, cpu_s=0.1),
        WorkerResult(records=400, total=700, cpu_s=0.2),
    ]
    shares[0].latencies.add(0.001)
    shares[1].fail(ValueError("no"), 3)
    outcome = aggregate_counts(case, [("produce", share) for share in shares])
    assert (outcome.records_per_s, outcome.mb_per_s) == (500, 0.05)
    assert outcome.client_cpu_us == pytest.approx(200)
    assert (outcome.errors, outcome.error) == (3, "ValueError: no")
    assert outcome.latency_ms is not None
    assert outcome.latency_ms["p50"] == pytest.approx(1, rel=0.006)


def test_a_tail_counts_deliveries_and_a_catch_up_the_slowest_reader() -> None:
    produced, delivered = (
        WorkerResult(records=10, total=10),
        WorkerResult(records=30, total=30, seconds=4),
    )
    tail = Case(Kind.TAIL, rate=5, readers=3, seconds=2)
    assert aggregate_counts(tail, [("produce", produced), ("read", delivered)]).records == 30
    catch_up = Case(Kind.CATCH_UP, readers=2)
    both = [("read", delivered), ("read", WorkerResult(records=30, total=30, seconds=5))]
    assert aggregate_counts(catch_up, both).records_per_s == 12
