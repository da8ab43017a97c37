"""The delays of the benchmark `deployed`, its check of durability, and its table."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.deployed.one_round import Samples
from benchmarks.deployed.overview import ROWS, build_delays, check_durability, table_of
from benchmarks.deployed.overview import why_not as why_no_delays
from benchmarks.deployed.subjects import SUBJECTS
from benchmarks.tools.trial import Trial
from support import netns

TIMED_CALLS = """
import os, socket, sys, tempfile, timeit

with socket.create_server(("127.0.0.1", 0)) as server, tempfile.TemporaryFile() as file:
    print(timeit.timeit(lambda: socket.create_connection(server.getsockname()), number=1))
    print(timeit.timeit(lambda: os.fsync(file), number=1))
    print(timeit.timeit(lambda: os.fdatasync(file), number=1))
sys.exit(7)
"""


def round_with(samples: list[float]) -> Samples:
    return {row: dict.fromkeys(SUBJECTS, samples) for row in ROWS}


def test_command_waits_for_round_trips_and_fsyncs(tmp_path: Path) -> None:
    if reason := why_no_delays() or netns.why_not():
        pytest.skip(reason)
    prefix = build_delays(tmp_path, round_trip_ms=100, fsync_ms=200)
    command = [*prefix, sys.executable, "-c", TIMED_CALLS]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 7, result.stderr
    connect_s, fsync_s, fdatasync_s = map(float, result.stdout.split())
    assert connect_s >= 0.1
    assert min(fsync_s, fdatasync_s) >= 0.2


def test_append_that_is_faster_than_the_delays_fails_the_run(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    result = round_with([9, 12])
    check_durability(trial, [result], minimum_ms=8)
    assert not trial.has_failed
    result["one writer"]["NATS"] = [12, 5]
    check_durability(trial, [result], minimum_ms=8)
    assert "NATS took 5.0" in trial.text()


def test_median_ignores_a_slow_round_but_p99_includes_it() -> None:
    rounds = [round_with([latency] * 100) for latency in (1, 2, 50)]
    for result in rounds:
        result["linearizable read"]["NATS"] = []
    table = table_of({"loopback": rounds})
    assert "linearizable (the default), ms | 2 / 50 |  | 2 / 50 |\n" in table
    assert "hangs, s | 2 | 2 | 2 |\n" in table
