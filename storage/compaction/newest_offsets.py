"""The offset of each key's newest record, which decides what compaction may remove."""

from __future__ import annotations

from hashlib import blake2b

from ..batches.batch import Batch

KEY_BYTES_MAX = 32
DIGEST_BYTES = 40


class NewestOffsets:
    """The offset of each key's newest record in a range; `add` takes that range's batches in order.

    The result is exact: a short key is stored as it is, a long one as a cryptographic digest.
    """

    def __init__(self, start_offset: int, keys_max: int) -> None:
        self.stopped_at: int | None = None
        """The offset at which the scan stopped because it found over `keys_max` keys, or None."""
        self.last_tombstone: tuple[int, int] | None = None
        """Offset and Raft index of the last tombstone that `bitmap` has removed as expired."""
        self._start_offset = start_offset
        self._keys_max = keys_max
        self._offsets: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self._offsets)

    def add(self, batch: Batch) -> bool:
        """Record the offset of each key in `batch`; return False once `keys_max` is exceeded."""
        if self.stopped_at is not None:
            return False
        known, keys_max, start_offset = self._offsets, self._keys_max, self._start_offset
        offsets, rows = batch.rows()
        for offset, row in zip(offsets, rows, strict=True):
            key = row[0]
            if key is None or offset < start_offset:
                continue
            if len(key) > KEY_BYTES_MAX:
                key = key_digest(key)
            if len(known) >= keys_max and key not in known:
                self.stopped_at = offset
                return False
            known[key] = offset
        return True

    def bitmap(self, batch: Batch, tombstones_below: int) -> bytes:
        """Return the bitmap of a batch's kept records (`bitmap.py`).

        A record is removed if its key has a newer one in the range. So is a tombstone below
        `tombstones_below`. A record without a key stays forever.
        """
        find = self._offsets.get
        offsets, rows = batch.rows()
        kept = bytearray(b"\1" * len(rows))
        expired = None
        for number, (offset, row) in enumerate(zip(offsets, rows, strict=True)):
            key = row[0]
            if key is None:
                continue
            newest = find(key if len(key) <= KEY_BYTES_MAX else key_digest(key), -1)
            if newest > offset:
                kept[number] = 0
            elif row[1] is None and offset < tombstones_below:
                kept[number], expired = 0, offset
        if expired is not None:
            self.last_tombstone = expired, index_at(batch, expired)
        return bytes(kept)


def index_at(batch: Batch, offset: int) -> int:
    """Return the Raft index of the entry that appended the batch's record at `offset`."""
    return next(index for end, index, _ in batch.places() if offset < end)


def key_digest(key: bytes) -> bytes:
    """Return a digest that is longer than any unhashed key, so that the two never collide."""
    return blake2b(key, digest_size=DIGEST_BYTES).digest()
