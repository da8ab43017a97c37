"""`cute produce` and `cute import` report every part of their input that is not in the stream."""

from __future__ import annotations

import json

import pytest

from support.command import cute_here


@pytest.fixture
async def run(node):
    await node.create("s")
    return lambda *words, stdin: cute_here(*words, "--server", node.config.http_url, stdin=stdin)


async def values(node) -> list[str]:
    return [record["value"] for record in (await node.read("s"))["records"]]


async def trim(node, before: int) -> None:
    await node.call("POST", "/v1/streams/s/trim", status=200, json={"before": before})


def lines(letters: str) -> bytes:
    return b"".join(b'{"key": "k", "value": "%c"}\n' % letter for letter in letters.encode())


@pytest.mark.parametrize("text", ["42", '"a, b"', "null\n", "1\n2.5\ntrue\n", '7\n{"a": 1}'])
async def test_rows_appends_json_scalars(node, run, text):
    assert (await run("produce", "s", "--rows", stdin=text.encode())).code == 0
    assert await values(node) == text.splitlines()


@pytest.mark.parametrize(
    ("options", "text", "note", "count"),
    [
        ("--rows", "id,name\n", "no rows: the input is only the CSV header", 0),
        ("--rows", '"id"\n"7"\n', "CSV with the one column 'id'", 1),
        ("--rows", "a;b\n;\n1;2\n;\n", "skipped 2 empty rows", 1),
        ("--key-sep=:", "a:1\n\n \nb:2\n", "skipped 2 blank lines", 2),
    ],
)
async def test_produce_reports_input_that_becomes_no_record(node, run, options, text, note, count):
    assert note in (await run("produce", "s", options, stdin=text.encode())).stderr
    assert len(await values(node)) == count


async def test_import_into_an_emptied_stream_starts_over_and_can_be_resumed(node, run):
    await run("import", "s", stdin=lines("abc"))
    for end in (3, 6):
        await trim(node, end)
        assert (await run("import", "s", stdin=lines("ab"))).stdout.startswith(b"2 records, 0 of")
        assert (await run("import", "s", stdin=lines("abc"))).stdout.startswith(b"3 records, 2 of")
        assert await values(node) == [*"abc"]


@pytest.mark.parametrize("letters", ["abc", "abcd"])
async def test_import_fails_if_some_of_its_earlier_records_were_removed(node, run, letters):
    await run("import", "s", stdin=lines("abc"))
    await trim(node, 2)
    done = await run("import", "s", "--json", stdin=lines(letters))
    printed = json.loads(done.stdout)
    assert (done.code, printed["repeated"], printed["removed"]) == (1, 1, 2)
    assert "2 of the records are not in s" in done.stderr
    for _ in range(2):
        assert (await run("import", "s", "--again", stdin=lines(letters))).code == 0
        assert await values(node) == [*letters[2:], *letters]


@pytest.mark.parametrize(
    ("text", "headers", "note"),
    [
        ("\nKEY; Value ;Time Stamp;\nk;v;2025-01-31T12:00:00Z;\n", {}, ""),
        ("key,value,Shop\nk,v,north\n", {"Shop": "north"}, "'Shop' is stored as a header"),
        ('key,value,headers,b\nk,v,"{""a"":""1""}",2\n', {"a": "1", "b": "2"}, "'b' is stored"),
        ('key, value\n  \nk, "v"\n', {}, "skipped 1 empty row"),
        ("Orders,\nkey,value\nk,v\n", {}, "skipped 'Orders' as a title"),
        ("index,key,value\n7,k,v\n", {}, "'index' is not stored"),
        ("key,value,value_b64,timestamp\nk,,dg==,\n", {}, "get the current time"),
    ],
)
async def test_import_stores_or_reports_every_column(node, run, text, headers, note):
    done = await run("import", "s", "--rows", stdin=text.encode())
    assert (done.code, note in done.stderr, bool(done.stderr)) == (0, True, bool(note)), done.stderr
    (record,) = (await node.read("s"))["records"]
    assert (record["key"], record["value"], record["headers"]) == ("k", "v", headers)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("value,Value\na,b\n", "both mean value"),
        ("value,headers\na,\nb,c\n", "line 3: headers: expected a JSON object"),
        ('value,headers,a\nv,"{""a"":""1""}",2\n', "has two values"),
        ("Orders,\nkey,text\nk,v\n", "'Orders' is read as the header"),
        ("key,text\nk,v\n", "named value in the first row"),
        ("id,name\n7,pear\n", "cute produce"),
    ],
)
async def test_import_refuses_ambiguous_columns(node, run, text, reason):
    done = await run("import", "s", "--rows", stdin=text.encode())
    assert (done.code, reason in done.stderr, await values(node)) == (1, True, [])
