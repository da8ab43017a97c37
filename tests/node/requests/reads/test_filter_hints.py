"""Mistyped filters keep their meaning, and get a hint with the spelling that works."""

from __future__ import annotations

import shlex

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.common.filter_hints import filter_hints
from cute_logger.common.where import parse_words
from support.command import cute, cute_here

LINE = b'{"level": "ERROR", "service": "shop", "host.name": "a", "req": {"method": "POST"}}'


@pytest.mark.parametrize(
    ("typed", "cure", "always"),
    [
        ("level==ERROR", "level=ERROR", True),
        ("level!==ERROR", "level!=ERROR", True),
        ('{service="shop",level="ERROR"}', 'write service="shop" level="ERROR"', True),
        ("level=ERROR,service=shop", "level=ERROR service=shop", True),
        ("level=ERROR service=shop", "separate arguments", True),
        ("level=ERROR&&service=shop", "level=ERROR service=shop", True),
        ('{a="b"} |= "c"', 'write a="b", and use --contains', True),
        ("level = 'ERROR'", "write level=ERROR", True),
        ("(service=shop", "service=A,B", True),
        ("tags=vip", "write /tags/*=vip", False),
        ("message=pool full, retry", "--text", False),
        ("req.method=POST", "/req/method=POST", False),
        *[(each, None, None) for each in ("exception.type=KeyError", "http.status>5")],
        ("$.user.id=a", "/user/id=a", False),
        ("$.tags[]=a", "/tags/*=a", False),
        (".service=shop", "write service=shop", False),
        ("Service=shop", "write service=shop", False),
        ("servcie=shop", "write service=shop", False),
        ("servcie=502", "write service=502", False),
        ("levl!=a", "write level!=a", False),
        ("host.nmae=a", "write host.name=a", False),
        ("/req/metod=POST", "write /req/method=POST", False),
        ("header:typ=Paid", "write header:type=Paid", False),
        *[(each, None, None) for each in ("customer=a", "/service=a", "/tags/0=a", "header:id=a")],
        ("type=Paid", "header:type=Paid", False),
        ("service='shop'", 'service="shop"', False),
        ("service=sh*", "--contains", False),
        ("service=~shop", "--contains", False),
        ("level=error", "--level error", False),
        ("status=500", None, False),
        ("status=>500", "write 'status>=500'", True),
        ("status=<500", "write 'status<=500'", True),
        ("level=ERROR ms>5", "arguments: level=ERROR 'ms>5'", True),
        ("ms>5 level=ERROR", "arguments: 'ms>5' level=ERROR", True),
        ('"a=b">5', "write = as \\u003d", True),
        ("service>5", 'service is text, such as "shop"', False),
        ("/req/method>5", 'is text, such as "POST"', False),
        ("level>=3", "use --level", False),
        ("req.size>5", "write '/req/size>5'", False),
        ("tags>5", "write '/tags/*>5'", False),
        ("status=5xx", "write 'status>=500' 'status<600'", False),
        ("duration>2", "write 'duration_ms>2', with the number in the unit of duration_ms", False),
        ("type>5", "write 'header:type>5'", False),
        *[(each, None, None) for each in ("ms>5", "a>b=c", "a=<b>", 'a=">1"')],
        *[
            (each, None, None)
            for each in ("service=a", "host.name=b", 'a="=*"', "a=/b?c=d&e=f", "a=YQ==")
        ],
    ],
)
def test_hint_for_a_term(typed: str, cure: str | None, always: bool | None) -> None:
    sample = [(LINE, {"type": "Paid"}), (None, {}), (b'{"\xff": 1}', {}), (b"[" * 5000, {})]
    sample.append((b'{"tags": ["vip"], "duration_ms": 7}', {}))
    hints = filter_hints(parse_words([typed]), sample=sample, is_shell=True)
    assert [(str(cure) in text, flag) for text, flag in hints] == [(True, always)] * bool(cure)


@pytest.mark.parametrize(
    ("typed", "stored", "count"),
    [
        ("file=django.log", b'"/var/log/pay.log"', 1),
        ("file=log/django.log", b'"/var/log/pay.log"', 1),
        ("file=/var/log/django.log", b'"/var/log/pay.log"', 0),
        ("file!=django.log", b'"/var/log/pay.log"', 0),
        ("file=cart.py", b'"pay.py"', 0),
    ],
)
def test_hint_for_a_file_without_its_folder(typed: str, stored: bytes, count: int) -> None:
    sample = [(b'{"file": %b}' % stored, {})]
    hints = filter_hints(parse_words([typed]), sample=sample, is_shell=True)
    assert ["absolute path" in hint.text for hint in hints] == [True] * count


async def test_commands_and_the_route_give_the_same_hints(node) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await log.produce("text", Record("ERROR:root:no", headers={"level": "ERROR"}), create=True)
    query = {"level": "error", "where": "a!==b", "contains": "a|b"}
    hints = await node.call("GET", "/v1/streams/text/hints", status=200, params=query)
    (syntax,), (level, text) = hints["always"], hints["if_empty"]
    assert "header:level=ERROR,CRITICAL" in level
    server = ("--server", node.config.http_url)
    for words in ("read text", "read te*", "count text", "search text"):
        done = await cute_here(*words.split(), "a!==b", "--level=error", "--contains=a|b", *server)
        assert [done.code, *map(done.stderr.count, (syntax, level, text))] == [0, 1, 1, 1], words
    done = await cute_here("read", "text", "header:level=ERROR,CRITICAL", "a!==b", *server)
    assert (done.stdout, syntax in done.stderr) == (b"ERROR:root:no\n", True)


@pytest.mark.real
async def test_commands_explain_surprising_results(node) -> None:
    async with AsyncClient(node.config.http_url) as log:
        for stream in ("s", "s", "s.positions"):
            await log.produce(stream, LINE, create=True)
        await log.trim("s", 1)
    for words, output, note in [
        ("count s --by req", b"-\t1\n", "a nested member"),
        ("count s --from -1h --to -3h", b"0\n", "--from is not before --to"),
        ("count s --contains 'a\": 1'", b"0\n", "no space after a colon"),
        ("count s*", b"2\n", "includes the .positions"),
        ("tail s Service=shop -n 3", b"", "write service=shop"),
    ]:
        run = cute if words.startswith("tail") else cute_here
        done = await run(*shlex.split(words), "--server", node.config.http_url)
        assert (done.code, done.stdout, note in done.stderr) == (0, output, True), done.stderr
