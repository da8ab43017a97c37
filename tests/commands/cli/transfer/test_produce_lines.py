from __future__ import annotations

import asyncio
import bz2
import gzip
import json
import shlex
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest

from support.command import CUTE, cute, cute_here
from support.scripted_node import Plays, ScriptedNode

pytestmark = pytest.mark.slow


@pytest.mark.real
async def test_every_line_is_a_record(node: ScriptedNode) -> None:
    done = await cute("produce", "s", "--server", node.url, stdin=b"a\r\n\n\xff\x00\nlast")
    assert node.values == [b"a\r", b"", b"\xff\x00", b"last"]
    assert (done.code, done.stdout) == (0, b"count=4 first_offset=0 last_offset=3\n")


@pytest.mark.parametrize(
    ("words", "stdin", "count"),
    [
        ([], b"a\n\nb\n", 3),
        (["two", "apples"], b"", 1),
        (["--value=a", "--value=b", "--idempotency-key=once"], b"", 2),
        (["--rows"], b"name,count\npear,1\n", 1),
        (["--time-field=at"], b'{"at": "2025-01-31T12:00:00Z"}\n', 1),
    ],
)
async def test_every_record_gets_the_given_key(
    node: ScriptedNode, words: list[str], stdin: bytes, count: int
) -> None:
    done = await cute_here("produce", "s", "--key=Köln", *words, "--server", node.url, stdin=stdin)
    assert done.code == 0
    records = [record for body in node.appends for record in body["records"]]
    assert [record["key"] for record in records] == ["Köln".encode()] * count


async def test_the_key_ends_at_the_first_separator(node: ScriptedNode) -> None:
    done = await cute_here(
        "produce", "s", "--key-sep", ":", "--server", node.url, stdin=b"k:v:w\nx\n:\n"
    )
    assert done.code == 0
    records = [record for body in node.appends for record in body["records"]]
    assert records == [{"value": b"v:w", "key": b"k"}, {"value": b"x"}, {"value": b"", "key": b""}]


@pytest.mark.parametrize(
    ("separator", "lines"),
    [
        (r"\t", b"c7\ttwo apples\nc8\ta pear\n"),
        (r"\x1f", b"c7\x1ftwo apples\nc8\x1fa pear"),
        ("\\", b"c7\\two apples\nc8\\a pear"),
        ("→", "c7→two apples\nc8→a pear".encode()),
    ],
)
async def test_separator_accepts_common_spellings(
    node: ScriptedNode, separator: str, lines: bytes
) -> None:
    await cute_here("produce", "s", "--key-sep", separator, "--server", node.url, stdin=lines)
    records = [record for body in node.appends for record in body["records"]]
    assert records == [{"key": b"c7", "value": b"two apples"}, {"key": b"c8", "value": b"a pear"}]


async def test_lines_without_the_separator_are_reported(node: ScriptedNode) -> None:
    arguments = ("produce", "s", "--key-sep", r"\t", "--server", node.url)
    done = await cute_here(*arguments, stdin=b"c7\ttwo apples\n\na pear\na fig\n")
    assert node.values == [b"two apples", b"a pear", b"a fig"]
    assert "line 3 has no separator" in done.stderr
    assert "2 lines had no separator" in done.stderr


@pytest.mark.parametrize(
    ("saved", "form"),
    [
        (b"two apples\r\na pear\r\n", "Windows line ends"),
        (b"\xef\xbb\xbftwo apples\na pear\n", "byte-order mark"),
        ("two apples\r\na pear\r\n".encode("utf-16"), "UTF-16, Windows line ends"),
        (gzip.compress(b"two apples\na pear\n", mtime=0), "gzip"),
    ],
)
async def test_text_encoding_is_detected_and_reported(
    node: ScriptedNode, saved: bytes, form: str
) -> None:
    told = await cute_here("produce", "s", "--server", node.url, stdin=saved)
    assert node.values == [b"two apples", b"a pear"]
    assert form in told.stderr
    await cute_here("produce", "s", "--raw", "--server", node.url, stdin=saved)
    assert b"\n".join(node.values[2:]) == saved.removesuffix(b"\n")


async def test_csv_input_suggests_the_rows_flag_which_parses_it(
    node: ScriptedNode, tmp_path: Path
) -> None:
    file = tmp_path / "customers"
    file.write_bytes('id;Straße\r\n1;"Am Markt\n2"\r\n2;Weg 3\r\n'.encode("cp1252"))
    command = ("produce", "s", str(file), "--server", node.url)
    told = await cute_here(*command)
    assert "this looks like CSV" in told.stderr
    assert f"  cute {' '.join(command)} --rows\n" in told.stderr
    assert node.values[1:] == [b'1;"Am Markt', b'2"', b"2;Weg 3"]
    done = await cute_here(*command, "--rows")
    assert (done.code, "--encoding" in done.stderr, len(node.values)) == (1, True, 4)
    await cute_here(*command, "--rows", "--encoding=windows-1252")
    assert [json.loads(value) for value in node.values[4:]] == [
        {"id": "1", "Straße": "Am Markt\n2"},
        {"id": "2", "Straße": "Weg 3"},
    ]


@pytest.mark.real
async def test_compressed_input_is_refused_with_the_command_to_decompress_it(
    node: ScriptedNode, tmp_path: Path
) -> None:
    file = tmp_path / "my lines.bz2"
    file.write_bytes(bz2.compress(b"two apples\n"))
    done = await cute("produce", "s", str(file), "--server", node.url)
    assert (done.code, node.values) == (1, [])
    assert f"bzcat < '{file}' | cute produce s --server {node.url}" in done.stderr


async def test_produce_reads_a_file(node: ScriptedNode, tmp_path: Path) -> None:
    (tmp_path / "lines").write_bytes(b"a\nb\n")
    done = await cute_here("produce", "s", str(tmp_path / "lines"), "--json", "--server", node.url)
    assert json.loads(done.stdout) == {
        "stream": "s",
        "count": 2,
        "first_offset": 0,
        "last_offset": 1,
    }


async def test_batches_are_sent_compressed(node: ScriptedNode) -> None:
    lines = b"two apples and a pear\n" * 20
    for options in (("--compression", "zstd"), ("--compression", "lz4", "--if-offset", "20")):
        done = await cute_here("produce", "s", *options, "--server", node.url, stdin=lines)
        assert done.code == 0, done.stderr
    assert [body["codec"] for body in node.appends] == [1, 2]
    assert node.values == lines.splitlines() * 2


async def test_batch_record_count_is_limited(node: ScriptedNode) -> None:
    await cute_here("produce", "s", "--batch", "2", "--server", node.url, stdin=b"1\n2\n3\n4\n5\n")
    assert {len(body["records"]) for body in node.appends} <= {1, 2}
    assert node.values == [b"1", b"2", b"3", b"4", b"5"]


async def test_condition_sends_all_lines_in_one_batch(node: ScriptedNode) -> None:
    lines = b"".join(b"%d\n" % i for i in range(3000))
    done = await cute_here("produce", "s", "--if-offset", "0", "--server", node.url, stdin=lines)
    again = await cute_here("produce", "s", "--if-offset", "0", "--server", node.url, stdin=lines)

    assert done.stdout == b"count=3000 first_offset=0 last_offset=2999\n"
    assert len(node.appends[0]["records"]) == 3000
    assert (again.code, again.stdout) == (1, b"")


async def test_an_idempotency_key_appends_once(node: ScriptedNode) -> None:
    for _ in range(2):
        done = await cute_here(
            "produce", "s", "--idempotency-key", "k", "--server", node.url, stdin=b"a\nb\n"
        )
        assert done.stdout == b"count=2 first_offset=0 last_offset=1\n"
    assert node.values == [b"a", b"b"]


@pytest.mark.real
async def test_empty_input_produces_no_records(node: ScriptedNode) -> None:
    done = await cute("produce", "s", "--server", node.url)
    assert (done.code, done.stdout) == (0, b"count=0 first_offset=- last_offset=-\n")


@pytest.mark.real
async def test_failure_reports_what_was_definitely_written(node: ScriptedNode) -> None:
    node.plays = [None, Plays.refuse(413, "record_too_large")]
    done = await cute("produce", "s", "--batch", "1", "--server", node.url, stdin=b"a\nb\n")
    assert done.code == 1
    assert done.stdout == b"count=1 first_offset=0 last_offset=0\n"
    assert "1 records acknowledged, up to offset 0; 1 refused" in done.stderr


@pytest.mark.real
async def test_without_stdin_there_are_no_lines(node: ScriptedNode) -> None:
    command = shlex.join([*CUTE, "produce", "s", "--server", node.url])
    process = await asyncio.create_subprocess_shell(f"{command} <&-", stdout=PIPE)
    stdout, _ = await process.communicate()
    assert stdout == b"count=0 first_offset=- last_offset=-\n"
