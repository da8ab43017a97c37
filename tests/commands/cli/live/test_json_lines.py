"""Records round-trip through JSON lines unchanged."""

from __future__ import annotations

import asyncio
import gzip
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.record import known_ms
from cute_logger.commands.cli.main import run
from cute_logger.commands.cli.transfer.importing import ImportRun
from support.command import cute, cute_here, start_cute

from ....node.conftest import Node

RECORDS: list[Record | bytes | str] = [
    Record(b"plain", timestamp=5),
    Record(b"\xff\x00\n", key=b"\xfe", headers={"kind": "strange ü"}, timestamp=7),
    Record(None, key=b"gone", timestamp=3),
    Record(b'{"a": "\\n"}', key=b"", timestamp=known_ms(2**53)),
]


def contents(records: list[Record]) -> list[Any]:
    return [(each.value, each.key, dict(each.headers), each.timestamp) for each in records]


async def exported(node: Node, stream: str) -> bytes:
    done = await cute_here("export", stream, "--server", node.config.http_url)
    assert done.code == 0, done.stderr
    return done.stdout


async def imported(node: Node, stream: str, lines: bytes) -> dict[str, Any]:
    done = await cute_here(
        "import", stream, "--json", "--server", node.config.http_url, stdin=lines
    )
    assert done.code == 0, done.stderr
    told: dict[str, Any] = json.loads(done.stdout)
    return told


async def test_export_and_import_round_trip(node: Node) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        for stream in ("orders", "copy"):
            await client.create_stream(stream)
        await client.produce("orders", RECORDS)
        lines = await exported(node, "orders")
        assert (await imported(node, "copy", lines))["count"] == len(RECORDS)
        assert contents(await client.read("copy")) == contents(await client.read("orders"))
        assert await exported(node, "copy") == lines


async def test_interrupted_import_is_retried_without_duplicates(node: Node) -> None:
    lines = [b'{"value": "%d"}\n' % number for number in range(2500)]
    other = [*lines[:10], b'{"value": "other"}\n']
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("copy")
        for end in (1300, 1400, 2500, 2500):
            told = await imported(node, "copy", b"".join(lines[:end]))
            assert told["count"] == end
        assert told["repeated"] == 2500
        records = [record async for record in client.read_iter("copy")]
        assert [int(record.value or b"") for record in records] == list(range(2500))
        for repeated in (0, 11):
            assert (await imported(node, "copy", b"".join(other)))["repeated"] == repeated
        assert (await client.read("copy", -1))[0].value == b"other"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"text", "it is plain text"),
        (b"[1]", "not an object"),
        (b'{"key": "k"}', "missing value"),
        (b'{"value": "v", "valve": 1}', "unknown field valve"),
        (b'{"value": "v", "timestamp": 1735045200}', "timestamp 1735045200 is 1970"),
    ],
)
async def test_invalid_line_is_named_in_the_error(node: Node, line: bytes, reason: str) -> None:
    await node.create("copy")
    lines = b'{"value": "good"}\n' + line + b"\n"
    done = await cute_here("import", "copy", "--server", node.config.http_url, stdin=lines)
    assert done.code == 1
    assert "line 2 is not a record" in done.stderr
    assert reason in done.stderr


async def test_import_reads_files_in_common_editor_formats(node: Node) -> None:
    lines = '{"key": "c7", "value": "two apples"}\r\n\r\n{"key": "c8", "value": "a pear"}\r\n'
    await node.create("copy")
    assert (await imported(node, "copy", gzip.compress(lines.encode("utf-16"))))["count"] == 2
    async with AsyncClient([node.config.http_url]) as client:
        found = [(record.key, record.value) for record in await client.read("copy")]
    assert found == [(b"c7", b"two apples"), (b"c8", b"a pear")]


@pytest.mark.real
async def test_late_error_reports_what_was_imported_and_how_to_resume(node: Node) -> None:
    lines = [b'{"value": "%d"}\n' % number for number in range(1500)]
    await node.create("copy")
    command = ("import", "copy", "--server", node.config.http_url)
    done = await cute(*command, stdin=b"".join([*lines, b'{\n"value": "7"}\n']))
    assert done.code == 1
    assert "1000 records were imported" in done.stderr
    assert f"| cute {' '.join(command)} --rows" in done.stderr
    laid_out = b"".join(lines).replace(b": ", b":")  # as jq -c prints them
    assert await imported(node, "copy", laid_out) == {
        "stream": "copy",
        "count": 1500,
        "repeated": 1000,
    }


@pytest.mark.real
async def test_a_record_goes_out_while_the_input_stays_open(node: Node) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("copy")
        growing = await start_cute("import", "copy", "--server", node.config.http_url)
        assert growing.stdin is not None
        growing.stdin.write(b'{"value": "first"}\n{"val')
        async for record in client.tail("copy"):
            assert record.value == b"first"
            break
        await growing.communicate(b'ue": "second"}')
        assert [record.value for record in await client.read("copy")] == [b"first", b"second"]


async def test_repeated_import_deduplicates_across_different_batch_boundaries(node: Node) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("copy")
        for end, pauses, repeated in (4, {4}, 0), (6, {1, 3, 5}, 4), (6, {6}, 6):
            importing = ImportRun(client, "copy", lambda count, size: None)
            for number in range(end):
                await importing.add(b'{"value": "%d"}' % number)
                if number + 1 in pauses:
                    await importing.send()
            await importing.send()
            assert importing.duplicate_count == repeated
        values = [record.value for record in await client.read("copy")]
    assert values == [b"%d" % number for number in range(6)]


@pytest.mark.real
async def test_a_stopped_nodes_records_are_exported_also_from_its_log(node: Node) -> None:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("orders")
        await client.produce("orders", RECORDS)
        await node.restart()  # with a checkpoint
        await client.produce("orders", "behind it")
        await client.trim("orders", 1)
        lines = await exported(node, "orders")
    node.replica._engine.stop()  # as kill -9 would
    await node.replica._peers.close()
    await node.replica._close()
    done = await cute("log", "export", node.config.data, "--stream", "orders")
    assert done.code == 0, done.stderr
    assert done.stdout == lines
    done = await cute("log", "export", node.config.data, "--stream", "other")
    assert (done.code, done.stdout) == (1, b"")
    assert "unknown stream other; known streams: orders" in done.stderr
    await node.recover()


@pytest.mark.parametrize(
    ("positions", "reason"),
    [
        ([(None, "k", 2, 7), (None, "k", 1, 7)], "offset 1 after 2 for 'k'"),
        ([(None, "k", 2, 7), (None, "l", 1, 8), (None, "k", 0, 9)], "offset 0 after 2 for 'k'"),
        ([("a", "k", 5, 1), ("a@1", "l", 9, 3), ("a@1", "l", 8, 2)], "offset 8 after 9 for 'l'"),
        ([(None, None, 2, 7), (None, None, 1, 6)], None),
        ([(None, "k", 2, 7), (None, "l", 1, 6)], None),
        ([(None, "k", 0, 1), (None, "k", 1, 2), (None, "k", 0, 3)], None),
        ([("a", "k", 5, 1), ("b", "k", 1, 1), ("a", "k", None, 1), ("a", "k", 6, 1)], None),
    ],
)
async def test_import_stops_before_a_keys_older_record(node: Node, positions, reason) -> None:
    fields = ("stream", "key", "offset", "timestamp", "value")
    lines = [
        json.dumps(dict(zip(fields, (*place, 1_769_860_800_000 + ms, str(number)), strict=True)))
        for number, (*place, ms) in enumerate(positions)
    ]
    arguments = ("import", "copy", "--create", "--server", node.config.http_url)
    done = await cute_here(*arguments, stdin="\n".join(lines).encode())
    if reason:
        assert (done.code, reason in done.stderr) == (1, True), done.stderr
        assert len((await node.read("copy"))["records"]) < len(lines)
        done = await cute_here(*arguments, "--ignore-order", stdin="\n".join(lines).encode())
    assert (done.code, "warning" in done.stderr) == (0, False)
    assert len((await node.read("copy"))["records"]) == len(lines)


async def test_import_describes_its_totals_at_a_terminal(
    node: Node,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    file = tmp_path / "records.jsonl"
    arguments = ["import", "copy", str(file), "--create", "--server", node.config.http_url]
    for count in (1, 3):
        file.write_text('{"value": "a"}\n' * count)
        assert await asyncio.to_thread(run, arguments) == 0
    assert capsys.readouterr().out.splitlines() == [
        "imported 1 record",
        "imported 2 records, and skipped 1 that an earlier import had appended",
    ]
