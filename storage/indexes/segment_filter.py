"""A Bloom filter of one sealed segment's indexed values, which lets a search skip the segment.

    head    magic "CUTEBLM2" │ crc u32, of everything after it │ base_offset u64 │ end_offset u64 │
            length u16, identity (names the index)                           little-endian
    layers  each: length u32, a filter as rbloom saves it

The first layer has room for one value per record. Arrays may have more, and how many is not known
in advance: when a layer is full, a larger one is added.

The filter is derived: a missing or damaged one is rebuilt, and so is one with another magic, which
changes whenever `values.py` extracts other values.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from crc32c import crc32c
from xxhash import xxh3_128_intdigest

from ..filesystem import inherit_owner

if TYPE_CHECKING:
    from rbloom import Bloom

FALSE_POSITIVES: Final = 0.005
FILE_BYTES_MAX: Final = 64 << 20
CAPACITY_MAX: Final = 32_000_000
"""The total capacity of a filter's layers, in values, chosen to stay under FILE_BYTES_MAX.

Further values only raise the false positive rate.
"""
_LATER_FALSE_POSITIVES: Final = 0.001
"""The false positive rate of each layer after the first; the layers' rates add up."""
_GROWTH: Final = 4
_MAGIC: Final = b"CUTEBLM2"
_CRC = _LENGTH = struct.Struct("<I")
_HEAD = struct.Struct("<QQH")
_BIAS: Final = 1 << 127


class SegmentFilter:
    """A Bloom filter of the values of the records in `[base_offset, end_offset)`."""

    def __init__(
        self, base_offset: int, end_offset: int, records: int, layers: Iterable[Bloom] = ()
    ) -> None:
        """Create an empty filter sized for `records` records, or restore one from `layers`."""
        self.base_offset = base_offset
        self.end_offset = end_offset
        self._layers = list(layers)
        self._capacity = 0
        self._room = 0
        """Values that the last layer can still take."""
        if not self._layers:
            self._add_layer(max(1, records), FALSE_POSITIVES)

    @property
    def size_bytes(self) -> int:
        return sum(layer.size_in_bits for layer in self._layers) // 8

    def add(self, values: Collection[bytes]) -> None:
        """Add values, and a layer if they do not fit."""
        if len(self._layers) > 1 or len(values) > self._room:
            values = [value for value in dict.fromkeys(values) if value not in self]
        if len(values) > self._room and self._capacity < CAPACITY_MAX:
            self._add_layer(max(len(values), _GROWTH * self._capacity), _LATER_FALSE_POSITIVES)
        self._layers[-1].update(values)
        self._room -= len(values)

    def _add_layer(self, capacity: int, false_positives: float) -> None:
        from rbloom import Bloom

        capacity = min(capacity, CAPACITY_MAX - self._capacity)
        self._layers.append(Bloom(capacity, false_positives, _hash))
        self._capacity, self._room = self._capacity + capacity, capacity

    def __contains__(self, value: bytes) -> bool:
        """Return whether a record may have the value; there are no false negatives."""
        return any(value in layer for layer in self._layers)

    def save(self, path: str, identity: bytes) -> None:
        """Write the filter to `path` without syncing; a crash may leave the file corrupt."""
        head = _HEAD.pack(self.base_offset, self.end_offset, len(identity))
        layers = (layer.save_bytes() for layer in self._layers)
        rest = b"".join([head, identity, *(_LENGTH.pack(len(each)) + each for each in layers)])
        temporary = f"{path}.tmp"
        with open(temporary, "wb") as file:
            file.write(_MAGIC + _CRC.pack(crc32c(rest)) + rest)
        inherit_owner(temporary)
        os.replace(temporary, path)


def load_filter(path: str, identity: bytes) -> SegmentFilter | None:
    """Return the filter in the file; None if it is missing, damaged or of another `identity`."""
    try:
        with open(path, "rb") as file:
            data = file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX + 1))
    except OSError:
        return None
    start = len(_MAGIC) + _CRC.size
    rest = memoryview(data)[start:]
    if len(data) > FILE_BYTES_MAX or data[: len(_MAGIC)] != _MAGIC or len(rest) < _HEAD.size:
        return None
    if crc32c(rest) != _CRC.unpack_from(data, len(_MAGIC))[0]:
        return None
    base_offset, end_offset, length = _HEAD.unpack_from(rest)
    if rest[_HEAD.size : _HEAD.size + length] != identity:
        return None
    from rbloom import Bloom

    layers, rest = [], rest[_HEAD.size + length :]
    while rest:
        end = _LENGTH.size + _LENGTH.unpack_from(rest)[0]
        layers.append(Bloom.load_bytes(bytes(rest[_LENGTH.size : end]), _hash))
        rest = rest[end:]
    return SegmentFilter(base_offset, end_offset, 0, layers)


def _hash(value: bytes) -> int:
    """Return a hash that is the same in every process, as the signed 128 bits rbloom takes."""
    return xxh3_128_intdigest(value) - _BIAS
