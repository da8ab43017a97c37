"""Keys that are hashed together get the partitions that other clients compute one by one."""

from __future__ import annotations

import random
from zlib import crc32

import pytest
from aiokafka.partitioner import murmur2

from cute_logger.client.transport.routes import Route
from cute_logger.common.partitioners import hash_keys


def sarama(key: bytes) -> int:
    mixed = 0x811C9DC5
    for byte in key:
        mixed = (mixed ^ byte) * 0x01000193 % 2**32
    return abs(int.from_bytes(mixed.to_bytes(4), signed=True))


REFERENCES = {"murmur2": lambda key: murmur2(key) & 0x7FFFFFFF, "crc32": crc32, "fnv1a": sarama}


@pytest.mark.parametrize("partitioner", REFERENCES)
@pytest.mark.parametrize("count", [0, 1, 3, 40, 2000])
@pytest.mark.parametrize("length", [None, 0, 36])
def test_hashes_agree_with_other_clients(partitioner, count, length) -> None:
    rng = random.Random(count)
    keys = [rng.randbytes(rng.randrange(42) if length is None else length) for _ in range(count)]
    if length is None:
        keys += [None, b"", *keys[:5], *(b"\xff" * 11 + bytes([n]) for n in range(9))][:count]
    expected = [0 if key is None else REFERENCES[partitioner](key) for key in keys]
    assert [*hash_keys(keys, partitioner)] == expected

    route = Route(partitioner, [f"t@{number}" for number in range(7)])
    names = [f"t@{key_hash % 7}" for key_hash in expected]
    assert [*map(route.partition_for, keys)] == names
    assert route.split(keys) == {
        name: [at for at, own in enumerate(names) if own == name] for name in names
    }
