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
        assert (await run("import", "s", stdin=lines("ab"))).stdout == b"imported 2 records\n"
        resumed = await run("import", "s", stdin=lines("abc"))
        assert resumed.stdout.startswith(b"imported 1 record, and skipped 2 ")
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
        ("key,value,a,a\nk,v,1,2\n", {"a": "1", "a_1": "2"}, "are numbered"),
        ("key\tvalue\ta, b\nk\tv\t1,5\n", {"a, b": "1,5"}, "'a, b' is stored"),
        ("offset,timestamp,key,value\n7,2025-01-31T12:00:00Z,k,v\n", {}, "'offset' is not"),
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
        ("Orders,\nkey,text\nk,v\n", "--header-line 1 or --header-line 2"),
        ("key,text\nk,v\n", "named value in the first row"),
        ("id,name\n7,pear\n", "cute produce"),
    ],
)
async def test_import_refuses_ambiguous_columns(node, run, text, reason):
    done = await run("import", "s", "--rows", stdin=text.encode())
    assert (done.code, reason in done.stderr, await values(node)) == (1, True, [])


@pytest.mark.parametrize("value", ["01234", None, '{"a \\"b\\"": 1}'])
@pytest.mark.parametrize(
    "words", ["export t --csv", "export t,s --csv --raw", "read t --csv --append-time"]
)
async def test_import_refuses_a_printed_table_and_takes_the_export(node, run, words, value):
    record = {"key": "007", "value": value}
    await run("import", "t", "--create", stdin=json.dumps(record).encode())
    printed = (await run(*words.split(), stdin=b"")).stdout
    for options in ((), ("--rows",)):
        done = await run("import", "s", *options, stdin=printed)
        assert (done.code, "`cute export` without --csv" in done.stderr) == (1, True), done.stderr
    await run("import", "s", stdin=(await run("export", "t", stdin=b"")).stdout)
    (copy,) = (await node.read("s"))["records"]
    assert record.items() <= copy.items()


@pytest.mark.parametrize("command", ["produce", "import"])
async def test_options_name_the_layout_of_rows(node, run, command):
    text = b"Orders\nkey\tvalue\nk\ta,b\n"
    for option in ("--separator=:", "--header-line=2"):
        assert "needs --rows" in (await run(command, "s", option, stdin=text)).stderr
    assert (
        "one character" in (await run(command, "s", "--rows", "--separator=ab", stdin=text)).stderr
    )
    await run(command, "s", "--rows", r"--separator=\t", "--header-line=2", stdin=text)
    await run(command, "s", "--rows", "--separator=:", stdin=b"key:value\nk:c;d\n")
    rows = ['{"key": "k", "value": "a,b"}', '{"key": "k", "value": "c;d"}']
    assert await values(node) == (rows if command == "produce" else ["a,b", "c;d"])


@pytest.mark.parametrize(
    "text", [b'{"value": "\xe9"}', b'{"value": "\xe9"},', b"key,value\nk,\xe9"]
)
async def test_import_names_the_option_for_another_encoding(node, run, text):
    for options in ((), ("--rows",)):
        done = await run("import", "s", *options, stdin=text)
        advice = "--rows" if text.startswith(b"key") and not options else "--encoding"
        assert (done.code, advice in done.stderr, await values(node)) == (1, True, [])


async def test_key_in_another_encoding_names_the_option(node, run):
    done = await run("produce", "s", "--key-field=k", stdin=b'{"k": "\xe9"}')
    assert (done.code, "--encoding" in done.stderr, await values(node)) == (1, True, [])


def table(**rows: str | None) -> bytes:
    records = ({"key": key, "value": value, "headers": {"a": "b"}} for key, value in rows.items())
    return "".join(json.dumps(each) + "\n" for each in records).encode()


async def current(node) -> dict[str, str | None]:
    records = (await node.read("prices"))["records"]
    assert all(each["headers"] == {"a": "b"} for each in records)
    return {each["key"]: each["value"] for each in records}


@pytest.mark.parametrize(
    ("second", "third", "changed"),
    [
        ({"a": "9", "b": "9", "c": "9"}, {"a": "1", "b": "2", "c": None}, 3),
        ({"b": None}, {"a": "1", "b": "2", "c": None}, 1),
        ({"a": "9"}, {"a": "1", "b": "2", "c": None, "d": "4"}, 1),
    ],
    ids=["replaced", "deleted", "only the beginning is repeated"],
)
async def test_repeated_import_fails_if_a_table_has_changed(node, run, second, third, changed):
    await node.create("prices", **{"cleanup.policy": "compact"})
    await run("import", "prices", stdin=table(a="1", b="2", c=None))
    await run("import", "prices", stdin=table(**second))
    for _ in range(2):
        done = await run("import", "prices", stdin=table(**third))
        assert (done.code, f"{changed} of the input's keys" in done.stderr) == (1, True)
        end = (await node.read("prices"))["high_watermark"]
        for options in (["--again"], ["--again"], []):
            assert (await run("import", "prices", *options, stdin=table(**third))).code == 0
            assert await current(node) == third
            assert (await node.read("prices"))["high_watermark"] == end + changed
        assert (await run("import", "prices", "--again", stdin=table(**second))).code == 0


async def test_repeated_import_succeeds_if_its_keys_have_its_values(node, run):
    await node.create("prices", **{"cleanup.policy": "compact"})
    first = table(a="0") + table(a="1", b="2")
    for text in (first, table(other="1", b="2"), first, table(a="9"), first + table(a="3")):
        assert (await run("import", "prices", stdin=text)).code == 0
    assert await current(node) == {"a": "3", "b": "2", "other": "1"}


async def test_wholly_skipped_import_fails_if_a_key_has_changed_without_compaction(node, run):
    for letters in "aab":
        assert (await run("import", "s", stdin=lines(letters))).code == 0
    done = await run("import", "s", stdin=lines("a"))
    assert (done.code, "1 of the input's keys" in done.stderr) == (1, True)
    for options in (["--again"], ["--again"], []):
        assert (await run("import", "s", *options, stdin=lines("a"))).code == 0
    assert await values(node) == [*"aba"]


@pytest.mark.parametrize("options", [[], ["--again"]])
async def test_import_of_events_resumes_beside_other_writers_of_its_keys(node, run, options):
    await run("import", "s", stdin=lines("a"))
    await run("import", "s", stdin=lines("b"))
    rest = b'{"key": "other", "value": "c"}\n'
    assert (await run("import", "s", *options, stdin=lines("a") + rest)).code == 0
    assert await values(node) == [*"abc"]


@pytest.mark.parametrize(
    ("command", "text", "cause"),
    [
        ("produce --rows", "```csv\nid,name\n7,Ann\n```\n", "Markdown"),
        ("produce --rows", '```json\n{"id": 7}\n```\n', "Markdown"),
        ("import --rows", "```\nkey,value\n7,Ann\n```\n", "Markdown"),
        ("import", '```jsonl\n{"value": "Ann"}\n```\n', "Markdown"),
        ("import", '// exported today\n{"value": "Ann"}\n', "a comment"),
    ],
)
async def test_lines_around_the_data_are_named(node, run, command, text, cause):
    name, *options = command.split()
    done = await run(name, "s", *options, stdin=text.encode())
    assert (done.code, cause in done.stderr, await values(node)) == (1, True, [])
