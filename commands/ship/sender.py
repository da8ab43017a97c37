"""The stream, batch and retries that the senders of files, pipes and the journal share."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from cute_logger.client.errors import (
    BatchTooLarge,
    ConditionFailed,
    CuteError,
    RecordTooLarge,
    SessionLost,
    StreamExists,
    UnknownStream,
)
from cute_logger.client.internal import blocking_caller_of
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.sync_client import Client
from cute_logger.client.transport.calls.compression import BodyCompression
from cute_logger.common.health.status import MEMORY_LIMIT
from cute_logger.common.log_lines import LOG_STREAM_CONFIG
from cute_logger.common.partitions import public_name, stored_name
from cute_logger.common.units import KiB
from cute_logger.storage.batches.compression import zstd

from .entries import Batch, Source
from .files import FileChanged
from .positions import Positions

POLL_S: Final = 0.5
TRACEBACK_S: Final = 1.0
"""Time for which the last line waits for a traceback that continues it."""
CHECK_S: Final = 30.0
"""Interval at which even an idle sender looks for a restore, which may have lost its lines."""
_RELOAD_S: Final = 3600.0
_WARNINGS_MAX: Final = 10_000


def prepare_for_slow_links(log: Client) -> None:
    """Make a new client compress its requests, and finish each one that makes progress."""
    caller = blocking_caller_of(log)
    caller.compression = BodyCompression("zstd", partial(zstd().compress, level=1))
    caller.finish_slow_transfers()


class Sender:
    """A sender of lines to one partition: of a topic, the first."""

    def __init__(
        self, log: Client, stream: str, source: Source, *, create: bool, warn: Callable[[str], None]
    ) -> None:
        self._log, self._stream, self._source = log, public_name(stream), source
        self._creates, self._warn = create, warn
        self._batch = Batch()
        self._outage: str | None = None
        self.counts: Counter[str] = Counter()
        """Numbers of acknowledged records: `stored`, and of those `undated`, `cut` and so on."""

    def _open_stream(self) -> StreamInfo:
        """Return the stream as the leader knows it, and adopt its limit on records."""
        try:
            self._log.read_page(self._stream, -1, limit=1, consistency="linearizable")
        except UnknownStream:
            if not self._creates:
                raise
            with suppress(StreamExists):
                self._log.create_stream(stored_name(self._stream), LOG_STREAM_CONFIG)
        info = self._log.stream(self._stream, consistency="local")
        if (limit := int(info.config["max.message.bytes"])) != self._batch.record_bytes_max:
            self._batch = Batch(limit)
        return info

    def _wait_out(self, error: CuteError) -> None:
        """Pause after a failure that may pass; raise any other."""
        if not error.retryable and error.facts.get("limit") != MEMORY_LIMIT:
            raise error
        if self._outage != error.code:
            self._warn(f"retrying until the cluster takes lines: {error}")
        self._outage = error.code
        time.sleep(POLL_S)

    def _count_batch(self) -> None:
        self.counts += self._batch.clear()
        if self._outage:
            self._warn("the cluster responds again")
        self._outage = None


class ResumingSender(Sender):
    """A sender that commits positions with its lines, and starts from them after any failure."""

    def __init__(
        self,
        log: Client,
        stream: str,
        source: Source,
        *,
        create: bool,
        follow: bool,
        warn: Callable[[str], None],
    ) -> None:
        super().__init__(log, stream, source, create=create, warn=warn)
        self._follows = follow
        self._reload_at, self._checked_at = 0.0, time.monotonic()
        self._positions: Positions
        self._warned: set[str] = set()

    def _retry[Result](self, attempt: Callable[[bool], Result]) -> Result:
        """Call `attempt` until it succeeds. It gets True if it must load the positions."""
        while True:
            if is_fresh := time.monotonic() >= self._reload_at:
                self._reload_at = time.monotonic() + _RELOAD_S
            try:
                return attempt(is_fresh)
            except FileChanged, ConditionFailed, SessionLost:
                time.sleep(0.02)
            except BatchTooLarge:  # for a proxy, or by the escapes of JSON
                if self._batch.window < 16 * KiB:
                    raise
                self._batch.window //= 2
            except UnknownStream, RecordTooLarge:  # the stream may have changed
                if is_fresh:
                    raise
            except CuteError as error:
                if not self._follows and error.facts.get("last_code") != ConditionFailed.code:
                    raise
                self._wait_out(error)
            self._reload_at = 0
            self._batch.clear()

    def _commit(self) -> None:
        with self._batch.size.measuring():
            self._positions.commit(self._batch.records)
        self._count_batch()

    def _warn_once(self, text: str) -> None:
        if len(self._warned) >= _WARNINGS_MAX:
            self._warned.clear()
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)
