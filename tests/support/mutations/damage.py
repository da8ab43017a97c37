"""Deliberate bugs in the repair of damaged files."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest
from crc32c import crc32c

from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.repair.scrub import Scrub
from cute_logger.storage.batches.batch import Batch, batch_size, parse_batch
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.segments import store

from .registry import ONE_APPENDER, mutation

ONLY_ROT = replace(
    ONE_APPENDER,
    name="only rot",
    faults={"rot": 1},
    fault_every_s=0.1,
    duration_s=4.0,
    scrub_bytes_per_s=1 << 20,
)


@mutation("nobody helps with damaged bytes", "StreamFiles.copy", ONLY_ROT)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StreamFiles, "copy", lambda *_: None)


@mutation("damage that nobody reads is not looked for", "Scrub.poll", "rot")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Scrub, "poll", lambda self, now: None)


@mutation("checksums are not checked", "store.parse_batch", "rot")
def _(patch: pytest.MonkeyPatch) -> None:
    def parse(buffer: memoryview, position: int = 0) -> Batch:
        data = bytearray(buffer[position : position + batch_size(buffer, position)])
        data[:4] = crc32c(bytes(data[4:])).to_bytes(4, "little")
        return parse_batch(data)

    def parse_all(chunk: bytes) -> tuple[list[Batch], int]:
        found, position = [], 0
        with suppress(CorruptBatch):
            while True:
                found.append(parse(memoryview(chunk), position))
                position += found[-1].size
        return found, position

    patch.setattr(store, "parse_batch", parse)
    patch.setattr(store, "parse_batches", parse_all)
