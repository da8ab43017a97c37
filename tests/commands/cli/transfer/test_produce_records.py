"""Headers, tombstones and partitions in `cute produce`, and input that belongs to `cute import`."""

from __future__ import annotations

import json

import pytest

from cute_logger.client import Record
from cute_logger.commands.cli.transfer import produce_batches
from cute_logger.commands.formats.detection import is_exported_record, is_multiline_json

pytestmark = pytest.mark.slow


@pytest.mark.real
async def test_key_is_deleted_twice(client, shell) -> None:
    await client.create_stream("flags", {"cleanup.policy": "compact"}, partitions=3)
    for _ in range(2):
        await shell("produce flags --key k --value on")
        assert (await shell("produce flags --key k --by-key --tombstone", b"unread\n")).code == 0
        assert (await shell("get flags k")).code == 1
    records = await client.read(await client.partition("flags", "k"))
    assert [record.value for record in records] == [b"on", None] * 2


@pytest.mark.real
async def test_tombstone_that_leaves_values_in_place_has_notes(client, shell) -> None:
    await client.create_stream("s", partitions=3)
    done = await shell("produce s@0 --key k --tombstone --header why=gone --if-offset 0")
    assert "not compacted" in done.stderr
    assert [(each.value, each.headers) for each in await client.read("s")] == [
        (None, {"why": "gone"})
    ]


@pytest.mark.real
@pytest.mark.parametrize(
    "options",
    ["", "--key k --by-key", "--key-sep :", "--rows --key-field id", "--idempotency-key once"],
)
async def test_every_record_gets_the_headers(client, shell, options: str) -> None:
    headers = "--header a=1=2 --header empty= --header a=ü"
    await shell(f"produce s --create {headers} {options}", b'{"id": 1}\n{"id": 2}\n')
    expected = [("a", "1=2"), ("empty", ""), ("a", "ü")]
    assert [[*record.header_list] for record in await client.read("s")] == [expected] * 2


@pytest.mark.real
@pytest.mark.parametrize(
    ("header", "note"),
    [
        ("a=1,b=2", "repeat --header"),
        ("Content-Type: text/plain; charset=utf-8", "not at ':'"),
        ("a = 1", "spaces are kept"),
        ("Content-Type=text/plain; charset=utf-8", ""),
        ("dc:tags=a, b", ""),
        ("url=https://example.com/?a=1&b=2", ""),
    ],
)
async def test_doubtful_header_is_sent_with_a_note(client, shell, header: str, note: str) -> None:
    done = await shell(f"produce s --create --value v --header '{header}'")
    assert note in done.stderr if note else not done.stderr
    (record,) = await client.read("s")
    assert ["=".join(pair) for pair in record.header_list] == [header]


@pytest.mark.real
@pytest.mark.parametrize("comment", [b"# orders", b"// orders, 2026\r\n// more"])
async def test_comment_above_json_rows_is_named(shell, comment: bytes) -> None:
    done = await shell("produce s --rows", comment + b'\n{"a":1,"b":2}\n{"a":3,"b":4}\n')
    assert done.code == 1
    assert "line 1, " in done.stderr
    assert "remove the comments" in done.stderr


@pytest.mark.real
@pytest.mark.parametrize(
    ("option", "partitioner"),
    [("", "murmur2"), ("--by-key", "murmur2"), ("--partitioner CRC32", "crc32")],
)
async def test_keys_keep_their_partition_and_order(
    client, shell, monkeypatch, option: str, partitioner: str
) -> None:
    monkeypatch.setattr(produce_batches, "_UNFLUSHED_BYTES_MAX", 10)
    await client.create_stream("s", partitions=3)
    lines = ["no key"]
    expected = {"s@0": [b"no key"], "s@1": [], "s@2": []}
    for number in range(40):
        lines.append(f"k{number % 9}:{number}")
        name = await client.partition("s", f"k{number % 9}", partitioner=partitioner)
        expected[name].append(b"%d" % number)
    done = await shell(
        f"produce s --key-sep : {option} --batch 4 --json", "\n".join(lines).encode()
    )
    totals = json.loads(done.stdout)
    assert (totals["count"], totals["last_offset"]) == (41, None)
    for name, values in expected.items():
        assert [record.value for record in await client.read(name)] == values
        assert totals["partitions"][name]["last_offset"] == len(values) - 1
    assert (await shell("produce s@1 --key k --by-key --value v")).code == 2
    assert (await shell("produce nosuch --key k --by-key --value v")).code == 1


@pytest.mark.real
async def test_refusal_in_one_partition_fails_the_command(client, shell) -> None:
    await client.create_stream("s", {"max.message.bytes": 100}, partitions=3)
    done = await shell("produce s --key-sep : --by-key --json", b"a:1\nk:" + b"x" * 200 + b"\n")
    totals = json.loads(done.stdout)
    assert (done.code, totals["count"], totals["refused"]) == (1, 1, 1)


@pytest.mark.real
async def test_export_given_to_produce_names_import(client, shell) -> None:
    await client.produce("s", [Record(b"\xff", b"k"), Record(None, b"k")], create=True)
    for line in ("export s", "export s*", "read s --json -n 1", "read s --append-time"):
        done = await shell("produce wrapped --create", (await shell(line)).stdout)
        assert (done.code, "`cute import`" in done.stderr) == (0, True), line
    assert "--rows" in (await shell("produce wrapped", b'[\n {"a": 1}\n]\n')).stderr


@pytest.mark.real
async def test_import_creates_and_reports_that_it_appended_nothing(client, shell) -> None:
    line = b'{"key": "k", "value": null}\n'
    assert (await shell("import s --create", line)).stderr == ""
    again = await shell("import s --create", line)
    assert (again.code, "--tombstone" in again.stderr) == (0, True)
    assert "no records" in (await shell("import s")).stderr
    assert (await client.stream("s")).high_watermark == 1


@pytest.mark.parametrize(
    "line",
    [
        b'{"key": "t1", "value": 21.5, "timestamp": 1, "offset": 0.5}',
        b'{"offset": 1, "timestamp": 1, "headers": {}, "url": "/"}',
        b'["offset"]',
        b"[2026-01-31] started",
        b"[INFO] started",
        b'{"text": "cut sho',
    ],
)
def test_ordinary_lines_get_no_advice(line: bytes) -> None:
    assert not is_exported_record(line)
    assert not is_multiline_json([line, line])
