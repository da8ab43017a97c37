"""`jobs.run`: its threads, stop signals, grace period and time limit."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from cute_logger.client import AsyncClient, Client, Job, Record, UnknownStream
from cute_logger.client.work import runner
from cute_logger.client.work.exchange import Report
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [pytest.mark.real, pytest.mark.slow]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def url(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    async with ProcessCluster.running(tmp_path_factory.mktemp("node"), count=1) as node:
        yield node.urls[0]


@pytest.fixture
def log(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


@pytest.fixture
def queue(log: Client) -> str:
    name = uuid4().hex
    log.create_stream(name)
    log.create_stream(f"{name}.dead")
    return name


@pytest.fixture
def hang() -> Iterator[threading.Event]:
    """An event that is set when the test ends."""
    event = threading.Event()
    yield event
    event.set()


def open_jobs(log: Client, queue: str) -> dict[int, tuple[str, int]]:
    return {job.offset: (job.state, job.attempts) for job in log.jobs(queue, "g")}


def stop_handlers() -> list[object]:
    return [signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)]


def test_threads_run_in_parallel_and_keep_the_order_of_each_key(log: Client, queue: str) -> None:
    log.produce(queue, [Record("job", key=str(number % 4)) for number in range(40)])
    together, done = threading.Barrier(4, timeout=DEADLINE_S), defaultdict(list)

    def handle(job: Job) -> None:
        if job.record.offset < 4:
            together.wait()
        if (job.record.offset, job.attempt) == (9, 1):
            raise TimeoutError("an ordinary failure")
        with job:  # redundant, as in a handler that was written for a pool
            if (job.record.offset, job.attempt) == (10, 1):
                raise ValueError("the first attempt fails")
            done[int(job.record.key)].append(job.record.offset)

    options = {"attempts": 2, "dead_letters": f"{queue}.dead", "backoff": 0}
    with log.work(queue, group="g", until_empty=True, **options) as jobs:
        jobs.run(handle, threads=4, time_limit=timedelta(hours=1))
    assert done == {key: [*range(key, 40, 4)] for key in range(4)}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.interpreter
def test_signal_lets_the_running_job_finish(log: Client, queue: str, number: int) -> None:
    log.produce(queue, ["first", "second"])
    before = stop_handlers()

    def handle(job: Job) -> None:
        signal.raise_signal(number)
        until_blocking(lambda: jobs.is_stopped)

    with log.work(queue, group="g") as jobs:
        jobs.run(handle, grace=DEADLINE_S)
        assert stop_handlers() == before
    assert log.committed_offset("g", queue) == 1


@pytest.mark.parametrize("grace", [0, 3600], ids=["grace", "Ctrl-C"])
def test_unfinished_job_is_released(
    log: Client, queue: str, hang: threading.Event, grace: int
) -> None:
    log.produce(queue, "long")
    threads = []

    def handle(job: Job) -> None:
        threads.append(threading.current_thread())
        jobs.stop()
        if grace:
            signal.raise_signal(signal.SIGINT)
        hang.wait()

    with log.work(queue, group="g") as jobs:
        jobs.run(handle, threads=2, grace=grace)
        hang.set()
        threads[0].join()
    assert open_jobs(log, queue) == {0: ("free", 0)}


@pytest.mark.interpreter
def test_only_the_hung_job_loses_an_attempt(
    log: Client, queue: str, hang: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, before = 0, stop_handlers()
    monkeypatch.setattr(runner, "monotonic", lambda: now)
    log.produce(queue, "hung")

    def call_mail_server(job: Job) -> None:
        nonlocal now
        if job.record.value == b"hung":
            now = 50
            log.produce(queue, "beside")
        else:
            now = 61
        hang.wait()

    with (
        pytest.raises(TimeoutError, match=r"(?s)offset 0 .* limit of 60 s.*in call_mail_server"),
        log.work(queue, group="g", attempts=2, dead_letters=f"{queue}.dead", backoff=600) as jobs,
    ):
        jobs.run(call_mail_server, threads=3, time_limit=60, grace=0)
    assert open_jobs(log, queue) == {0: ("delayed", 1), 1: ("free", 0)}
    assert stop_handlers() == before


class Clock:
    """The clock of `run`, which only the test advances."""

    now = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(runner, "monotonic", lambda: clock.now)
    return clock


def dead_letters(log: Client, queue: str) -> dict[bytes, str]:
    """Return the error of each dead letter, by the job's value."""
    letters = log.read(f"{queue}.dead")
    return {letter.value: letter.headers["cute-error"] for letter in letters}


@pytest.mark.parametrize(
    ("attempts", "culprit_begins_at", "partition"),
    [(2, 0, None), (1, 0, None), (1, 30, None), (1, 0, "all")],
    ids=["restarted", "one attempt", "culprit within its limit", "all partitions"],
)
def test_only_the_job_that_holds_the_lock_becomes_a_dead_letter(
    log, queue, hang, clock, attempts, culprit_begins_at, partition
) -> None:
    """The first job of each start is healthy, and the culprit begins later."""
    log.produce(queue, "healthy")
    runs, done = Counter[bytes](), []
    is_blocked = threading.Event()

    def handle(job: Job) -> None:
        value = job.record.value
        runs[value] += 1
        if value == b"culprit":
            if runs[value] <= attempts:
                is_blocked.wait()
                is_blocked.clear()
            clock.now += 61 - (culprit_begins_at if runs[value] == 1 else 0)
            hang.wait()
        elif runs[value] <= attempts:
            if runs[value] == 1:
                clock.now += culprit_begins_at
                log.produce(queue, "culprit")
            is_blocked.set()
            hang.wait()
        else:
            done.append(value)

    options = {"attempts": attempts, "dead_letters": f"{queue}.dead", "partition": partition}
    for _ in range(attempts + 2):
        jobs = log.work(queue, group="g", ttl=3, backoff=0, until_empty=True, **options)
        with suppress(TimeoutError), jobs:
            jobs.run(handle, threads=3, time_limit=60, grace=0)
    assert jobs.is_exhausted
    assert done == [b"healthy"]
    assert [*dead_letters(log, queue)] == [b"culprit"]
    assert "exceeded its time limit" in dead_letters(log, queue)[b"culprit"]
    assert runs == {b"healthy": attempts + 1, b"culprit": attempts + 1}


def test_overdue_jobs_expire_in_a_program_that_continues(log, queue, hang, clock) -> None:
    log.produce(queue, ["reject", "retry", "undecided"])
    together = threading.Barrier(3, lambda: setattr(clock, "now", 61), DEADLINE_S)

    def handle(job: Job) -> None:
        if job.record.value == b"reject":
            job.reject("rejected")
        elif job.record.value == b"retry":
            job.retry(reason="retried")
        together.wait()
        hang.wait()

    with log.work(queue, group="g", attempts=1, dead_letters=f"{queue}.dead", ttl=3) as jobs:
        with pytest.raises(TimeoutError):
            jobs.run(handle, threads=3, time_limit=60, grace=0)
        # A released job would have no attempt.
        until_blocking(lambda: open_jobs(log, queue) == {2: ("free", 1)})
    assert dead_letters(log, queue) == {b"reject": "rejected", b"retry": "retried"}


def test_last_attempt_does_not_count_as_begun_with_a_suspect(url, log, queue, hang, clock) -> None:
    log.produce(queue, ["last", "suspect"])
    options = {"group": "g", "attempts": 4, "dead_letters": f"{queue}.dead"}

    async def fail_one_and_lose_the_other() -> None:
        async with AsyncClient(url) as client:
            exchange = client.work(queue, ttl=3600, **options)._exchange
            for _ in range(3):
                taken = await exchange.send_reports([], take=1)
                await exchange.send_reports([Report(0, taken.lease, "failed")])
            crashed = client.work(queue, ttl=0.001, **options)._exchange
            taken = await exchange.send_reports([], take=1)
            await crashed.send_reports([], take=1)
            await exchange.send_reports([Report(0, taken.lease, "returned")])

    asyncio.run(fail_one_and_lose_the_other())
    until_blocking(lambda: open_jobs(log, queue) == {0: ("free", 3), 1: ("free", 1)})
    together = threading.Barrier(2, lambda: setattr(clock, "now", 61), DEADLINE_S)
    with pytest.raises(TimeoutError), log.work(queue, ttl=3, backoff=0, **options) as jobs:
        jobs.run(lambda job: (together.wait(), hang.wait()), threads=8, time_limit=60, grace=0)
    with log.work(queue, until_empty=True, **options) as jobs:
        jobs.run(lambda job: None)
    assert dead_letters(log, queue) == {}


@pytest.mark.parametrize("is_stopped", [False, True])
def test_interrupted_batch_exits(log, queue, is_stopped) -> None:
    log.produce(queue, ["first", "second"])

    def handle(job: Job) -> None:
        if is_stopped:
            signal.raise_signal(signal.SIGTERM)
            until_blocking(lambda: jobs.is_stopped)

    ending = pytest.raises(SystemExit, match="143") if is_stopped else nullcontext()
    with ending, log.work(queue, group="g", until_empty=True) as jobs:
        jobs.run(handle)
    assert jobs.is_exhausted != is_stopped


def test_stopped_service_returns(log, queue) -> None:
    log.produce(queue, "job")
    with log.work(queue, group="g") as jobs:
        jobs.run(lambda job: jobs.stop())
    assert not jobs.is_exhausted


def test_other_threads_install_no_signal_handlers(log: Client, queue: str) -> None:
    log.produce(queue, "job")
    seen = []
    with log.work(queue, group="g", until_empty=True) as jobs, ThreadPoolExecutor() as pool:
        pool.submit(jobs.run, lambda job: seen.extend(stop_handlers())).result()
    assert seen == stop_handlers()


def test_error_of_one_thread_ends_all(log: Client, queue: str) -> None:
    with pytest.raises(UnknownStream), log.work("missing", group="g") as jobs:
        jobs.run(print, threads=3)
    log.produce(queue, "job")
    with pytest.raises(SystemExit, match="3"), log.work(queue, group="g", backoff=600) as jobs:
        jobs.run(lambda job: sys.exit(3), threads=3)
    assert open_jobs(log, queue) == {0: ("delayed", 1)}


def test_handler_that_returns_a_coroutine_completes_no_job(log: Client, queue: str) -> None:
    log.produce(queue, "job")
    with log.work(queue, group="g") as jobs, pytest.raises(TypeError, match="coroutine"):
        jobs.run(lambda job: asyncio.sleep(0))
    assert open_jobs(log, queue) == {0: ("free", 0)}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("handler", None),
        ("handler", asyncio.sleep),
        ("threads", 0),
        ("threads", 2.5),
        ("time_limit", 0),
        ("time_limit", float("nan")),
        ("grace", -1),
        ("grace", "25"),
    ],
)
def test_invalid_argument_is_named(log: Client, name: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=f"{name}: expected"):
        log.work("jobs", group="g").run(**{"handler": print, name: value})


def run_program(url: str, queue: str, prelude: str, call: str) -> subprocess.CompletedProcess[str]:
    program = f"""{prelude}
import time
from cute_logger import Client
with Client({url!r}) as log, log.work({queue!r}, group="g", backoff=600, until_empty=True) as jobs:
    {call}
"""
    command = [sys.executable, "-P", "-c", program]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


@pytest.mark.parametrize("prelude", ["", "from gevent import monkey; monkey.patch_all()"])
def test_process_exits_although_a_thread_hangs(
    url: str, log: Client, queue: str, prelude: str
) -> None:
    log.produce(queue, "hung")
    call = "jobs.run(lambda job: time.sleep(3600), threads=2, time_limit=0.1, grace=3600)"
    done = run_program(url, queue, prelude, call)
    assert (done.returncode, "exceeded its time limit" in done.stderr) == (1, True)
    assert open_jobs(log, queue) == {0: ("delayed", 1)}


FORKING = """
import multiprocessing, os

os.register_at_fork(after_in_child=lambda: time.sleep(0.1))

def wait(started):
    started.send(True)
    sum(range(10**10))  # Python runs no signal handler during this call

def handle(job):
    ours, theirs = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=wait, args=[theirs])
    child.start()
    if job.record.value == b"running":
        ours.recv()
        time.sleep(0.1)
    child.terminate()
    child.join(20)
    print(child.exitcode, jobs.is_stopped)
    child.kill()
"""


@pytest.mark.interpreter
@pytest.mark.parametrize("child", ["starting", "running"])
def test_handler_can_terminate_its_forked_child(url, log, queue, child):
    log.produce(queue, child)
    assert run_program(url, queue, FORKING, "jobs.run(handle)").stdout == "-15 False\n"
