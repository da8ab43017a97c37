"""The manual's programs with a time limit end, and its batches report an early stop."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from support.postgres import postgres, programs
from support.scenarios import blocks
from support.skips import MISSING
from support.waiting import DEADLINE_S

ROOT = Path(__file__).parents[2]
PROGRAMS = [
    program
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    for program in blocks(page.read_text(), "python")
]
GUIDE = blocks((ROOT / "docs" / "workers.md").read_text(), "python")
HANG_IN_POOL = """
import concurrent.futures, time
def send_mail(job):
    concurrent.futures.ThreadPoolExecutor().submit(time.sleep, 3600).result()
"""


@contextmanager
def started(cluster: CuteCluster, program: str, **variables: str) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-P", "-c", program.replace("localhost:8101", cluster.urls[0])]
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.kill()


def first_program_with(handler: str) -> str:
    return GUIDE[0].replace("\ntry:", f"\n{handler}\ntry:")


def test_every_program_with_a_time_limit_has_a_forced_exit() -> None:
    limited = [program for program in PROGRAMS if "time_limit=" in program]
    assert len(limited) >= 3
    assert [program for program in limited if "os._exit(1)" not in program] == []


def test_first_program_ends_although_a_thread_pool_hangs(cute_cluster: CuteCluster) -> None:
    cute_cluster.client().produce("jobs", "stuck", create=True)
    program = first_program_with(HANG_IN_POOL).replace("time_limit=60", "time_limit=0.2")
    with started(cute_cluster, program) as process:
        assert process.wait(DEADLINE_S) == 1


def test_database_handler_stores_exactly_the_finished_jobs(cute_cluster: CuteCluster) -> None:
    if (binaries := programs()) is None:
        pytest.skip(f"{MISSING}initdb")
    psycopg = pytest.importorskip("psycopg")
    (handler,) = (program for program in GUIDE if "psycopg" in program)
    handler += "        assert not job.record.value.endswith(b'0')\n"
    program = first_program_with(handler).replace("attempts=5", "attempts=1")
    values = [b"%02d" % number for number in range(30)]
    log = cute_cluster.client()
    log.produce("jobs", values, create=True)
    with (
        postgres(binaries) as variables,
        psycopg.connect(host=variables["PGHOST"], user="postgres", autocommit=True) as db,
    ):
        db.execute("CREATE TABLE mails (address bytea PRIMARY KEY)")
        with started(cute_cluster, program, **variables):
            log.wait_for_jobs("jobs", "mailers", timeout=DEADLINE_S)
        rows = [value for (value,) in db.execute("SELECT * FROM mails ORDER BY 1")]
    assert rows == [value for value in values if not value.endswith(b"0")]


STOP_AT_PRINT = """
import os, signal, time
def print(*_):
    os.kill(os.getpid(), signal.SIGTERM)
    while not any(globals().get(name) and globals()[name].is_stopped for name in LOOPS):
        time.sleep(0.01)
LOOPS = "jobs", "letters", "orders"
"""
BATCH = r"is_exhausted|until_empty=True\) as \w+:\s+\w+\.run\("


def test_batches_fail_after_sigterm(cute_cluster: CuteCluster) -> None:
    log = cute_cluster.client()
    batches = [program for program in PROGRAMS if re.search(BATCH, program)]
    assert len(batches) == 3
    for program in batches:
        (stream,) = re.findall(r'create_stream\("([\w.]+)"', program)
        headers = {"cute-stream": "mails", "cute-group": "senders"}
        log.produce(stream, "job", headers=headers, create=True)
        failure = 1 if "is_exhausted" in program else 128 + signal.SIGTERM
        for prelude, code in (STOP_AT_PRINT, failure), ("", 0):
            with started(cute_cluster, prelude + program) as process:
                assert process.wait(DEADLINE_S) == code, program
