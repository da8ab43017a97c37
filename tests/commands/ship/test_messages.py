"""Exceptions whose messages have several lines, and the other text that follows an exception."""

from __future__ import annotations

import json
import traceback
from typing import Any

import pytest

from cute_logger.commands.ship.entries import Batch, Flush, Source
from cute_logger.commands.ship.journal import JournalEntry, JournalReader
from cute_logger.commands.ship.pipes import convert_chunks
from cute_logger.commands.ship.reader import EntryReader
from cute_logger.commands.ship.text_fields import compile_pattern
from cute_logger.node.log_lines.times import Clock

STAMP = "2025-01-31T12:00:05.000000000Z"
ERROR = "2025-01-31T12:00:05Z ERROR failed"
INFO = "2025-01-31T12:00:06Z INFO ready"
OUTLINE = "bad fields" + "".join(f"\nitems.{n}\n  missing\n    see /help" for n in range(12))
LIST = "rejected" + "".join(f"\nrow {n} has no price" for n in range(30))
MESSAGES = ["first\nsecond", "\nnot equal\n\nx: 1\ny: 2", OUTLINE, LIST]
PRINTS = [f"step {n}" for n in range(300)]


def python(message: str, *, cause: str | None = None) -> str:
    """Return the traceback of a ValueError, which a TypeError may have caused."""
    try:
        try:
            raise TypeError(cause)
        except TypeError as error:
            raise ValueError(message) from (error if cause else None)
    except ValueError:
        return traceback.format_exc().rstrip()


def read(texts: list[str], prefix: str = "", **options: Any) -> list[dict[str, Any]]:
    """Return the records, which must not depend on the portions in which the lines arrive."""
    lines = [f"{prefix}{line}\n".encode() for text in texts for line in text.split("\n")]
    results = []
    for step in (len(lines), 1 + len(lines) // 60):
        batch = Batch()
        chunks = (b"".join(lines[at : at + step]) for at in range(0, len(lines), step))
        list(convert_chunks(chunks, batch, Source("", has_arrival_times=False, **options), None))
        results.append([record.json() for record in batch.records])
    assert results[0] == results[1]
    return results[0]


def messages(texts: list[str], **options: Any) -> list[str]:
    return [line["message"] for line in read(texts, **options)]


@pytest.mark.parametrize("message", MESSAGES, ids=range(4))
@pytest.mark.parametrize("prefix", ["", f"{STAMP} stderr F ", f"[pod/a/b] {STAMP} "])
def test_python_message_stays_whole(message: str, prefix: str) -> None:
    for trace in (python(message), python(message, cause=message)):
        for text in (trace, f"{ERROR}\n{trace}"):
            error, _ = read([text, INFO], prefix, is_container_logs=True)
            assert error["message"] == text
            assert (error["level"], error["exception.type"]) == ("ERROR", "ValueError")


@pytest.mark.parametrize("message", ["first\nsecond", OUTLINE, LIST], ids=range(3))
@pytest.mark.parametrize(
    ("form", "name"),
    [
        (
            f"{ERROR}\nshop.Failure: %\n\tat A.b(A.java:1)\nCaused by: a.B: %\n\tat A.c()",
            "shop.Failure",
        ),
        (f"{ERROR}: %\nshop.Failure: %\n\tat A.b(A.java:1)", "shop.Failure"),
        (f"{ERROR}: %\n{python('%')}", "ValueError"),
        (f"{ERROR} TypeError: %\n    at pay (a.js:1:2)", "TypeError"),
        ('Exception in thread "main" shop.Failure: %\n\tat A.b(A.java:1)', "shop.Failure"),
        ("Error: %\n    at pay (a.js:1:2)\n    at run (a.js:2:2)", "Error"),
        ("Unhandled exception. System.Exception: %\n   at A.B()", "System.Exception"),
        ("panic: %\n\ngoroutine 1 [running]:\nmain.main()\n\t/a.go:7 +0x1d", "panic"),
        ("PHP Fatal error:  Uncaught Exception: %\nStack trace:\n#0 {main}", "Exception"),
        ("a.rb:1:in `pay': a (RuntimeError)\n%\n\tfrom a.rb:2:in `<main>'", "RuntimeError"),
        ("thread 'main' panicked at a.rs:2:5:\n%\nnote: run with `RUST_BACKTRACE=1`", "panic"),
    ],
    ids=range(11),
)
def test_message_before_frames_stays_whole(form: str, name: str, message: str) -> None:
    text = form.replace("%", message)
    error, _ = read([text, INFO])
    assert (error["message"], error["exception.type"]) == (text, name)


@pytest.mark.parametrize(
    "texts",
    [
        [f"{ERROR}\n{python('a')}", *PRINTS],
        [f"{ERROR}\n{python(OUTLINE)}", *PRINTS],
        [python(OUTLINE), *PRINTS[:20]],
        [python("a"), "[31.01. 12:00:05] an unknown format"],
        [python("a"), '"GET / HTTP/1.1" 200 1'],
        [python("a\nb"), python("c\nd"), "Error: e\n    at pay (a.js:1:2)"],
        [f"{ERROR}\n{python('a')}".replace("(message)", '("a")'), "printed"],
        [f"{ERROR}\n{python('')}", *PRINTS[:3]],
        [f"{ERROR}\nshop.Failure: a\n\tat A.b(A.java:1)", *PRINTS[:3]],
        [ERROR, "printed", python("a")],
    ],
)
def test_other_text_is_not_joined(texts: list[str]) -> None:
    assert messages(texts) == texts


@pytest.mark.parametrize(
    ("source", "exception"),
    [
        ('raise ValueError("no pears")', "ValueError: no pears"),
        ("stock[item]", "KeyError: 'pear'"),
        ("raise KeyError(item)", "KeyError: 'pear'"),
        ("total / count", "ZeroDivisionError: division by zero"),
        ("cart.pay()", "AttributeError: 'NoneType' object has no attribute 'pay'"),
        ("open(path)", "FileNotFoundError: [Errno 2] No such file or directory: 'a'"),
    ],
)
def test_output_after_a_complete_message_is_not_joined(source: str, exception: str) -> None:
    trace = f'Traceback (most recent call last):\n  File "a.py", line 7\n    {source}\n{exception}'
    for text in (trace, f"{ERROR}\n{trace}"):
        texts = [text, *PRINTS[:3], INFO]
        assert messages(texts) == texts


def test_lines_keep_a_patterns_fields_unless_they_are_within_a_chain() -> None:
    trace = python("a\nb", cause="c\nstep 7")
    lines = read([trace, *PRINTS[:3], INFO], patterns=[compile_pattern(r"^step (?P<step>\d+)")])
    assert lines[0]["message"] == trace
    assert [line.get("step") for line in lines] == [None, 0, 1, 2, None]


def test_line_that_a_pattern_ranks_is_not_joined() -> None:
    texts = [python("a\nb"), "W|few pears"]
    assert messages(texts, patterns=[compile_pattern(r"^(?P<level>\w)\|")]) == texts


@pytest.mark.parametrize("prefix", [f"{STAMP} stdout F", "2025-01-31T12:00:07Z stderr F"])
def test_line_of_another_output_or_time_is_not_joined(prefix: str) -> None:
    trace = python("a\nb")
    lines = [f"{STAMP} stderr F {line}" for line in trace.split("\n")]
    assert messages([*lines, f"{prefix} printed"]) == [trace, "printed"]


@pytest.mark.parametrize("prefix", ["", "web-1  | "])
def test_steady_output_does_not_hold_back_an_exception(prefix: str) -> None:
    text = f"{ERROR}\n{python(OUTLINE)}"
    data = "".join(f"{prefix}{line}\n" for line in [*text.split("\n"), *PRINTS[:4]]).encode()
    batch = Batch()
    reader = EntryReader(batch, Source("", is_compose=True), None, data, Clock())
    assert not reader.read(data, Flush.ENTRIES)
    assert reader.read_settled(data, data.index(b"step 2"))
    assert batch.records[0].json()["message"] == text


def test_journal_joins_a_message_but_not_later_output() -> None:
    trace = python("a\nb")
    entries = []
    for ms, text in ((0, trace), (900, "c"), (1800, "printed")):
        us = 1_738_324_805_000_000 + ms * 1000
        for line in text.split("\n"):
            fields = {"__REALTIME_TIMESTAMP": str(us), "_TRANSPORT": "stdout", "MESSAGE": line}
            entries.append(JournalEntry(json.dumps(fields).encode(), "", us))
    batch = Batch()
    list(JournalReader(batch, Source("")).convert(entries, may_wait=False))
    assert [record.json()["message"] for record in batch.records] == [f"{trace}\nc", "printed"]


@pytest.mark.parametrize("before", ["", f"{ERROR}\n", f"{INFO}\n"])
def test_spaces_at_the_ends_of_lines_do_not_hide_the_type(before: str) -> None:
    text = f"{before}{python('', cause='a')} ".replace("\n", " \n")
    (line,) = read([text])
    assert (line["message"], line["exception.type"]) == (text, "ValueError")
