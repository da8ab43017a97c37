"""Programs of the Python client: `python with_client.py PROGRAM ADDRESS NAME INSTANCE`.

Each processes the stream NAME-in in the group NAME, and handles errors as the manual advises.
"""

import itertools
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from cute_logger import Client, LeaseLost, OutcomeUnknown, Record, TxAppend

_, PROGRAM, ADDRESS, NAME, INSTANCE = sys.argv
RECORD_S = 0.02
JOB_TTL_S = 3


def consumer(log: Client) -> None:
    """Cause an effect outside the cluster: a line with the number and the turn, in `effects`."""
    with open("effects", "ab", buffering=0) as effects:
        for turn in itertools.count():
            with suppress(LeaseLost), log.consume(f"{NAME}-in", group=NAME) as records:
                for record in records:
                    effects.write(b"%b %b.%d\n" % (record.value, INSTANCE.encode(), turn))
                    time.sleep(RECORD_S)


def copier(log: Client) -> None:
    """Copy with `transact`. All instances have one member name, so the newest replaces others."""
    with log.consume(f"{NAME}-in", group=NAME, member="only") as records:
        for record in records:
            until_known(records.transact, copy_of(record))


def worker(log: Client) -> None:
    with log.work(f"{NAME}-in", group=NAME, ttl=JOB_TTL_S) as jobs:
        for job in jobs:
            with suppress(LeaseLost), job:
                until_known(jobs.transact, job, copy_of(job.record))


def copy_of(record: Record) -> list[TxAppend]:
    return [TxAppend(f"{NAME}-out", [Record(record.value, INSTANCE.encode())])]


def until_known(transact: Callable[..., object], *arguments: object) -> None:
    while True:
        with suppress(OutcomeUnknown):
            transact(*arguments)
            return


with Client(ADDRESS, timeout=120) as client:
    {"consumer": consumer, "copier": copier, "worker": worker}[PROGRAM](client)
