"""The fields of requests and tracebacks."""

from __future__ import annotations

import json
import traceback
from typing import Any

import pytest

from cute_logger.commands.ship.entries import Batch, Source
from cute_logger.commands.ship.pipes import convert_chunks
from cute_logger.commands.ship.text_fields import compile_pattern

TIME = "2025-01-31 12:00:05,000"
DATE = "[31/Jan/2025:12:00:05 +0000]"
REQUEST = '"GET /cart?id=7 HTTP/1.1" 502 12'


def first_record(text: str, **options: Any) -> dict[str, Any]:
    batch = Batch()
    list(convert_chunks(iter([text.encode()]), batch, Source("", **options), None))
    return batch.records[0].json()


@pytest.mark.parametrize(
    ("prefix", "address"),
    [
        (f"192.0.2.1 - ann lee {DATE} ", "192.0.2.1"),
        (f"192.0.2.1:5000 ident ann {DATE} ", "192.0.2.1"),
        (f"2001:db8::1:80 - - {DATE} ", "2001:db8::1:80"),
        (f"[2001:db8::1]:80 - - {DATE} ", "2001:db8::1"),
        (f"fe80::1%eth0 - - {DATE} ", "fe80::1%eth0"),
        (f"::ffff:192.0.2.1 - ann {DATE} ", "::ffff:192.0.2.1"),
        (f"pc.example.com - - {DATE} ", "pc.example.com"),
        (f"10.0.0.1:443 192.0.2.1 - ann {DATE} ", "192.0.2.1"),
        (f"192.0.2.1, 10.0.0.1, 10.0.0.2 - - {DATE} ", "192.0.2.1"),
        (f"unix: - - {DATE} ", None),
        (f"- - - {DATE} ", None),
        (f"{TIME} INFO gunicorn.access  - - {DATE} ", None),
        (f"Jan 31 12:00:05 10.0.0.1 nginx: 192.0.2.1 - - {DATE} ", "192.0.2.1"),
        (f'<14>1 2025-01-31T12:00:05Z web nginx 7 - [a b="c"] ::1 - - {DATE} ', "::1"),
        (f"{TIME}:INFO:werkzeug:::1 - - {DATE} ", "::1"),
        (f"{TIME} - aiohttp.access - INFO - 192.0.2.1 {DATE} ", "192.0.2.1"),
        (f"{TIME} INFO 192.0.2.1 {DATE} ", "192.0.2.1"),
        (f"{TIME} - INFO 192.0.2.1 {DATE} ", "192.0.2.1"),
        (f"{TIME} DEBUG http://[::1]:8080 ", None),
        ("INFO:     192.0.2.1:5000 - ", "192.0.2.1"),
        ("\x1b[32mINFO\x1b[0m:     2001:db8::1:5000 - ", "2001:db8::1"),
        ("INFO:uvicorn.access:::1:5000 - ", "::1"),
        (f"{TIME} INFO [::1]:5000 - ", "::1"),
        (f"{TIME} INFO 192.0.2.1 ", "192.0.2.1"),
        (f"{TIME} - django.server - ERROR - ", None),
        (f"{TIME} ERROR django.server ", None),
        (f"ERROR {TIME} basehttp 7 1397 ", None),
        ("ERROR:django.server:", None),
        ("Jan 31 12:00:05 10.0.0.1 shop[7]: ", None),
        ("2025-01-31T12:00:05Z stderr F served ", None),
        ("", None),
    ],
)
def test_request_after_a_prefix(prefix: str, address: str | None) -> None:
    line = first_record(prefix + REQUEST)
    assert (line["method"], line["path"], line["status"]) == ("GET", "/cart", 502)
    assert line.get("client.address") == address


def test_a_request_in_other_text_gives_no_fields() -> None:
    structured = json.dumps({"level": "info", "msg": REQUEST})
    for text in (f"we saw {REQUEST}", f"{TIME} ERROR a\n  check({REQUEST})", structured):
        assert "status" not in first_record(text)


def test_options_win_except_over_the_request_of_an_access_log() -> None:
    fields = {"status": 1, "client.address": "a", "exception.type": "b"}
    options = {"fields": fields, "patterns": [compile_pattern(r"GET (?P<path>\S+)")]}
    for prefix, status in ((f"{TIME} ERROR shop ", 1), (f"::1 - - {DATE} ", 502)):
        line = first_record(f"{prefix}{REQUEST}\nTypeError: x\n    at a.js:1:2", **options)
        assert line.items() >= (fields | {"status": status, "path": "/cart?id=7"}).items()


def raised(error: BaseException, cause: BaseException | None = None) -> BaseException:
    try:
        raise error from cause
    except BaseException:
        return error


def test_python_traceback_has_the_type_of_its_last_exception() -> None:
    class Empty(Exception):
        pass

    inner = raised(KeyError("pear"))
    noted = raised(ValueError("a\nOSError: b"))
    noted.add_note("TypeError: c")
    group = raised(ExceptionGroup("several", [raised(OSError(), inner)]), inner)
    quoting = raised(RuntimeError("failed:\n" + "".join(traceback.format_exception(inner))))
    for error, name in (
        (noted, "ValueError"),
        (group, "ExceptionGroup"),
        (quoting, "RuntimeError"),
        (raised(KeyboardInterrupt(), noted), "KeyboardInterrupt"),
        (raised(json.JSONDecodeError("a", "", 0), group), "json.decoder.JSONDecodeError"),
        (raised(Empty()), f"{__name__}.{Empty.__qualname__}"),
    ):
        for before in ("", f"{TIME} ERROR ", f"{TIME} ERROR NameError: no\n", f"{TIME} INFO a\n"):
            line = first_record(before + "".join(traceback.format_exception(error)))
            assert line.get("exception.type") == name, line


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (f"{TIME} ERROR a\nshop.Cart$Empty: x\nDetail: y\n\tat A.b(A.java:1)", "shop.Cart$Empty"),
        ("a.BException: a.CError\n\tat A.b()\nCaused by: a.CError\n\tat A.c()", "a.BException"),
        (f"{TIME} ERROR a\nshop.Empty: x\n\tat A.b()\n\tSuppressed: a.CError", "shop.Empty"),
        ('Exception in thread "main" Empty\n\tat A.b(A.java:1)', "Empty"),
        ("TypeError [ERR_X]: x\n    at pay (a.js:1:2)", "TypeError"),
        (f"{TIME} ERROR Error: TypeError: x\n    at pay (a.js:1:2)", "TypeError"),
        (f"{TIME} ERROR a\nNotFound: x\n    at pay (a.js:1:2)", "NotFound"),
        ("Unhandled exception. System.Exception: x\n   at A.B()", "System.Exception"),
        (f"{TIME} ERROR a\n  Db.SqlException (0x80): x\n     at A.B()", "Db.SqlException"),
        ("[31-Jan-2025 12:00:05 UTC] PHP Fatal error:  Uncaught App\\Empty: x", "App\\Empty"),
        ("a.rb:1:in 'pay': none (Shop::Empty)", "Shop::Empty"),
        ("terminate called after throwing an instance of 'std::bad_alloc'", "std::bad_alloc"),
        ("thread 'main' panicked at src/main.rs:2:5:", "panic"),
        ("panic: none\n\ngoroutine 1 [running]:\nmain.main()", "panic"),
        (f"{TIME} ERROR KeyError: 'pear'", None),
        (f"{TIME} INFO dump\n   java.lang.Thread.State: RUNNABLE\n\tat A.b()", None),
        (f'{TIME} INFO a\nStack (most recent call last):\n  File "a.py", line 1\ndone', None),
        ('Traceback (most recent call last):\n  File "a.py", line 1\n    pay', None),
    ],
)
def test_exception_type_in_other_text(text: str, name: str | None) -> None:
    assert first_record(text).get("exception.type") == name


@pytest.mark.parametrize("name", ["exception", "exc_info", "stack_trace", "stack"])
def test_traceback_in_a_field_of_json_or_logfmt_has_its_type(name: str) -> None:
    text = "".join(traceback.format_exception(raised(TimeoutError("slow"))))
    for logged in (json.dumps({name: text}), f"level=error msg=a {name}={json.dumps(text)}"):
        assert (
            first_record(logged).items() >= {name: text, "exception.type": "TimeoutError"}.items()
        )
        assert first_record(logged, fields={"exception.type": "a"})["exception.type"] == "a"
    assert first_record(json.dumps({name: text, "exception.type": "a"}))["exception.type"] == "a"
    for value in (True, None, "production", {"a": 1}):
        assert "exception.type" not in first_record(json.dumps({name: value}))


@pytest.mark.parametrize("unit", ['" ', "a.", "a", " Error", "1, ", ":", '+0000] "'])
def test_repetitive_text_does_not_hang_a_pattern(unit: str) -> None:
    for count in (100, 20_000):
        text = f"{TIME} ERROR {unit * count} - - {DATE} {REQUEST}\n\tat A.b()"
        assert first_record(text)["message"] == text
