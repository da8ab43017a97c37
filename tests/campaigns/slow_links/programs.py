"""The programs behind a slow link: `programs.py NAME STREAM FOLDER`, with CUTE_SERVER set.

A writer sends `VALUES` or `BATCH`. A reader fails unless it gets exactly those. Each prints the
seconds that it took.
"""

from __future__ import annotations

import base64
import json
import logging
import os
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from pathlib import Path
from random import Random
from urllib.parse import urlsplit

from cute_logger import Client, LogHandler, Record, TxAppend

_random = Random(0)
VALUES = [b"v" + base64.b64encode(_random.randbytes(750))[1:] for _ in range(6000)]
"""Lines of 1,000 bytes, which compress to three quarters."""
BATCH = VALUES[:3900]
"""One batch, which takes more than 30 s at 1 Mbit/s."""
JOBS = [b"".join(VALUES[at : at + 200]) for at in range(0, len(VALUES), 200)]
"""Large records, since a worker with small ones mostly waits for round trips."""
BATCH_TIMEOUT_S = 90
CUTE = ("setpriv", "--pdeathsig", "KILL", str(Path(sys.executable).with_name("cute")))


def cute(*arguments: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run(
        [*CUTE, *arguments], input=stdin, stdout=subprocess.PIPE, check=True
    ).stdout


def restore_arguments(backup: Path, target: str) -> list[str | Path]:
    return ["backup", "restore-stream", backup, "lost", "--as", target]


def kafka_settings() -> dict[str, str]:
    servers = ",".join(urlsplit(url).netloc for url in os.environ["CUTE_SERVER"].split(","))
    settings = {"bootstrap.servers": servers}
    if ca := os.environ.get("CUTE_CA"):
        settings |= {"security.protocol": "ssl", "ssl.ca.location": ca}
    return settings


class Programs:
    def __init__(self, log: Client, stream: str, folder: Path) -> None:
        self.log = log
        self.stream = stream
        self.folder = folder
        self.values = BATCH if stream.startswith("batch") else VALUES
        self.lines = b"\n".join(self.values) + b"\n"

    def _check(self, records: Iterable[Record]) -> None:
        assert [each.value for each in islice(records, len(self.values))] == self.values

    # ---- writers

    def produce(self) -> None:
        self.log.produce(self.stream, self.values, timeout=BATCH_TIMEOUT_S)

    def transact(self) -> None:
        self.log.transact([TxAppend(self.stream, self.values)], timeout=BATCH_TIMEOUT_S)

    def producer(self) -> None:
        with self.log.producer(self.stream) as producer:
            producer.send_many(self.values)

    def librdkafka_producer(self) -> None:
        from confluent_kafka import Producer

        producer = Producer(kafka_settings() | {"enable.idempotence": True})
        for value in self.values:
            producer.produce(self.stream, value)
        assert producer.flush(300) == 0

    def log_handler(self) -> None:
        with closing(LogHandler(stream=self.stream, buffer_bytes=32 << 20)) as handler:
            for value in self.values:
                handler.handle(
                    logging.makeLogRecord(
                        {"msg": value.decode(), "name": "app", "levelno": 20, "levelname": "INFO"}
                    )
                )
            while self.log.stream(self.stream).high_watermark < len(self.values):
                handler.flush()  # for 10 s at most

    def cute_produce(self) -> None:
        cute("produce", self.stream, stdin=self.lines)

    def cute_import(self) -> None:
        file = self.folder / "records.jsonl"
        file.write_bytes(b"".join(b'{"value": "%b"}\n' % value for value in self.values))
        cute("import", self.stream, file)

    def cute_ship(self) -> None:
        file = self.folder / "app.log"
        file.write_bytes(self.lines)
        cute("ship", self.stream, file)

    def cute_ship_pipe(self) -> None:
        cute("ship", self.stream, "-", stdin=self.lines)

    def cute_restore_stream(self) -> None:
        cute(*restore_arguments(self.folder.parent / "seed", self.stream))

    # ---- readers

    def read(self) -> None:
        self._check(self.log.read(self.stream, limit=len(self.values), timeout=BATCH_TIMEOUT_S))

    def read_iter(self) -> None:
        self._check(self.log.read_iter(self.stream))

    def read_log(self) -> None:
        self._check(self.log.read_log(self.stream))

    def tail(self) -> None:
        self._check(self.log.tail(self.stream, 0))

    def filtered_tail(self) -> None:
        self._check(self.log.tail(self.stream, 0, contains="v"))

    def tail_log(self) -> None:
        self._check(self.log.tail_log(self.stream))

    def consume(self) -> None:
        with self.log.consume(self.stream, group=self.folder.name) as records:
            self._check(records)

    def work(self) -> None:
        with self.log.work(self.stream, group=self.folder.name, until_empty=True) as jobs:
            done = []
            for job in jobs:
                with job:
                    done.append(job.record.value)
        assert sorted(done) == sorted(JOBS)

    def librdkafka_consumer(self) -> None:
        from confluent_kafka import Consumer, TopicPartition

        with closing(Consumer(kafka_settings() | {"group.id": self.folder.name})) as consumer:
            consumer.assign([TopicPartition(self.stream, 0, 0)])
            assert [each.value() for each in consumer.consume(len(self.values), 300)] == self.values

    def cute_read(self) -> None:
        assert cute("read", self.stream) == self.lines

    def cute_search(self) -> None:
        assert cute("search", self.stream, "by-key", "--eq=k", "--format=value") == self.lines

    def cute_export(self) -> None:
        lines = cute("export", self.stream).splitlines()
        assert [json.loads(line)["value"].encode() for line in lines] == self.values

    # ---- copies, which the campaign reads back

    def cute_history_copy(self) -> None:
        cute("history", "copy", self.stream, self.folder / "copy", "--group", self.folder.name)

    def cute_backup_create(self) -> None:
        cute("backup", "create", self.folder / "copy")

    def cute_backup_follow(self) -> None:
        """Continue the backup of the empty cluster, until the archive has as much as the stream."""
        copy = self.folder / "copy"
        with subprocess.Popen([*CUTE, "backup", "follow", copy, "--every=1s"]) as archiver:
            while archiver.poll() is None and not any(map(self._has_end, copy.rglob("*"))):
                time.sleep(1)
            archiver.terminate()

    def _has_end(self, file: Path) -> bool:
        try:
            return file.is_file() and file.stat().st_size > len(self.lines) // 2
        except FileNotFoundError:
            return False


if __name__ == "__main__":
    name, stream, folder = sys.argv[1:]
    with Client() as client:
        began = time.monotonic()
        getattr(Programs(client, stream, Path(folder)), name)()
        print(time.monotonic() - began, flush=True)
