"""`cute import` keeps every byte of a dump by `kcat -J`."""

from __future__ import annotations

import asyncio
import json
import subprocess
from random import Random
from typing import Any

import pytest
from confluent_kafka import Producer

from cute_logger.client import Record
from cute_logger.commands.cli.transfer.exported_lines import parse_record
from support.command import cute_here
from support.kafka import DEADLINE_S
from support.skips import needs_programs

pytestmark = pytest.mark.slow

DATA = [
    bytes(range(256)),
    None,
    b"",
    "café \u2028 \ufffd 😀".encode(),
    b"\xed\xb2\x80 \xed\xa0\xbd\xed\xb8\x80",  # surrogates, which json.loads accepts in bytes
    b'\xc3"\xe2\\u00e9\r\n\xf0',
    *(Random(size).randbytes(size) for size in range(1, 30)),
]
LINE = b'{"topic":"old","partition":0,"offset":7,%b}'


def write_and_dump(address: str) -> bytes:
    producer = Producer({"bootstrap.servers": address})
    for number, data in enumerate(DATA):
        headers = [("é", data), ("é", None), ("cute-not-before", "soon")][: number % 4]
        producer.produce("old", data, DATA[number - 1], number % 2, headers=headers)
    assert producer.flush(DEADLINE_S) == 0
    command = ["kcat", "-b", address, "-CeqJ", "-t", "old", "-X", "fetch.wait.max.ms=10"]
    return subprocess.check_output(command, timeout=DEADLINE_S)


@pytest.mark.real
@needs_programs("kcat")
async def test_dump_is_imported_unchanged_and_once(node: Any) -> None:
    address = ":".join(map(str, node.config.http))

    async def cute(*arguments: str, stdin: bytes = b"") -> bytes:
        done = await cute_here(*arguments, "--server", address, stdin=stdin)
        assert done.code == 0, done.stderr
        return done.stdout

    for topic in ("old", "lines", "rows"):
        await cute("stream", "create", topic, "--partitions", "2")
    dump = await asyncio.to_thread(write_and_dump, address)
    await cute("import", "lines", stdin=b"\n".join(dump.split(b"\n")[:5]))
    from_another_broker = dump.replace(b'"broker":', b'"broker":9')
    told = json.loads(await cute("import", "lines", "--json", stdin=from_another_broker))
    assert (told["count"], told["repeated"]) == (len(DATA), 5)
    await cute("import", "rows", "--rows", stdin=dump)
    for partition in ("@0", "@1"):
        wanted = (await node.read(f"old{partition}"))["records"]
        for topic in ("lines", "rows"):
            assert (await node.read(topic + partition))["records"] == wanted


@pytest.mark.parametrize(
    ("field", "ms"), [(b"", None), (b'"ts":-1,', None), (b'"ts":1735045200,', 1735045200)]
)
def test_timestamp_is_kept_if_there_is_one(field: bytes, ms: int | None) -> None:
    assert parse_record(LINE % (field + b'"payload":"a"'))[0] == Record(b"a", timestamp=ms)


def test_a_message_within_a_value_stays_a_value() -> None:
    message = LINE % b'"payload":"a"'
    assert parse_record(b'{"value":%b}' % message)[0] == Record(message)


async def test_invalid_message_gets_its_reason_and_no_lossy_advice(node: Any) -> None:
    server = ":".join(map(str, node.config.http))
    for fields, reason in (
        (b'"payload":null,"payload_error":"no schema"', "without -s"),
        (b'"payload":{"a":1},"value_schema_id":7', "without -s"),
        (b'"payload":"\xff","headers":["a"]', "got 1 items"),
        (b'"payload":"a","headers":[null,"a"]', "pairs"),
        (b'"payload":"a","headers":{"a":["b"]}', "headers"),
        (b'"payload":"a","ts":-2', "ts"),
        (b'"payload":"a","extra":1', "extra"),
        (b'"payload":"\\ud800"', "surrogate"),
    ):
        done = await cute_here("import", "new", "--server", server, stdin=LINE % fields)
        assert done.code == 1
        assert reason in done.stderr.partition("line 1 is not a record: kcat -J output: ")[2]
        assert "To append" not in done.stderr
