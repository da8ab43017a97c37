"""A scenario with one pair of programs for each kind of bug and client; see `test_aimed_faults.py`.

The variable CASE names the function that sets up the programs, and BUG=1 plants its bug.
"""

import asyncio
import http.client
import os
import time
from contextlib import closing, suppress
from functools import partial

from cute_logger import Client, CuteError, OutcomeUnknown

HAS_BUG = os.environ.get("BUG") == "1"
PAYMENTS = [b"payment-%d" % number for number in range(8)]


def simulate(sim):
    globals()[os.environ["CASE"]](sim)


def run_payer(sim, pay):
    """Call `pay` until it returns for each payment, and check that each is stored once."""
    unpaid = list(PAYMENTS)

    def payer():
        with Client(sim.urls) as log:
            log.create_stream("payments")
            while unpaid:
                time.sleep(0.3)
                pay(log, unpaid[0])
                del unpaid[0]

    def each_is_stored_once(log):
        stored = [record.value for record in log.read("payments", consistency="linearizable")]
        assert len(stored) == len(set(stored)), "stored twice"
        return stored

    def all_are_stored(log):
        assert each_is_stored_once(log) == PAYMENTS, "not stored"

    sim.run("payer", payer, crashes=False)
    sim.always(each_is_stored_once)
    sim.eventually(all_are_stored)


def pay_once(log, payment, **options):
    return log.produce("payments", payment, idempotency_key=payment.decode(), **options)


def retry(sim):
    run_payer(sim, (lambda log, payment: log.produce("payments", payment)) if HAS_BUG else pay_once)


def http_retry(sim):
    def pay(_, payment):
        headers = {"Content-Type": "text/plain"}
        if not HAS_BUG:
            headers["Idempotency-Key"] = payment.decode()
        with closing(http.client.HTTPConnection("localhost", 8101, timeout=5)) as node:
            node.request("POST", "/v1/streams/payments/records", payment, headers)
            if node.getresponse().status >= 300:
                raise ConnectionError("not acknowledged")

    run_payer(sim, pay)


def kafka_retry(sim):
    from aiokafka import AIOKafkaProducer

    async def send(payment):
        options = {"bootstrap_servers": "localhost:8101", "enable_idempotence": not HAS_BUG}
        async with AIOKafkaProducer(**options) as producer:
            await producer.send_and_wait("payments", payment)

    run_payer(sim, lambda _, payment: asyncio.run(send(payment)))


def assumed_success(sim):
    def pay(log, payment):
        for _ in range(3):
            with suppress(OutcomeUnknown):
                pay_once(log, payment, timeout=1)
                return
        if not HAS_BUG:
            raise TimeoutError("the outcome is still unknown")

    run_payer(sim, pay)


def stale_read(sim):
    def pay(log, payment):
        receipt = pay_once(log, payment)
        with Client(sim.urls) as reader, suppress(CuteError):
            time.sleep(0.1)
            after = None if HAS_BUG else receipt.index
            records = reader.read("payments", consistency="local", after=after)
            assert payment in [record.value for record in records], "stale read"

    run_payer(sim, pay)


def run_booker(sim, book):
    booked = set()

    def all_are_booked():
        assert booked == set(PAYMENTS), "not booked"

    run_payer(sim, pay_once)
    sim.run("booker", book, booked)
    sim.eventually(all_are_booked)


def early_commit(sim):
    def book(booked):
        with Client(sim.urls) as log, log.consume("payments", group="books") as payments:
            for payment in payments:
                if HAS_BUG:
                    payments.transact()
                booked.add(payment.value)

    run_booker(sim, book)


def effect_after_job(sim):
    def book(booked):
        with Client(sim.urls) as log, log.work("payments", group="books", ttl=2) as jobs:
            for job in jobs:
                with job:
                    if not HAS_BUG:
                        booked.add(job.record.value)
                booked.add(job.record.value)

    run_booker(sim, book)


def kafka_early_commit(sim):
    from aiokafka import AIOKafkaConsumer

    async def book(booked):
        await asyncio.sleep(1)
        async with AIOKafkaConsumer(
            "payments",
            bootstrap_servers="localhost:8101",
            group_id="books",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
        ) as payments:
            async for payment in payments:
                if HAS_BUG:
                    await payments.commit()
                booked.add(payment.value)

    run_booker(sim, book)


def replaced_consumer(sim):
    booked = []

    def book_if_new(value):
        if value not in booked:
            booked.append(value)

    def book():
        with Client(sim.urls) as log, log.consume("payments", group="books") as payments:
            for payment in payments:
                if payment.value not in booked:
                    sim.outside(partial(booked.append if HAS_BUG else book_if_new, payment.value))

    def each_is_booked_once():
        assert len(booked) == len(set(booked)), "booked twice"

    run_payer(sim, pay_once)
    sim.run("booker", book, copies=2)
    sim.always(each_is_booked_once)
    sim.eventually(lambda: booked == PAYMENTS)
