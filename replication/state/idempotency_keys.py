"""Idempotency keys: an append with a known key gets the original receipt.

Like the producer table (`producers.py`), this table is part of the replicated state: it changes
only in apply, expires by log time, and evicts in log order, so every replica has the same keys.
"""

from __future__ import annotations

import msgspec
import xxhash
from msgspec.structs import replace

from ...storage.batches.kafka import KAFKA_HEADER_SIZE
from ...storage.filesystem import Buffer
from ..errors import IdempotencyConflict, Refused
from .commands import Timestamp
from .packed_keys import PackedKeys


def body_digest(body: Buffer) -> bytes:
    """Return the digest that identifies a batch's uncompressed `body`."""
    return xxhash.xxh3_128_digest(body)


def kafka_digest(body: Buffer) -> bytes:
    """Return the digest of a Kafka batch's encoded records.

    Apply does not compare it, as a retry may be packed differently; see `node/kafka/duplicates.py`.
    """
    return body_digest(memoryview(body)[KAFKA_HEADER_SIZE:])


class AppendRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data needed to build an append's receipt."""

    first_offset: int
    count: int
    timestamp: Timestamp
    term: int
    index: int
    digest: bytes
    log_time: Timestamp = 0
    """Log time of the append; 0 in the checkpoints of older builds."""
    epoch: int = 0
    """The producer's epoch."""


class KeyTable(PackedKeys[AppendRecord]):
    """The idempotency keys of one stream, oldest first."""

    __slots__ = ("entries_max", "forgotten_until", "window_ms")
    decoder = msgspec.msgpack.Decoder(tuple[str, AppendRecord])

    def __init__(self, window_ms: int, entries_max: int) -> None:
        super().__init__()
        self.window_ms = window_ms
        self.entries_max = entries_max
        self.forgotten_until = 0
        """Log time of the newest key that was evicted before its window ended."""

    def resize(self, window_ms: int, entries_max: int, log_time: int) -> None:
        """Change the deduplication window and the key limit; expired keys stay expired."""
        if window_ms > self.window_ms:
            self.forgotten_until = self.window_start(log_time)
        self.window_ms, self.entries_max = window_ms, entries_max

    def window_start(self, log_time: int) -> int:
        """Return the log time before which keys may have been forgotten."""
        return max(log_time - self.window_ms, self.forgotten_until)

    def find(self, key: str, log_time: int) -> AppendRecord | None:
        found = self.look_up(key)
        if found is None or found[1].log_time < log_time - self.window_ms:
            return None
        return found[1]

    def has_any(self, log_time: int) -> bool:
        """Return whether any key is still within its window."""
        return self.count > 0 and self.time_at(self.count - 1) >= log_time - self.window_ms

    def find_duplicate(
        self, key: str, digest: bytes, log_time: int
    ) -> AppendRecord | Refused | None:
        """Return the original append with `key`, a refusal if its records differ, or None."""
        known = self.find(key, log_time)
        if known is not None and known.digest != digest:
            return IdempotencyConflict(
                "this Idempotency-Key was used for different records,"
                " or for the same records with their headers in another order",
                first_offset=known.first_offset,
            )
        return known

    def remember(self, key: str, appended: AppendRecord, log_time: int) -> None:
        """Add a key that `find` does not return, and drop the excess and the expired ones."""
        horizon = log_time - self.window_ms
        is_full = self.count >= self.entries_max
        former = self.look_up(key) if is_full and self.oldest_at < horizon else None
        self.add(key, appended)
        if is_full:
            excess = self.count - max(self.entries_max, 0)
            if former is not None and former[0] >= excess - 1:
                excess -= 1  # the key's expired row makes room, which is not an eviction
            if excess:
                self.forgotten_until = max(self.forgotten_until, self.time_at(excess - 1))
                self.drop_oldest(excess)
        if self.oldest_at < horizon:
            self.expire(log_time)

    def expire(self, log_time: int) -> None:
        """Drop the keys whose window has ended."""
        self.drop_oldest(self.count_before(log_time - self.window_ms))

    def merge(self, newer: dict[str, AppendRecord], log_time: int) -> None:
        """Remember keys that may replace unexpired ones. Slow: for restores, never for apply."""
        self.replace_all([row for row in self.dump() if row[0] not in newer])
        for key, appended in newer.items():
            self.remember(key, appended, log_time)

    def clamp_times(self, now: int) -> None:
        self.forgotten_until = min(self.forgotten_until, now)
        super().clamp_times(now)

    def load(self, rows: list[tuple[str, AppendRecord]]) -> None:
        """Add the rows of one checkpoint section."""
        self.extend([row if row[1].log_time else _with_log_time(*row) for row in rows])


def _with_log_time(key: str, appended: AppendRecord) -> tuple[str, AppendRecord]:
    """Complete a row of an older build, which stored no log time."""
    return key, replace(appended, log_time=appended.timestamp)
