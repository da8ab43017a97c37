"""Indexes and searches from the command line."""

from __future__ import annotations

import json

import pytest

from support.command import cute_here

pytestmark = pytest.mark.slow


@pytest.mark.real
async def test_records_are_found_by_value_and_key(url: str) -> None:
    server = ("--server", url)
    await cute_here("stream", "create", "s", *server)
    lines = b'k1:{"n": 5}\nk2:{"n": 3}\nk1:{"n": 3}\n'
    await cute_here("produce", "s", "--key-sep", ":", *server, stdin=lines)
    made = await cute_here("index", "create", "s", "n", "value:/n", "--json", *server)
    assert json.loads(made.stdout)["on"] == "value:/n"
    listed = await cute_here("index", "ls", "s", *server)
    assert listed.stdout.startswith(b"n\tbtree\tvalue:/n\t")
    found = await cute_here("search", "s", "n", "--eq", "3", "--format", "json", *server)
    assert [json.loads(line)["offset"] for line in found.stdout.splitlines()] == [1, 2]
    assert not found.stderr
    found = await cute_here("search", "s", "n", "--ge", "0", "--desc", "--max", "1", *server)
    assert found.stdout == b'{"n": 5}\n'
    found = await cute_here("search", "s", "n", "--eq", "7", *server)
    assert found.stderr == "no record has 7 in value:/n\n"
    found = await cute_here("search", "s", "n", "--eq", "3", "--text", *server)
    assert (found.stdout, found.stderr) == (b"", 'no record has the text "3" in value:/n\n')
    taken = await cute_here("index", "create", "s", "n", "key", *server)
    assert (taken.code, "is on value:/n, not key" in taken.stderr) == (1, True)
    assert (await cute_here("index", "create", "s", "n", "key", "--replace", *server)).code == 0
    found = await cute_here("search", "s", "n", "--eq", "k2", *server)
    assert found.stdout == b'{"n": 3}\n'
    assert (await cute_here("get", "s", "k1", *server)).stdout == b'{"n": 3}\n'
    assert (await cute_here("get", "s", "k1", "--as-of", "1", *server)).stdout == b'{"n": 5}\n'
    assert (await cute_here("get", "s", "k3", *server)).code == 1
    assert (await cute_here("index", "rm", "s", "n", *server)).stdout == b"n deleted\n"
    assert (await cute_here("search", "s", "n", "--eq", "3", *server)).code == 1


@pytest.mark.real
async def test_text_search_is_literal(url: str) -> None:
    server = ("--server", url)
    names = ["ann", '"ann"', ' "ann"', "1e999", "ü\\"]
    lines = [f"{name}:{json.dumps({'n': name})}".encode() for name in names]
    await cute_here("stream", "create", "s", *server)
    await cute_here("produce", "s", "--key-sep", ":", *server, stdin=b"\n".join(lines))
    for index, on in ("n", "value:/n"), ("k", "key"):
        await cute_here("index", "create", "s", index, on, *server)
        search = ("search", "s", index, "--text", *server)
        for name in names:
            assert json.loads((await cute_here(*search, "--eq", name)).stdout) == {"n": name}
        for terms in ("--ge", '"ann"', "--lt", "1"), ("--prefix", '"ann"'):
            assert json.loads((await cute_here(*search, *terms)).stdout) == {"n": '"ann"'}


@pytest.mark.real
async def test_records_are_found_by_query_and_time(url: str) -> None:
    server = ("--server", url)
    lines = [
        {"value": '{"code": 500}', "headers": {"tags": '["mail", "a,b"]'}, "timestamp": 10**12},
        {"value": '{"code": "500"}', "headers": {"tags": '["mail"]'}},
        {"value": '{"code": 503}', "headers": {"tags": '["mail", "x=1"]'}},
        {"value": '{"code": 500}', "headers": {"tags": '["shop"]'}},
    ]
    await cute_here("stream", "create", "s", *server)
    await cute_here("import", "s", *server, stdin="\n".join(map(json.dumps, lines)).encode())
    await cute_here("index", "create", "s", "code", "value:/code", *server)
    await cute_here("index", "create", "s", "tag", "header:tags[]", *server)
    for words, offsets in {
        "code=500,503 tag=mail": [0, 1, 2],
        "code=500,503 and tag=mail --from -10m": [1, 2],
        'code="500" OR tag=shop or tag=x=1 --desc --max 2': [3, 2],
        'tag="a,b",shop': [0, 3],
        "tag=a,b or code=500 --text": [0, 1],
        "code --eq 500 --to -1h": [0],
        "tag=mail --after 0": [1, 2],
    }.items():
        found = await cute_here("search", "s", *words.split(), "--json", *server)
        assert [json.loads(line)["offset"] for line in found.stdout.splitlines()] == offsets, words
    found = await cute_here("search", "s", "code=7,x", "tag=7", *server)
    assert found.stderr == 'no record has 7 or "x" in value:/code, and "7" in header:tags[]\n'
    assert not (await cute_here("search", "s", "code=500", *server)).stderr
    assert not (await cute_here("search", "s", "code=500", "--text", *server)).stderr
    assert (await cute_here("search", "s", "nope=1", *server)).code == 1


async def test_missing_or_invalid_arguments_are_usage_errors() -> None:
    for arguments in (
        ("search", "s", "n"),
        ("search", "s"),
        ("search", "s", "n=1", "or"),
        ("search", "s", "n=1", "m"),
        ("search", "s", "n=1", "--eq", "2"),
        ("search", "s", "n=1", "--from", "10"),
        ("search", "s", "n", "--ge", "1", "--from", "-1h"),
        ("get", "s"),
        ("get", "s", "k", "--as-of", "-1"),
        ("index", "create", "s", "n"),
        ("index", "create", "s", "n", "key", "--kind", "hash"),
    ):
        assert (await cute_here(*arguments)).code == 2
