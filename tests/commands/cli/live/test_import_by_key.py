"""`cute import` into a topic, of lines that do not name the right partitions."""

from __future__ import annotations

import json
from typing import Any

import pytest

from cute_logger.client import AsyncClient, partitions
from support.command import cute_here

KEYS = [f"k{number}" for number in range(12)]


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "_silenced_streams", set())


def lines(**fields: str) -> bytes:
    records = [{"key": key, "value": value, **fields} for value in "ab" for key in [*KEYS, None]]
    return "\n".join(map(json.dumps, records)).encode()


async def test_plain_export_gets_advice_for_the_shell(node: Any, caplog) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=3)
        done = await cute_here("import", "topic", "--server", url, stdin=lines())
        assert (await log.stream("topic")).high_watermark == 26
    assert (done.code, done.stdout) == (0, b"26 records, 0 of them were in already\n")
    assert ("only the first" in done.stderr, "--by-key" in done.stderr) == (True, True)
    assert "log.partition" not in done.stderr + caplog.text


@pytest.mark.parametrize("partitioner", ["murmur2", "crc32"])
@pytest.mark.parametrize("fields", [{}, {"stream": "old@1"}], ids=["plain", "of another topic"])
async def test_each_key_goes_to_its_partition_once(node: Any, partitioner, fields) -> None:
    url = node.config.http_url
    option = [] if partitioner == "murmur2" else ["--partitioner", partitioner]
    words = "import", "topic", "--by-key", *option, "--server", url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=3)
        first_part = b"\n".join(lines(**fields).splitlines()[:5])
        assert (await cute_here(*words, stdin=first_part)).code == 0
        done = await cute_here(*words, stdin=lines(**fields))
        assert (done.stdout, done.stderr) == (b"26 records, 5 of them were in already\n", "")
        records = await log.read_log("topic", consistency="linearizable")
        for key in KEYS:
            expected = await log.partition("topic", key, partitioner=partitioner)
            found = [(each.stream, each.value) for each in records if each.key == key.encode()]
            assert found == [(expected, b"a"), (expected, b"b")]
    assert [each.stream for each in records if each.key is None] == ["topic"] * 2
    assert len({each.stream for each in records}) == 3


async def test_partitioner_needs_by_key(node: Any) -> None:
    words = "import", "topic", "--partitioner", "crc32", "--server", node.config.http_url
    done = await cute_here(*words, stdin=lines())
    assert (done.code, "--partitioner needs --by-key" in done.stderr) == (2, True)
