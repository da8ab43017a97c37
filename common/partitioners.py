"""The hashes by which Kafka's clients choose a key's partition, shared by clients and nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from struct import unpack
from typing import Final, Literal, TypeAlias, cast
from zlib import crc32

Partitioner: TypeAlias = Literal["murmur2", "crc32", "fnv1a"]
"""The hash of keys: that of the Java client, of librdkafka, or of Sarama."""

DEFAULT_PARTITIONER: Final[Partitioner] = "murmur2"

_MASK: Final = 0xFFFFFFFF
_MURMUR_SEED: Final = 0x9747B28C
_MURMUR_FACTOR: Final = 0x5BD1E995
_FNV_BASIS: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193
_BULK_KEYS_MIN: Final = 4
"""Number of keys of one length from which they are hashed together."""

# These functions hash many keys of one length at once. Each key has 64 bits of a large integer, so
# one operation of Python serves them all. `ones` has a 1 for each key, and each of the `columns`
# has the next eight bytes of all keys.


def _murmur2(columns: Iterable[int], length: int, ones: int) -> int:
    mask = _MASK * ones
    mixed = (_MURMUR_SEED ^ length) * ones
    for column in columns:
        for word in column & mask, column >> 32 & mask:
            if length >= 4:
                spread = word * _MURMUR_FACTOR & mask
                spread = ((spread ^ spread >> 24) & mask) * _MURMUR_FACTOR
                mixed = (mixed * _MURMUR_FACTOR ^ spread) & mask
            elif length > 0:
                mixed = (mixed ^ word) * _MURMUR_FACTOR & mask
            length -= 4
    mixed = ((mixed ^ mixed >> 13) & mask) * _MURMUR_FACTOR & mask
    return (mixed ^ mixed >> 15) & (_MASK >> 1) * ones


def _fnv1a(columns: Iterable[int], length: int, ones: int) -> int:
    """Return the absolute value of the hash as a signed number, as Sarama's default does."""
    mask, low_byte = _MASK * ones, 0xFF * ones
    mixed = _FNV_BASIS * ones
    for column in columns:
        for shift in range(0, 8 * min(8, length), 8):
            mixed = (mixed ^ column >> shift & low_byte) * _FNV_PRIME & mask
        length -= 8
    signs = mixed >> 31 & ones
    return (mixed ^ signs * _MASK) + signs


_BulkHash: TypeAlias = Callable[[Iterable[int], int, int], int]
_BULK_HASHES: Final[Mapping[Partitioner, _BulkHash]] = {"murmur2": _murmur2, "fnv1a": _fnv1a}


def _hash_one(function: _BulkHash, key: bytes) -> int:
    padded = key + bytes(-len(key) % 8)
    return function(unpack(f"<{len(padded) // 8}Q", padded), len(key), 1)


def _hash_together(function: _BulkHash, keys: Sequence[bytes]) -> Sequence[int]:
    """Return the hashes of keys of one length."""
    length, count = len(keys[0]), len(keys)
    padding = bytes(-length % 8)
    rows = memoryview(padding.join(keys) + padding).cast("Q")
    width = len(rows) // count
    columns = (int.from_bytes(rows[at::width].tobytes(), "little") for at in range(width))
    ones = int.from_bytes((1).to_bytes(8, "little") * count, "little")
    return unpack(f"<{count}Q", function(columns, length, ones).to_bytes(8 * count, "little"))


HASHES: Final[Mapping[Partitioner, Callable[[bytes], int]]] = {
    "murmur2": partial(_hash_one, _murmur2),
    "crc32": crc32,
    "fnv1a": partial(_hash_one, _fnv1a),
}
"""Each partitioner's hash. A key's partition is its remainder by the number of partitions."""
PARTITIONERS: Final = tuple(HASHES)


def partition_of(key: bytes, count: int, partitioner: Partitioner = DEFAULT_PARTITIONER) -> int:
    """Return the number of the partition, of `count`, to which Kafka's clients send a key.

    librdkafka sends an empty key to a random partition. Here it gets the first, as with
    librdkafka's `partitioner=consistent`.
    """
    return HASHES[partitioner](key) % count


def hash_keys(keys: Sequence[bytes | None], partitioner: Partitioner) -> Sequence[int]:
    """Return each key's hash, faster than `HASHES`. None gets 0, and so the first partition."""
    hash_of, function = HASHES[partitioner], _BULK_HASHES.get(partitioner)
    if function is None or len(keys) < _BULK_KEYS_MIN:
        return [0 if key is None else hash_of(key) for key in keys]
    if all(keys):  # none is missing or empty
        present = cast("Sequence[bytes]", keys)
        if len(set(map(len, present))) == 1:  # as with ids, which rarely repeat
            return _hash_together(function, present)
    by_length: defaultdict[int, list[bytes]] = defaultdict(list)
    for key in dict.fromkeys(keys):
        if key is not None:
            by_length[len(key)].append(key)
    hashes: dict[bytes | None, int] = {None: 0}
    for length, same in by_length.items():
        is_bulk = length > 0 and len(same) >= _BULK_KEYS_MIN
        found = _hash_together(function, same) if is_bulk else map(hash_of, same)
        hashes.update(zip(same, found, strict=True))
    return [*map(hashes.__getitem__, keys)]
