"""Idempotency keys: an append with a known key gets the original receipt.

Like the producer table (`producers.py`), this table is part of the replicated state: it changes
only in apply, expires by log time, and evicts in log order, so every replica has the same keys.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec
import xxhash
from msgspec.structs import replace

from ...storage.filesystem import Buffer
from ..errors import IdempotencyConflict, Refused


def body_digest(body: Buffer) -> bytes:
    """Return the digest that identifies a batch's uncompressed `body`."""
    return xxhash.xxh3_128_digest(body)


def kafka_digest(count: int) -> bytes:
    """Return a Kafka batch's digest: its record count, as a retry may be packed differently."""
    return count.to_bytes(16, "big")


class AppendRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data needed to build an append's receipt."""

    first_offset: int
    count: int
    timestamp: int
    term: int
    index: int
    digest: bytes
    log_time: int = 0
    """Log time of the append; 0 in the checkpoints of older builds."""
    epoch: int = 0
    """The producer's epoch."""


class KeyTable:
    """The idempotency keys of one stream, oldest first."""

    def __init__(self, window_ms: int, entries_max: int) -> None:
        self.window_ms = window_ms
        self.entries_max = entries_max
        self.forgotten_until = 0
        """Log time of the newest key that was evicted before its window ended."""
        self._entries: OrderedDict[str, AppendRecord] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def oldest_at(self) -> int:
        """Log time at which the oldest key was used; the table must not be empty."""
        return next(iter(self._entries.values())).log_time

    def resize(self, window_ms: int, entries_max: int, log_time: int) -> None:
        """Change the deduplication window and the key limit; expired keys stay expired."""
        if window_ms > self.window_ms:
            self.forgotten_until = self.window_start(log_time)
        self.window_ms, self.entries_max = window_ms, entries_max

    def window_start(self, log_time: int) -> int:
        """Return the log time before which keys may have been forgotten."""
        return max(log_time - self.window_ms, self.forgotten_until)

    def find(self, key: str, log_time: int) -> AppendRecord | None:
        known = self._entries.get(key)
        if known is None or known.log_time < log_time - self.window_ms:
            return None
        return known

    def has_any(self, log_time: int) -> bool:
        """Return whether any key is still within its window."""
        newest = next(reversed(self._entries), None)
        return newest is not None and self.find(newest, log_time) is not None

    def find_duplicate(
        self, key: str, digest: bytes, log_time: int
    ) -> AppendRecord | Refused | None:
        """Return the original append with `key`, a refusal if its records differ, or None."""
        known = self.find(key, log_time)
        if known is not None and known.digest != digest:
            return IdempotencyConflict(
                "this Idempotency-Key was used for different records",
                first_offset=known.first_offset,
            )
        return known

    def remember(self, key: str, appended: AppendRecord, log_time: int) -> None:
        entries = self._entries
        entries.pop(key, None)
        entries[key] = appended
        while len(entries) > max(self.entries_max, 0):
            _, oldest = entries.popitem(last=False)
            self.forgotten_until = max(self.forgotten_until, oldest.log_time)
        horizon = log_time - self.window_ms
        while entries and next(iter(entries.values())).log_time < horizon:
            entries.popitem(last=False)

    def clamp_times(self, now: int) -> None:
        """Clamp all log times to at most `now`."""
        self.forgotten_until = min(self.forgotten_until, now)
        for key, appended in reversed(self._entries.items()):
            if appended.log_time <= now:
                break
            self._entries[key] = replace(appended, log_time=now)

    def dump(self) -> list[tuple[str, AppendRecord]]:
        return list(self._entries.items())

    def load(self, rows: list[tuple[str, AppendRecord]]) -> None:
        self._entries = OrderedDict(
            (key, each if each.log_time else replace(each, log_time=each.timestamp))
            for key, each in rows
        )
