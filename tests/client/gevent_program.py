"""A program under gevent that uses every part of the client; `test_processes.py` runs it.

Its argument says when gevent patches: before the import, after it, or after the client's first use.
"""

import sys
import time

import gevent
from gevent import monkey

WHEN = sys.argv[1]
blocking_sleep = time.sleep
if WHEN == "before-import":
    monkey.patch_all()

import asyncio  # noqa: E402
import concurrent.futures  # noqa: E402
import logging  # noqa: E402
import os  # noqa: E402

import cute_logger  # noqa: E402
from cute_logger import Client, LogHandler  # noqa: E402

log = Client()
if WHEN == "after-use":
    log.cluster()
if WHEN != "before-import":
    monkey.patch_all()
log.create_stream(WHEN)
log.create_stream(f"{WHEN}-logs")


def second_client_works_and_no_event_loop_is_visible() -> None:
    with Client() as other:
        appends = [gevent.spawn(each.produce, WHEN, "x") for each in (log, other) * 10]
        assert sorted(each.get().first_offset for each in appends) == [*range(20)]
    assert asyncio._get_running_loop() is None  # Django's ORM refuses to work otherwise


def other_greenlets_run_during_a_call() -> None:
    tail = log.tail(WHEN, 20)
    gevent.spawn_later(0.01, log.produce, WHEN, "late")
    assert next(tail).value == b"late"
    with gevent.Timeout(0.01, False):
        log.read(WHEN, 21, wait_ms=30_000)
        raise AssertionError("the timeout did not interrupt the call")


def futures_wake_greenlets() -> None:
    offsets = []

    def callback(future: concurrent.futures.Future[int]) -> None:
        offsets.append(future.result())

    with log.producer(WHEN, compression="zstd", linger_ms=20) as producer:
        assert producer.send(os.urandom(200_000).hex()).result() == 21
        assert not concurrent.futures.wait([producer.send("a"), producer.send("b")]).not_done
        for _ in range(3):
            producer.send("c").add_done_callback(callback)
    assert offsets == [24, 25, 26]


def client_works_while_a_greenlet_blocks() -> None:
    with log.producer(WHEN) as producer:
        sent = producer.send("d")
        while not sent.done():
            blocking_sleep(0.001)


def consumer_and_worker_get_all_records() -> None:
    with log.consume(WHEN, group="consumers") as records:
        assert [next(records).offset for _ in range(28)] == [*range(28)]
    done = []

    def work() -> None:
        for job in jobs:
            with job:
                gevent.sleep(0.001)
                done.append(job.record.offset)
            if len(done) == 28:
                jobs.stop()

    with log.work(WHEN, group="workers") as jobs:
        gevent.joinall([gevent.spawn(work) for _ in range(4)], raise_error=True)
    assert sorted(done) == [*range(28)]


def errors_reach_the_caller() -> None:
    try:
        log.read("missing")
    except cute_logger.UnknownStream:
        return
    raise AssertionError("no error")


def child_of_a_fork_appends() -> None:
    if not (child := os.fork()):
        log.produce(WHEN, "child")
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0


second_client_works_and_no_event_loop_is_visible()
other_greenlets_run_during_a_call()
futures_wake_greenlets()
client_works_while_a_greenlet_blocks()
consumer_and_worker_get_all_records()
errors_reach_the_caller()
child_of_a_fork_appends()
logging.getLogger("shop").addHandler(LogHandler(stream=f"{WHEN}-logs"))
logging.getLogger("shop").warning("logged at exit")
log.producer(WHEN, linger_ms=60_000).send("sent at exit")
