"""The types that all stages share: the options of the input, and the batch of its records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo
from enum import IntEnum
from typing import Any

from cute_logger.client.api.base import DEFAULT_TIMEOUT_S
from cute_logger.client.record import Record, known_ms
from cute_logger.client.transport.calls.transfer_size import TransferSize
from cute_logger.common.units import MiB
from cute_logger.storage.batches.record import Row

from .text_fields import Pattern


@dataclass(frozen=True, slots=True)
class Source:
    """The origin of the lines, and how they were written."""

    host: str
    zone: tzinfo | None = None
    encoding: str | None = None
    """The encoding of text without a byte-order mark; None for UTF-8."""
    has_arrival_times: bool = True
    """Whether an undated line gets the current time as its field `time`."""
    dates_by_file: bool = False
    """Whether an undated line gets the time of the line before, or of the file's last write."""
    patterns: Sequence[Pattern] = ()
    fields: Mapping[str, Any] = field(default_factory=dict)
    """Values for the fields that a line lacks."""
    is_compose: bool = False
    """Whether the lines are the output of `docker compose logs`."""
    on_compose_lines: Callable[[], None] | None = None
    """A function to call when lines look like that output."""
    is_container_logs: bool = False
    """Whether the lines are the output of `kubectl logs`, `docker logs` or `podman logs`."""
    on_container_lines: Callable[[], None] | None = None
    """A function to call when lines seem to have the prefix of those commands."""
    on_missed_level: Callable[[], None] | None = None
    """A function to call when a line gets no level, but seems to be a warning or an error."""
    on_invalid_text: Callable[[], None] | None = None
    """A function to call when a line has bytes that are invalid in its encoding."""


class Flush(IntEnum):
    """The part of the input that counts as complete."""

    ENTRIES = 0
    """Only entries that another one follows."""
    LINES = 1
    ALL = 2
    """Also a line without its end."""


class Batch:
    """The records of the next transaction, and counts of their lines."""

    def __init__(self, record_bytes_max: int = MiB) -> None:
        self.record_bytes_max = record_bytes_max
        self.window = min(MiB, 200 * record_bytes_max)
        """Most bytes of input in one entry. The size of a batch derives from it."""
        self.size = TransferSize(MiB, DEFAULT_TIMEOUT_S)
        """The limit of a batch on a slow link. Unlike `window`, it cuts no entry."""
        self.records: list[Record] = []
        self.counts: Counter[str] = Counter()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= min(self.window, self.size.bytes) or len(self.records) >= 4000

    def add(self, row: Row) -> bool:
        _, value, headers, ms = row
        self.records.append(Record(value, None, headers, ms and known_ms(ms)))
        self._bytes += len(value or b"")
        return True

    def clear(self) -> Counter[str]:
        """Empty the batch, and return its counts."""
        counts = self.counts + Counter(stored=len(self.records))
        self.records, self._bytes = [], 0
        self.counts.clear()
        return counts
