"""The producers and consumers of the campaign, each on its own thread."""

from __future__ import annotations

import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import confluent_kafka

from cute_logger import Client
from cute_logger.client.errors import ConditionFailed, Refused
from support.urls import closing_refusals

from .incidents import CLICKS_RETENTION_MINUTES, GROUPS, OTHER_STREAMS, REFUSING_STREAMS, Group

BAD_RECORD = b"bad"
RECORD_BYTES_MAX = 100


class BadRecord(Exception):
    """A program cannot process this record."""


class Programs:
    """Programs that are healthy until `begin_incidents`."""

    def __init__(self, addresses: list[str], token: str, minute_s: int) -> None:
        self.errors: list[str] = []
        """Unplanned exceptions, each of which ended a program."""
        self._addresses = addresses
        self._token = token
        self._minute_s = minute_s
        self._has_incidents = False
        self._ended = threading.Event()
        self._threads: list[threading.Thread] = []
        self._kafka_settings = {
            "bootstrap.servers": ",".join(addresses),
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "shop",
            "sasl.password": token,
            "log_level": 0,
        }

    def client(self) -> Client:
        return Client(self._addresses, token=self._token)

    def start(self) -> None:
        minute_ms = 1000 * self._minute_s
        with self.client() as log:
            retention_ms = CLICKS_RETENTION_MINUTES * minute_ms
            log.create_stream("clicks", {"retention.ms": retention_ms, "segment.ms": minute_ms})
            for stream in OTHER_STREAMS:
                log.create_stream(stream)
            for stream in REFUSING_STREAMS:
                log.create_stream(stream, {"max.message.bytes": RECORD_BYTES_MAX})
            for group in GROUPS:
                log.commit_offset(group.name, group.source, 0)
        self._spawn("producer", self._produce)
        self._spawn("refused producers", self._produce_refused)
        for group in GROUPS:
            self._spawn(group.name, partial(self._supervise, group))

    def begin_incidents(self) -> None:
        self._has_incidents = True
        with self.client() as log:
            log.produce("orders", BAD_RECORD)
            log.produce("clicks", BAD_RECORD)

    def close(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join(timeout=self._minute_s)

    def _spawn(self, name: str, program: Callable[[], None]) -> None:
        def run() -> None:
            try:
                program()
            except Exception as error:
                self.errors.append(f"{name}: {error!r}")

        self._threads.append(threading.Thread(target=run, name=name, daemon=True))
        self._threads[-1].start()

    def _sleep(self, minutes: float) -> None:
        self._ended.wait(minutes * self._minute_s)

    # ---- producers

    def _produce(self) -> None:
        """Append at a constant rate, and catch up after a failover."""
        due_at = time.monotonic()
        with self.client() as log:
            while not self._ended.wait(due_at - time.monotonic()):
                due_at += self._minute_s
                log.produce("orders", "order", timestamp="2020-01-01T00:00:00Z")
                log.produce("clicks", "click")
                log.produce("reminders", "reminder", delay=30 * self._minute_s)
                log.produce("growing", ["event"] * (10 if self._has_incidents else 1))
                if not self._has_incidents:
                    log.produce("silent", "event")

    def _produce_refused(self) -> None:
        kafka = confluent_kafka.Producer(self._kafka_settings)
        with self.client() as log:
            while not self._ended.is_set():
                with suppress(ConditionFailed):
                    log.produce("conditional", "first", if_offset=0)
                value = b"x" * (3 * RECORD_BYTES_MAX if self._has_incidents else 1)
                with suppress(Refused):
                    log.produce("by-python", value)
                self._post("by-http", value)
                kafka.produce("by-kafka", value)
                kafka.poll(0)
                self._sleep(1)
        kafka.flush(self._minute_s)

    def _post(self, stream: str, value: bytes) -> None:
        url = f"http://{self._addresses[0]}/v1/streams/{stream}/records"
        body = b'{"records": [{"value": "%s"}]}' % value
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        with suppress(OSError), closing_refusals():
            urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=5).close()

    # ---- groups

    def _supervise(self, group: Group) -> None:
        """Run the group's program, and restart it as a process manager would."""
        programs = {"workers": self._work, "kafka": self._consume_with_kafka}
        program = programs.get(group.kind, self._consume)
        while not self._ended.is_set():
            with suppress(BadRecord):
                program(group)
            if group.behavior == "stops":
                return
            if group.behavior == "replays":
                self._replay(group)
            self._sleep(60 if group.behavior == "hourly" else 2)

    def _process(self, group: Group, value: bytes | None) -> None:
        if group.behavior == "slows" and self._has_incidents:
            self._sleep(4)
        if value != BAD_RECORD:
            return
        if group.behavior == "hangs":
            self._ended.wait()
        if group.behavior in ("stops", "fails", "replays"):
            raise BadRecord

    def _consume(self, group: Group) -> None:
        with self.client() as log:
            consume = log.consume_log if group.kind == "pattern" else log.consume
            source = group.source.removeprefix("@")
            with consume(source, group=group.name) as records:
                while not self._ended.is_set():
                    batch = records.batch(1, timeout=self._minute_s / 2)
                    if batch:
                        self._process(group, batch[0].value)
                    elif group.behavior == "hourly":
                        return

    def _replay(self, group: Group) -> None:
        with self.client() as log:
            log.commit_offset(group.name, group.stream, 0)
            with log.consume(group.stream, group=group.name) as records:
                while not self._ended.is_set():
                    records.batch(3, timeout=self._minute_s)
                    self._sleep(1)

    def _work(self, group: Group) -> None:
        backoff = 5 * self._minute_s
        with (
            self.client() as log,
            log.work(group.stream, group=group.name, backoff=backoff) as jobs,
        ):

            def stop_at_the_end() -> None:
                self._ended.wait()
                jobs.stop()

            threading.Thread(target=stop_at_the_end, daemon=True).start()
            for job in jobs:
                with job:
                    self._process(group, job.record.value)
                if group.behavior == "stops" and job.record.value == BAD_RECORD:
                    return

    def _consume_with_kafka(self, group: Group) -> None:
        settings = {
            "group.id": group.name,
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 1000 * self._minute_s,
            "enable.auto.offset.store": False,
        }
        consumer = confluent_kafka.Consumer(self._kafka_settings | settings)
        consumer.subscribe([group.stream])
        try:
            while not self._ended.is_set():
                message = consumer.poll(self._minute_s)
                if message is not None and not message.error():
                    self._process(group, message.value())
                    with suppress(confluent_kafka.KafkaException):  # the partition was revoked
                        consumer.store_offsets(message)
        finally:
            consumer.close()
