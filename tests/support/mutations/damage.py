"""Deliberate bugs in the repair of damaged files."""

from __future__ import annotations

from contextlib import suppress

import pytest
from crc32c import crc32c

from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.repair.scrub import Scrub
from cute_logger.storage.batches.batch import Batch, batch_size, parse_batch
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.segments import store

from .registry import mutation


@mutation("nobody helps with damaged bytes", "StreamFiles.copy", "rot")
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
