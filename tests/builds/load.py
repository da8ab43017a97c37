"""A program that follows the previous release's manual, and runs with its client or with this one.

    load.py NAME PAUSE_S

It appends the numbers from 0 on to the stream NAME, and prints each once it has read it back. A
consumer copies them to NAME-copied, and a worker to NAME-worked, each in a transaction. The
numbers also go by key to the topic NAME-topic, from which a group copies them to NAME-merged. When
its input closes, it finishes all three and exits. Any failed call ends it with an error.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import traceback

from cute_logger import Client, TxAppend

NAME = sys.argv[1]
PAUSE_S = float(sys.argv[2])
"""Time between two numbers."""
TOPIC = f"{NAME}-topic"
LAST = b"end"
appended: set[bytes] = set()
"""The values that were sent to the topic, or are about to be."""


def copy(log: Client) -> None:
    with log.consume(NAME, group=f"{NAME}-copier") as records:
        for record in records:
            records.transact([TxAppend(f"{NAME}-copied", record.value)])
            if record.value == LAST:
                return


def merge(log: Client) -> None:
    merged = set()
    with log.consume(TOPIC, group=f"{NAME}-merger") as records:
        for record in records:
            records.transact([TxAppend(f"{NAME}-merged", record.value)])
            merged.add(record.value)
            if LAST in merged and merged == appended:
                return


def work(log: Client) -> None:
    done, total = set(), None
    with log.work(NAME, group=f"{NAME}-worker") as jobs:
        for job in jobs:
            jobs.transact(job, [TxAppend(f"{NAME}-worked", job.record.value)])
            done.add(job.record.offset)
            if job.record.value == LAST:
                total = job.record.offset + 1
            if len(done) == total:
                return


def append_to_topic(log: Client, value: bytes) -> None:
    appended.add(value)
    log.produce(TOPIC, value, key=value)


def append(log: Client) -> None:
    number = 0
    while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
        receipt = log.produce(NAME, b"%d" % number)
        (record,) = log.read(NAME, receipt.first_offset, limit=1, consistency="linearizable")
        assert (record.offset, record.value) == (number, b"%d" % number)
        append_to_topic(log, b"%d" % number)
        os.write(1, b"%d\n" % number)
        number += 1
    log.produce(NAME, LAST)
    append_to_topic(log, LAST)


def fail(arguments: threading.ExceptHookArgs) -> None:
    traceback.print_exception(arguments.exc_value)
    os._exit(1)


threading.excepthook = fail
with Client(timeout=120) as client:
    for stream in (NAME, f"{NAME}-copied", f"{NAME}-worked", f"{NAME}-merged"):
        client.create_stream(stream)
    client.create_stream(TOPIC, partitions=3)
    threads = [threading.Thread(target=job, args=[client]) for job in (copy, merge, work, append)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
