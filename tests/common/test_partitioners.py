"""The hashes of keys, against other implementations and published values."""

from __future__ import annotations

from random import Random

import pytest
from kafka.partitioner.default import murmur2

from cute_logger.common.partitioners import partition_of


def test_murmur2_is_that_of_kafka_python() -> None:
    random = Random(0)
    for size in range(200):
        key = random.randbytes(size % 23)
        assert partition_of(key, 997) == (murmur2(key) & 0x7FFFFFFF) % 997


def test_crc32_is_unsigned() -> None:
    assert partition_of(b"123456789", 1000, "crc32") == 0xCBF43926 % 1000


@pytest.mark.parametrize(
    ("key", "fnv1a"),
    [(b"", 0x811C9DC5), (b"a", 0xE40C292C), (b"foobar", 0xBF9CF968), (b"fo", 0x6222E842)],
)
def test_fnv1a_is_negated_if_its_sign_bit_is_set(key: bytes, fnv1a: int) -> None:
    signed = int.from_bytes(fnv1a.to_bytes(4), signed=True)
    assert partition_of(key, 997, "fnv1a") == abs(signed) % 997
