"""Input that is read once, without a position: a pipe, or a file for a preview."""

from __future__ import annotations

import os
import secrets
import select
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain

from cute_logger.client.errors import BatchTooLarge, CuteError
from cute_logger.client.record import Record
from cute_logger.common.plain_text import GZIP, NotPlainText, decompress_gzip
from cute_logger.common.units import KiB
from cute_logger.node.log_lines.times import Clock

from .entries import Batch, Flush, Source
from .growth import Growth
from .reader import EntryReader, check_text
from .sender import POLL_S, TRACEBACK_S, Sender


class PipeSender(Sender):
    """A sender of a pipe's lines. It outlasts outages, since they cannot be read again."""

    stop_at = float("inf")
    """Time on the monotonic clock at which to stop reading."""

    def send(self, descriptor: int, advance: Callable[[int], None] = lambda _: None) -> None:
        """Send lines until the input ends; `advance` gets numbers of bytes. Raises NotPlainText."""
        self._retry(self._open_stream)
        chunks = read_chunks(descriptor, lambda: time.monotonic() >= self.stop_at)
        try:
            for size in convert_chunks(chunks, self._batch, self._source, None):
                advance(size)
                if self._batch.is_full or not size:
                    self._commit()
        except NotPlainText:
            self._commit()
            raise
        self._commit()

    def _commit(self) -> None:
        if self._batch.records:
            self._append(self._batch.records)
            self._count_batch()

    def _append(self, records: list[Record]) -> None:
        key = secrets.token_hex(16)

        def attempt() -> None:
            with self._batch.size.measuring():
                self._log.produce(self._stream, records, idempotency_key=key)

        try:
            self._retry(attempt)
        except BatchTooLarge:
            if not (half := len(records) // 2):
                raise
            self._append(records[:half])
            self._append(records[half:])

    def _retry(self, call: Callable[[], object]) -> None:
        while True:
            try:
                call()
                return
            except CuteError as error:
                self._wait_out(error)


def read_chunks(descriptor: int, is_stopping: Callable[[], bool] = bool) -> Iterator[bytes]:
    """Yield a descriptor's bytes as they arrive, and b"" whenever it pauses."""
    timeout_s = POLL_S
    while not is_stopping():
        if select.select([descriptor], [], [], timeout_s)[0]:
            if not (chunk := os.read(descriptor, 128 * KiB)):
                return
            yield chunk
            timeout_s = 0
        else:
            yield b""
            time.sleep(0 if timeout_s else 0.02)  # lines of a trickle share an append
            timeout_s = POLL_S


def convert_chunks(
    chunks: Iterator[bytes],
    batch: Batch,
    source: Source,
    file: str | None,
    written_at: float | None = None,
) -> Iterator[int]:
    """Add the entries of a sequential input to `batch`; yield their sizes, and 0 at a pause."""
    rest = head = b""
    read_at, clock = time.monotonic(), Clock(source.zone, written_at)
    reader = None
    growth = Growth()
    received = 0
    for chunk in chain(_decompressed(chunks), [None]):
        if chunk:
            if not head:
                check_text(head := chunk)
            rest, read_at = rest + chunk, time.monotonic()
            received += len(chunk)
        flush = Flush.LINES if time.monotonic() >= read_at + TRACEBACK_S else Flush.ENTRIES
        if reader is None or not source.dates_by_file or chunk is head:  # a new arrival time
            reader = EntryReader(batch, source, file, head, clock)
        while size := reader.read(rest[: batch.window], Flush.ALL if chunk is None else flush):
            rest = rest[size:]
            yield size
        if not chunk:
            settled = growth.sample(received, TRACEBACK_S) - (received - len(rest))
            if settled > 0 and (size := reader.read_settled(rest, settled)):
                rest = rest[size:]
                yield size
            yield 0


def _decompressed(chunks: Iterator[bytes]) -> Iterator[bytes]:
    first = next(filter(None, chunks), b"")
    chunks = chain([first], chunks)
    return decompress_gzip(chunks) if first.startswith(GZIP) else chunks


def preview(descriptor: int, source: Source, file: str | None, count: int) -> list[Record]:
    """Return the first records of a file or pipe. Raises OSError, NotPlainText."""
    batch, written_at = Batch(), os.fstat(descriptor).st_mtime if file else None
    source = replace(source, has_arrival_times=False)
    for _ in convert_chunks(read_chunks(descriptor), batch, source, file, written_at):
        if len(batch.records) >= count:
            break
    return batch.records[:count]
